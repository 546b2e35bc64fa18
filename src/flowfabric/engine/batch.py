"""Batching commands. Each batch is collected, loaded, decided, committed and answered, in that order.

While one batch is being committed the next one fills, so under load commits get larger, not more numerous.

- A result is returned only after the commit that makes it true. If that is an earlier commit, which may have
  timed out, the store first confirms that its replicas have it.
- Commands on the same record keep their order. So do a shard's requests for a lock, through a few conflicts.
- A refused command never fails its batch, and a conflict retries only the commands that it affects.
- A command that needs many loads is set aside, so that it does not delay the others.
- A command whose records are locked by an open transaction waits outside the batches (see ``parked``).
- If a store error may have been caused by one command's data, each command is retried alone. Any other store
  error fails the whole batch, and callers learn the outcome by retrying with the same request id.
- A commit whose idle connection turns out to be reset is sent once more (see ``resends``).
"""

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, Final

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.core.commands import ClaimCandidateArgs
from flowfabric.core.indexes import IndexRow
from flowfabric.core.records import Execution, Key, Lock, key_for
from flowfabric.core.work import Envelope, WorkingSet
from flowfabric.engine.claims.tenants import Rounds
from flowfabric.engine.commits import affected_by, build_commit
from flowfabric.engine.confirmations import confirm_reads
from flowfabric.engine.decisions import Request, decide, freezes_for, load, run_rule, try_to_decide
from flowfabric.engine.deferred_locks import EarlierRequests
from flowfabric.engine.notifications.topics import due_topic
from flowfabric.engine.operations import outbox
from flowfabric.engine.parked import ParkedCommands, mark_blocked
from flowfabric.engine.resends import InDoubt, send_commit
from flowfabric.engine.sizes import BATCH_MAX, batch_size
from flowfabric.stores.base import Commit, Conflict, Held, Store
lazy from flowfabric.engine.cache import RecordCache
lazy from flowfabric.engine.claims.planner import ClaimPlanner
lazy from flowfabric.engine.notifications.notifier import Notifier
lazy from flowfabric.engine.observer import Observer

CONFLICTS_MAX: Final = 64
"""The number of conflicts after which a command fails with ``Contention``."""
ORDERED_CONFLICTS_MAX: Final = 4
"""The number of conflicts after which a request for a lock gives up its place, to keep its lease alive."""
BACK_OFF_MS_MAX: Final = 32
"""The longest back-off after a conflict.

Without this cap, the process that last wrote a contended record would keep winning while the others sleep.
"""
BATCH_LOADS_MAX: Final = 16
"""The maximum number of store loads that a batch waits for.

A command or message that needs more loads is committed separately.
"""
LOCK_ROUNDS: Final = 2
"""The number of changes of a lock that one commit can chain: a request or a release, and then the grant."""
EXAMINED_MAX: Final = 4 * BATCH_MAX
"""The number of queued commands that are examined to form the next batch."""
_LOCK_PREFIX: Final = key_for(Lock, "")
DATA_FAULTS: Final = (errors.StoreCorrupt, errors.StoreFull, errors.StoreRejected)
"""The store errors that one command's data may cause.

They leave the store unchanged. The commit may succeed if it is made smaller, or if it leaves out the
offending record.
"""


class Batcher:
    """Collects the commands of one engine into batches, and runs them.

    Args:
        store: the store to load from and commit to.
        cache: the record cache, which saves loads.
        notifier: wakes the subscribers that a commit affects.
        envelope: builds the envelope of an internal command, given an actor.
        planner: offers new work to idle workers, and chooses the queues to read along with the next commit.
        rounds: says which tenant is next when the outbox wakes the waiters of a budget or quota.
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
        rounds: Rounds,
        listeners: Sequence[Callable[[Commit], None]],
        observer: Observer | None,
    ) -> None:
        self._store = store
        self._cache = cache
        self._notifier = notifier
        self._envelope = envelope
        self._planner = planner
        self._rounds = rounds
        self._listeners = listeners
        self._observer = observer
        self._queue: list[Request] = []
        self._held: list[Request] = []
        """The requests that are postponed because they read a record that a running batch is changing.

        They return to the front of the queue when that batch ends.
        """
        self._parked = ParkedCommands(self._requeue)
        self._subjects: set[Key] = set()
        self._deciding: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """One lock per shard, held while a batch runs its rules.

        The lock ensures that each batch has marked the records that it will write before the next batch
        starts.
        """
        self._collecting: asyncio.Task[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self.dispatches = True
        """Whether the outbox entries of a commit are dispatched right after that commit.

        If false, the background duties dispatch the entries later, as they would after a crash.
        """
        self.tasks: set[asyncio.Task[None]] = set()

    @property
    def waiting(self) -> int:
        """The number of commands waiting for the next batch."""
        return len(self._parked.requests) + len(self._held) + len(self._queue)

    async def drain(self) -> None:
        """Wait until every command has its result. Afterwards the batcher can move to another event loop."""
        while running := [task for task in self.tasks if not task.done()] or self._parked.timers:
            # Unlike awaiting the tasks directly, `asyncio.wait` does not cancel them if this call is
            # cancelled.
            await asyncio.wait(running)
        self._deciding.clear()

    def abandon(self) -> list[asyncio.Task[None]]:
        """Fail every command that has no result yet with ``Unavailable``, and return the cancelled tasks."""
        tasks = [*self.tasks, *self._parked.timers]
        for task in tasks:
            task.cancel()
        _abandon([*self._queue, *self._held])
        self._queue, self._held = [], []
        self._deciding.clear()
        return tasks

    # Collect

    def submit(self, command: Command[Any], envelope: Envelope) -> asyncio.Future[Any]:
        """Queue a command for the next batch, and return a future for its outcome.

        If the command fails, the exception is the future's result and is not raised.
        """
        if self._collecting is not None and not self._collecting.done():
            return _enqueue(self._queue, command, envelope, asyncio.Future(loop=self._loop))
        waiter = _enqueue(self._queue, command, envelope, asyncio.Future())
        self._start()
        return waiter

    def _requeue(self, requests: list[Request]) -> None:
        self._queue, self._held = requests + self._held + self._queue, []
        self._start()

    def _start(self) -> None:
        if self._collecting is not None and not self._collecting.done():
            return
        if self._queue and len(self.tasks) < self._store.batches_at_once:
            self._collecting = asyncio.create_task(self._run_batches())
            self._loop = self._collecting.get_loop()
            self.tasks.add(self._collecting)
            self._collecting.add_done_callback(self.tasks.discard)

    async def _run_batches(self) -> None:
        # Yield once, so that tasks woken in this loop iteration can add their commands to the batch. For
        # example, when a handler ends, its worker submits a new claim in the next iteration.
        await asyncio.sleep(0)
        task, self._collecting = self._collecting, None
        assert task is not None
        try:
            while batch := self._next_batch():
                self._start()
                subjects = {request.subject for request in batch if request.subject is not None}
                # A lock counts as a subject too, so that its submissions join its queue in order.
                subjects.update(
                    key for request in batch for key in request.reads[1:] if key.startswith(_LOCK_PREFIX)
                )
                subjects.update(request.order_key for request in batch if request.order_key)
                self._subjects |= subjects
                try:
                    await self._run(batch)
                finally:
                    self._subjects -= subjects
                    self._queue, self._held = self._held + self._queue, []
        finally:
            # Remove the task without waiting for its done callback, so that the next submitted command can
            # start a new task.
            self.tasks.discard(task)

    def _next_batch(self) -> list[Request]:
        if self._parked.requests:
            self._queue = self._parked.divert(self._queue)
        free = self._queue[:EXAMINED_MAX]
        if busy := set(self._subjects):
            busy.update(request.order_key for request in self._held if request.order_key)
            examined, free = free, []
            for request in examined:
                if busy.isdisjoint(request.reads) and request.order_key not in busy:
                    free.append(request)
                else:
                    self._held.append(request)
                    busy.update(filter(None, (request.subject, request.order_key)))
        size = batch_size([request.command for request in free])
        self._queue[:EXAMINED_MAX] = free[size:]
        return free[:size]

    # Decide, commit, respond

    async def _run(self, batch: list[Request], backlog: list[outbox.Entry] | None = None) -> None:
        """Run a batch and deliver the result of every request.

        If ``backlog`` is given, new outbox entries are appended to that list instead of being dispatched.
        """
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
        deferred = EarlierRequests(store)
        try:
            while batch:
                async with self._deciding[shard]:
                    working_set.era = cache.eras.get(shard, 0)
                    slow = await try_to_decide(store, batch, working_set, cache, BATCH_LOADS_MAX)
                    decided, earlier = batch, list[outbox.Entry]()
                    if not slow and self.dispatches and outbox.has_local_work(working_set):
                        decided = batch + await self._decide_messages(batch, working_set)
                        earlier = await deferred.next_page(working_set)
                        decided += await self._decide_lock_changes(decided, working_set, shard)
                    if not (slow or earlier) and (offered := self._planner.arrivals.wanted_of(working_set)):
                        claims = await self._decide_claims(offered, working_set)
                        batch, decided = batch + claims, decided + claims
                if slow:
                    batch = await self._set_aside(shard, batch, slow, backlog)
                    working_set.clear(())
                    continue
                if earlier:
                    await self._dispatch(earlier)
                    working_set.clear(())
                    continue
                with self._cache.writing([key for request in decided for key in request.work.writes]):
                    commit, done, again = await self._commit(decided, working_set, shard)
                if commit is not None:
                    await self._announce(commit, backlog)
                for request in done:
                    request.finish(request.answer)
                batch = self._parked.divert(again, may_park=backlog is None)
                if batch:
                    await _back_off(max(request.conflicts for request in batch))
                    await self._run(freezes_for(batch), backlog)
        except Exception as error:  # noqa: BLE001 - passed on to the callers
            await self._fail(shard, batch, error, backlog)
        finally:
            _abandon(batch)

    async def _fail(
        self, shard: int, batch: list[Request], error: Exception, backlog: list[outbox.Entry] | None
    ) -> None:
        """Answer a batch with a store's error, or run each request alone if one may have caused it.

        After a commit that is ``InDoubt``, the requests look for the results of its first try.
        """
        if isinstance(error, errors.StoreUnreachable | InDoubt):
            # Clear the cache, because after a failover the new server may lack the latest commits.
            self._cache.clear()
        batch = [request for request in batch if request.waiter is not None]
        if isinstance(error, InDoubt):
            for request in batch:
                if request.work.changed:
                    request.doubt = error.reset
            await self._run_in_shard(shard, batch, backlog)
            return
        for request in batch:
            if len(batch) > 1 and _may_be_caused_by_data(error):
                await self._run_in_shard(shard, [request], backlog)
            else:
                request.finish(error)

    async def _set_aside(
        self, shard: int, batch: list[Request], slow: list[Request], backlog: list[outbox.Entry] | None
    ) -> list[Request]:
        """Set aside the requests that need many loads, and commit the rest of the batch.

        Later requests on the same records are set aside too. The rule of each request that was set aside is
        then run without committing, to discover which records it reads while other batches proceed.

        Returns:
            The requests that still have to be committed, in order. One load can now fetch all their records.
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
            # Being set aside counts as a conflict, which limits the number of retries. Otherwise a request
            # whose records keep changing could be set aside indefinitely.
            request.conflicts += 1
            request.prefetch = rehearsal.loaded.keys()
            # There is nothing to commit if the rule was aborted or used no records.
            if not request.work.seen and not request.work.changed:
                request.finish(request.answer)
            elif request.conflicts >= CONFLICTS_MAX:
                request.finish(errors.Contention(operation=request.rule.name, tries=CONFLICTS_MAX))
        return [request for request in aside if request.waiter is not None]

    async def _decide_messages(self, batch: list[Request], working_set: WorkingSet) -> list[Request]:
        """Deliver a batch's outbox messages in the commit that sends them, if they stay within the shard.

        Such messages never have to be stored. If the rule that delivers a message cannot be run now, the
        message is delivered after the commit instead.

        Returns:
            The delivery requests that change at least one record.
        """
        commands = outbox.local_deliveries([request.work for request in batch], working_set.now)
        return await self._decide_follow_ups(commands, working_set) if commands else []

    async def _decide_lock_changes(
        self, decided: list[Request], working_set: WorkingSet, shard: int
    ) -> list[Request]:
        """Queue, grant and release locks in the commit that causes it, if they stay within the shard."""
        changing: list[Request] = []
        for _ in range(LOCK_ROUNDS):
            members = outbox.local_lock_changes(
                [request.work for request in decided],
                working_set,
                lambda key: self._store.place_of(key) == shard,
            )
            if not members:
                break
            decided = []
            for command_of in (outbox.start_lock_change, outbox.finish_lock_change):
                decided += await self._decide_follow_ups([*map(command_of, members)], working_set)
            changing += decided
        return changing

    async def _decide_follow_ups(
        self, commands: Sequence[Command[Any]], working_set: WorkingSet
    ) -> list[Request]:
        """Run the rules of outbox commands after their batch, and return the requests that change records."""
        waiting = [Request(command, self._envelope(outbox.ACTOR)) for command in commands[:BATCH_MAX]]
        changing: list[Request] = []
        for _ in range(BATCH_LOADS_MAX):
            missing = {request: set(run_rule(request, working_set)) for request in waiting}
            changing += [request for request in waiting if not missing[request] and request.work.changed]
            # Records already in the working set are not reloaded, because the batch's results depend on the
            # versions that it holds.
            waiting = [request for request in waiting if missing[request] - working_set.loaded.keys()]
            if not waiting:
                break
            wanted = {key for request in waiting for key in missing[request]}
            await load(self._store, wanted - working_set.loaded.keys(), working_set, self._cache)
        return changing

    async def _decide_claims(self, offered: list[IndexRow], working_set: WorkingSet) -> list[Request]:
        """Let this engine's idle workers claim work in the same commit that makes the work claimable.

        The workers get one iteration of the event loop to submit their claims. A claim stays queued for a
        later batch if it arrives too late, is refused, or needs a record that is not loaded.
        """
        self._planner.arrivals.note((), offered)
        self._notifier.publish_work(offered)
        await asyncio.sleep(0)
        self._planner.arrivals.note(offered, ())
        keys = {key_for(Execution, row[3]) for row in offered} - {request.subject for request in self._held}
        claims: list[Request] = []
        for request in self._queue[:EXAMINED_MAX]:
            if request.subject in keys:
                # Consider only the first queued command for each execution, so that a claim never overtakes
                # an earlier command.
                keys.remove(request.subject)
                is_claim = type(request.command) is ClaimCandidateArgs
                if is_claim and not run_rule(request, working_set) and request.work.changed:
                    claims.append(request)
                    self._queue.remove(request)
        return claims

    async def _commit(
        self, batch: list[Request], working_set: WorkingSet, shard: int
    ) -> tuple[Commit | None, list[Request], list[Request]]:
        """Commit the batch's changes, leaving out the requests that a conflict affects.

        Returns:
            The commit, the requests that it completes, and the requests that must be decided again.
        """
        requests, again = batch, set[Request]()
        outdated: set[Key] = set()
        while commit := build_commit([request.work for request in batch], working_set):
            commit.takes, began = self._planner.takes(), time.perf_counter()
            try:
                self._cache.keep(commit, await send_commit(self._store, commit))
            except Conflict as conflict:
                changed = conflict.keys
                if isinstance(conflict, Held):
                    mark_blocked(batch, conflict)
            else:
                self._cache.eras[shard] = commit.reported_era
                if self._observer is not None:
                    self._observer.committed(len(batch), time.perf_counter() - began)
                break
            if self._observer is not None:
                self._observer.conflicted(len(batch), time.perf_counter() - began)
            outdated |= changed
            self._cache.invalidate(changed)
            tried, batch = batch, []
            runs = [
                (request.work, request.order_key if request.conflicts < ORDERED_CONFLICTS_MAX else None)
                for request in tried
            ]
            for request, is_affected in zip(tried, affected_by(changed, runs), strict=True):
                request.conflicts += is_affected
                if not is_affected:
                    batch.append(request)
                elif request.conflicts >= CONFLICTS_MAX:
                    request.finish(errors.Contention(record=min(changed), tries=CONFLICTS_MAX))
                elif request.waiter is not None:
                    # No caller waits for a message delivery, so it is not retried separately. The delivery is
                    # created again when the command that sent the message is retried.
                    request.prefetch = request.work.seen.union(request.prefetch)
                    again.add(request)
        if commit is None and any(request.work.seen for request in batch):
            await confirm_reads(self._store, shard)
        working_set.clear(outdated)
        return commit, batch, [request for request in requests if request in again]

    async def _announce(self, commit: Commit, backlog: list[outbox.Entry] | None) -> None:
        """Wake the subscribers that a commit affects, and dispatch its outbox entries."""
        for listener in self._listeners:
            listener(commit)
        self._notifier.publish_commit(commit)
        entries = outbox.entries_of(commit)
        if backlog is not None:
            backlog += entries
        elif entries and self.dispatches:
            await self._dispatch(entries)

    async def _dispatch(self, entries: list[outbox.Entry]) -> None:
        envelope = self._envelope(outbox.ACTOR)
        dispatcher = outbox.Dispatcher(self._store, self._rounds, self._execute_now, envelope, entries)
        self._notifier.publish(map(due_topic, await dispatcher.run()))

    async def _execute_now(
        self, commands: Sequence[Command[Any]], actor: str, backlog: list[outbox.Entry]
    ) -> list[Any]:
        """Run commands immediately, bypassing the queue.

        The commands are follow-up work of a running batch, and the queue may be waiting for that batch to
        end.
        """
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
    """Return whether one command's data may have caused an error. Return True for an unknown error."""
    unclassified = type(error) is errors.StoreError or not isinstance(error, errors.FlowFabricError)
    return unclassified or isinstance(error, DATA_FAULTS)


async def _back_off(conflicts: int) -> None:
    """Sleep with jitter after repeated conflicts. A first conflict is usually just a stale cache entry."""
    if conflicts > 1:
        await asyncio.sleep(random.random() * min(2**conflicts, BACK_OFF_MS_MAX) / 1_000)  # noqa: S311
