"""The path of a command, from top to bottom: collect, load, decide, commit, respond.

While one batch is being committed the next one fills, so under load commits get larger, not more numerous.

- A result is returned only after the commit that makes it true.
- Commands on the same record keep their order.
- A refused command never fails its batch, and a conflict retries only the commands that it affects.
- A command that needs many loads is set aside, so that it does not delay the others.
- If a store error may have been caused by one command's data, each command is retried alone. Any other store
  error fails the whole batch, and callers learn the outcome by retrying with the same request id.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

from flowfabric import errors
from flowfabric.core.commands import ClaimCandidateArgs
from flowfabric.core.records import Execution, key_for
from flowfabric.core.work import WorkingSet
from flowfabric.engine.commits import affected_by, build_commit
from flowfabric.engine.decisions import Request, decide, load, run_rule, try_to_decide
from flowfabric.engine.notifications.topics import due_topic
from flowfabric.engine.operations import outbox
from flowfabric.engine.sizes import BATCH_MAX, batch_size
from flowfabric.stores.base import Conflict

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from flowfabric.contracts.base import Command
    from flowfabric.core.indexes import IndexRow
    from flowfabric.core.records import Key
    from flowfabric.core.work import Envelope
    from flowfabric.engine.cache import RecordCache
    from flowfabric.engine.claims.planner import ClaimPlanner
    from flowfabric.engine.notifications.notifier import Notifier
    from flowfabric.engine.observer import Observer
    from flowfabric.stores.base import Commit, Store

CONFLICTS_MAX: Final = 64
"""The number of conflicts after which a command fails with ``Contention``."""
BACK_OFF_MS_MAX: Final = 32
"""The longest back-off after a conflict. Without a cap, a hot record would stay with its last winner."""
BATCH_LOADS_MAX: Final = 16
"""The most loads that a batch waits for. A command or message that needs more is committed separately."""
EXAMINED_MAX: Final = 4 * BATCH_MAX
"""The number of queued commands that are examined to form the next batch."""
DATA_FAULTS: Final = (errors.StoreCorrupt, errors.StoreFull, errors.StoreRejected)
"""Store errors that write nothing, and that a smaller commit, or one without a certain record, may avoid."""


class Batcher:
    """Collects the commands of one engine into batches, and runs them.

    Args:
        store: the store to load from and commit to.
        cache: the record cache, which saves loads.
        notifier: wakes the subscribers that a commit affects.
        envelope: builds the envelope of an internal command, given an actor.
        planner: offers new work to idle workers, and chooses the queues to read along with the next commit.
        listeners: callbacks that receive every commit, before any subscriber is woken.
        observer: receives the outcome and duration of every commit.
    """

    def __init__(
        self,
        store: Store,
        cache: RecordCache,
        notifier: Notifier,
        *,
        envelope: Callable[[str], Envelope],
        planner: ClaimPlanner,
        listeners: Sequence[Callable[[Commit], None]],
        observer: Observer | None,
    ) -> None:
        self._store = store
        self._cache = cache
        self._notifier = notifier
        self._envelope = envelope
        self._planner = planner
        self._listeners = listeners
        self._observer = observer
        self._queue: list[Request] = []
        self._held: list[Request] = []
        """Requests that read the subject of a batch in flight.

        They rejoin the queue's front after that batch.
        """
        self._subjects: set[Key] = set()
        self._deciding: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """One lock per shard, so that a batch declares its writes before the next batch starts deciding."""
        self._collecting: asyncio.Task[None] | None = None
        self.dispatches = True
        """Whether commits dispatch their outbox entries. If false, the duties do it, as after a crash."""
        self.tasks: set[asyncio.Task[None]] = set()

    @property
    def waiting(self) -> int:
        """The number of commands waiting for the next batch."""
        return len(self._held) + len(self._queue)

    async def drain(self) -> None:
        """Wait until every command has its result. Afterwards the batcher can move to another event loop."""
        while running := [task for task in self.tasks if not task.done()]:
            await asyncio.wait(running)  # unlike a direct await, `wait` never cancels the tasks
        self._deciding.clear()

    # Collect

    def submit(self, command: Command[Any], envelope: Envelope) -> asyncio.Future[Any]:
        """Queue a command for the next batch. The future's result is its outcome or its exception."""
        if self._collecting is not None and not self._collecting.done():
            return _enqueue(self._queue, command, envelope, self._collecting.get_loop().create_future())
        waiter = _enqueue(self._queue, command, envelope, asyncio.Future())
        self._start()
        return waiter

    def _start(self) -> None:
        if self._collecting is not None and not self._collecting.done():
            return
        if self._queue and len(self.tasks) < self._store.batches_at_once:
            self._collecting = asyncio.create_task(self._run_batches())
            self.tasks.add(self._collecting)
            self._collecting.add_done_callback(self.tasks.discard)

    async def _run_batches(self) -> None:
        # Yield once, so that tasks woken in this loop iteration join the batch: a handler that ends, for
        # example, makes its worker claim in the next iteration.
        await asyncio.sleep(0)
        task, self._collecting = self._collecting, None
        assert task is not None
        try:
            while batch := self._next_batch():
                self._start()
                subjects = {request.subject for request in batch if request.subject is not None}
                self._subjects |= subjects
                try:
                    await self._run(batch)
                finally:
                    self._subjects -= subjects
                    self._queue, self._held = self._held + self._queue, []
        finally:
            self.tasks.discard(task)  # before the done callback, so a new submission starts a new task

    def _next_batch(self) -> list[Request]:
        free: list[Request] = []
        busy = set(self._subjects)
        for request in self._queue[:EXAMINED_MAX]:
            if busy.isdisjoint(request.reads):
                free.append(request)
            else:
                self._held.append(request)
                if request.subject is not None:
                    busy.add(request.subject)
        size = batch_size([request.command for request in free])
        self._queue[:EXAMINED_MAX] = free[size:]
        return free[:size]

    # Decide, commit, respond

    async def _run(self, batch: list[Request], backlog: list[outbox.Entry] | None = None) -> None:
        """Run a batch and resolve every request. Given a backlog, add outbox entries to it, undispatched."""
        try:
            shards: defaultdict[int, list[Request]] = defaultdict(list)
            for request in batch:
                shards[self._store.place_of(request.reads[0] if request.reads else "")].append(request)
            runs = [self._run_in_shard(shard, part, backlog) for shard, part in shards.items()]
            await (runs[0] if len(runs) == 1 else asyncio.gather(*runs))
        except Exception as error:  # noqa: BLE001 - an internal error must not leave callers waiting for ever
            for request in batch:
                request.finish(error)
        except BaseException:
            _abandon(batch)
            raise

    async def _run_in_shard(
        self, shard: int, batch: list[Request], backlog: list[outbox.Entry] | None
    ) -> None:
        store, cache, working_set = self._store, self._cache, WorkingSet(self._cache)
        try:
            while batch:
                async with self._deciding[shard]:
                    slow = await try_to_decide(store, batch, working_set, cache, BATCH_LOADS_MAX)
                    if not slow:
                        decided = batch + await self._decide_messages(batch, working_set)
                        if offered := self._planner.arrivals.wanted_of(working_set):
                            claims = await self._decide_claims(offered, working_set)
                            batch, decided = batch + claims, decided + claims
                if slow:
                    batch = await self._set_aside(shard, batch, slow, backlog)
                    working_set.clear(())
                    continue
                with self._cache.writing([key for request in decided for key in request.work.writes]):
                    commit, done, again = await self._commit(decided, working_set)
                if commit is not None:
                    await self._announce(commit, backlog)
                for request in done:
                    request.finish(request.answer)
                batch = again
                if batch:
                    await _back_off(max(request.conflicts for request in batch))
        except Exception as error:  # noqa: BLE001 - passed on to the callers
            if isinstance(error, errors.StoreUnreachable):
                self._cache.clear()  # after a failover, the new server may lack the latest commits
            batch = [request for request in batch if request.waiter is not None]
            for request in batch:
                if len(batch) > 1 and _may_be_caused_by_data(error):
                    await self._run_in_shard(shard, [request], backlog)
                else:
                    request.finish(error)
        finally:
            _abandon(batch)

    async def _set_aside(
        self, shard: int, batch: list[Request], slow: list[Request], backlog: list[outbox.Entry] | None
    ) -> list[Request]:
        """Commit a batch without its slow requests, then discover their records while other batches decide.

        Returns:
            The remaining requests, in order. A single load now fetches all the records that they read.
        """
        aside: list[Request] = []
        busy: set[Key] = set()
        for request in batch:
            if request in slow or not busy.isdisjoint(request.reads):
                aside.append(request)
                busy.update(request.reads[:1])
        await self._run_in_shard(shard, [request for request in batch if request not in aside], backlog)
        rehearsal = WorkingSet(self._cache)
        await decide(self._store, aside, rehearsal, self._cache)
        for request in aside:
            request.conflicts += 1  # constantly changing records can make a request slow again
            request.prefetch = rehearsal.loaded.keys()
            # The rule was abandoned or used no records.
            if not request.work.seen and not request.work.changed:
                request.finish(request.answer)
            elif request.conflicts >= CONFLICTS_MAX:
                request.finish(errors.Contention(operation=request.rule.name, tries=CONFLICTS_MAX))
        return [request for request in aside if request.waiter is not None]

    async def _decide_messages(self, batch: list[Request], working_set: WorkingSet) -> list[Request]:
        """Deliver same-shard messages in the commit that sends them, so that they are never stored.

        Returns:
            The deliveries that change state. Messages that cannot be decided here are delivered after the
            commit.
        """
        commands = outbox.local_deliveries([request.work for request in batch], working_set.now)
        if not commands or not self.dispatches:
            return []
        waiting = [Request(command, self._envelope(outbox.ACTOR)) for command in commands[:BATCH_MAX]]
        changing: list[Request] = []
        for _ in range(BATCH_LOADS_MAX):
            missing = {request: set(run_rule(request, working_set)) for request in waiting}
            changing += [request for request in waiting if not missing[request] and request.work.changed]
            # Cached records are not loaded again, because the batch was decided on them.
            waiting = [request for request in waiting if missing[request] - working_set.loaded.keys()]
            if not waiting:
                break
            wanted = {key for request in waiting for key in missing[request]}
            await load(self._store, wanted - working_set.loaded.keys(), working_set, self._cache)
        return changing

    async def _decide_claims(self, offered: list[IndexRow], working_set: WorkingSet) -> list[Request]:
        """Let this engine's idle workers claim work in the same commit that makes it claimable.

        They get one iteration of the event loop to submit their claims. A claim that is late, refused or
        needs another record stays in the queue.
        """
        self._planner.arrivals.note((), offered)
        self._notifier.publish_work(offered)
        await asyncio.sleep(0)
        self._planner.arrivals.note(offered, ())
        keys = {key_for(Execution, row[3]) for row in offered} - {request.subject for request in self._held}
        claims: list[Request] = []
        for request in self._queue[:EXAMINED_MAX]:
            if request.subject in keys:
                keys.remove(request.subject)  # a claim must not overtake another command on its execution
                is_claim = type(request.command) is ClaimCandidateArgs
                if is_claim and not run_rule(request, working_set) and request.work.changed:
                    claims.append(request)
                    self._queue.remove(request)
        return claims

    async def _commit(
        self, batch: list[Request], working_set: WorkingSet
    ) -> tuple[Commit | None, list[Request], list[Request]]:
        """Commit the batch's changes, leaving out the requests that a conflict affects.

        Returns:
            The commit, the requests that it completes, and the requests that must be decided again.
        """
        again: list[Request] = []
        outdated: set[Key] = set()
        while commit := build_commit(works := [request.work for request in batch], working_set):
            commit.takes, began = self._planner.takes(), time.perf_counter()
            try:
                self._cache.keep(commit, await self._store.commit(commit))
            except Conflict as conflict:
                changed = conflict.keys
            else:
                if self._observer is not None:
                    self._observer.committed(len(batch), time.perf_counter() - began)
                break
            if self._observer is not None:
                self._observer.conflicted(len(batch), time.perf_counter() - began)
            outdated |= changed
            self._cache.invalidate(changed)
            tried, batch = batch, []
            for request, is_affected in zip(tried, affected_by(changed, works), strict=True):
                request.conflicts += is_affected
                if not is_affected:
                    batch.append(request)
                elif request.conflicts >= CONFLICTS_MAX:
                    request.finish(errors.Contention(record=min(changed), tries=CONFLICTS_MAX))
                elif request.waiter is not None:
                    # A delivery is retried together with the command that sends its message.
                    request.prefetch = request.work.seen.union(request.prefetch)
                    again.append(request)
        working_set.clear(outdated)
        return commit, batch, again

    async def _announce(self, commit: Commit, backlog: list[outbox.Entry] | None) -> None:
        """Wake the subscribers that a commit affects, and dispatch its outbox entries."""
        for listener in self._listeners:
            listener(commit)
        self._notifier.publish_commit(commit)
        entries = outbox.entries_of(commit)
        if backlog is not None:
            backlog += entries
        elif entries and self.dispatches:
            dispatcher = outbox.Dispatcher(
                self._store, self._execute_now, self._envelope(outbox.ACTOR), entries
            )
            self._notifier.publish(map(due_topic, await dispatcher.run()))

    async def _execute_now(
        self, commands: Sequence[Command[Any]], actor: str, backlog: list[outbox.Entry]
    ) -> list[Any]:
        """Run commands ahead of the queue, which is blocked by the batch that they belong to."""
        requests: list[Request] = []
        waiters = [
            _enqueue(requests, command, self._envelope(actor), asyncio.Future()) for command in commands
        ]
        for start in range(0, len(requests), BATCH_MAX):
            await self._run(requests[start : start + BATCH_MAX], backlog)
        return [waiter.result() for waiter in waiters]


def _enqueue(
    queue: list[Request], command: Command[Any], envelope: Envelope, waiter: asyncio.Future[Any]
) -> asyncio.Future[Any]:
    try:
        request = Request(command, envelope)
    except errors.FlowFabricError as refusal:
        waiter.set_result(refusal)
    else:
        request.waiter = waiter
        queue.append(request)
    return waiter


def _abandon(batch: list[Request]) -> None:
    for request in batch:
        request.finish(
            errors.Unavailable("The engine was cancelled. It is not known whether the command took effect.")
        )


def _may_be_caused_by_data(error: Exception) -> bool:
    """Return whether one command's data may have caused an error. Unclassified errors count too."""
    unclassified = type(error) is errors.StoreError or not isinstance(error, errors.FlowFabricError)
    return unclassified or isinstance(error, DATA_FAULTS)


async def _back_off(conflicts: int) -> None:
    """Sleep with jitter after repeated conflicts. A first conflict is usually just a stale cache entry."""
    if conflicts > 1:
        await asyncio.sleep(random.random() * min(2**conflicts, BACK_OFF_MS_MAX) / 1_000)  # noqa: S311
