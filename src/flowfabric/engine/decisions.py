"""Running the rules of a batch on records that are loaded on demand.

- A commit checks the versions of the records that it depends on. A result that changes nothing, such as a
  refusal, is not committed and so is never checked. Such a result must therefore be based on records and a
  current time that all come from a single load.
- A rule that keeps requesting records without making progress fails with ``Contention``.
"""

import asyncio
from collections.abc import Collection, Sequence
from typing import Any, Final

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.check import check
from flowfabric.contracts.locks import RequestLockArgs
from flowfabric.core.commands import FreezeSharesArgs
from flowfabric.core.diagnostics import WITHOUT_DIAGNOSTICS, masked_command
from flowfabric.core.records import Key
from flowfabric.core.registry import RULES, Latest, no_reads
from flowfabric.core.work import Envelope, Missing, Work, WorkingSet
from flowfabric.engine.commits import apply_rule
from flowfabric.engine.new_work import SUBMITTING, is_new_work
from flowfabric.stores.base import Held, RecordStore
lazy from flowfabric.core.rules.shared.fencing import key_of_writes
lazy from flowfabric.engine.cache import RecordCache

LOADS_MAX: Final = 1_100
"""The maximum number of store loads per batch.

It is high because a rule that handles many records may need a separate load for each record.
"""
FUTILE_LOADS_MAX: Final = 8
"""The number of consecutive store loads without progress after which a rule fails with ``Contention``."""


class Request:
    """One command being processed in a batch.

    Attributes:
        answer: the command's outcome, or the exception that refused it.
        doubt: the error of a commit that may have applied the command. The command then writes nothing more,
            and fails with this error unless its rule finds the work done.
        held: the conflict with an open transaction that the latest try met, until the request is parked.
        blocked_at: when an open transaction first blocked the request or its batch. It orders requests, so
            it is on the performance counter: Windows's monotonic clock moves in steps of 15.6 ms.
        reads: the keys that the command is certain to read.
        prefetch: the keys to load first: ``reads``, those of its fence, and any that a try discovered.
        order_key: a key, of no record, shared by the requests for one computed lock, which keep their order.
        waiter: the future for the final result; None once it is resolved, or if no caller is waiting.

    Raises:
        InvalidInput: the command is malformed.
    """

    __slots__ = (
        "answer",
        "blocked_at",
        "command",
        "conflicts",
        "doubt",
        "envelope",
        "held",
        "order_key",
        "prefetch",
        "reads",
        "rule",
        "subject",
        "waiter",
        "work",
    )
    work: Work

    def __init__(self, command: Command[Any], envelope: Envelope) -> None:
        self.command = command
        self.rule = rule = RULES[type(command)]
        if not rule.is_trusted:
            check(command)
        if type(command) not in WITHOUT_DIAGNOSTICS:
            self.command = command = masked_command(command)
        self.envelope = envelope
        self.subject = rule.subject(command)
        reads = () if rule.reads is no_reads else rule.reads(command)
        self.reads = reads if self.subject is None else (self.subject, *reads)
        fence = getattr(command, "fence", None)
        has_numbers = fence is not None and fence.writes is not None and fence.writes.acknowledged
        self.prefetch: Collection[Key] = (*self.reads, key_of_writes(command)) if has_numbers else self.reads
        self.order_key = f"lock_request/{command.lock}" if type(command) is RequestLockArgs else None
        self.conflicts = 0
        self.doubt: errors.StoreError | None = None
        self.held: Held | None = None
        self.blocked_at: float | None = None
        self.answer: Any = None
        self.waiter: asyncio.Future[Any] | None = None

    def finish(self, answer: Any) -> None:
        """Deliver the result to the caller, unless it has been delivered already."""
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(answer)
        self.waiter = None


async def decide(
    store: RecordStore, batch: Sequence[Request], working_set: WorkingSet, cache: RecordCache | None = None
) -> None:
    """Compute the result and the changes of every request, without committing."""
    if undecided := await try_to_decide(store, batch, working_set, cache, LOADS_MAX):
        for request in undecided:
            _give_up(request, working_set, LOADS_MAX)
        await decide(store, [request for request in batch if request not in undecided], working_set, cache)


async def try_to_decide(
    store: RecordStore,
    batch: Sequence[Request],
    working_set: WorkingSet,
    cache: RecordCache | None,
    loads_max: int,
) -> list[Request]:
    """Run the rules of a batch in order, loading records as they are needed.

    Whenever a rule needs a record that is not loaded, the record is loaded and all the rules run again.

    Returns:
        The requests that are still undecided after ``loads_max`` loads. Unless this list is empty, the
        results of the other requests are invalid too.
    """
    for request in batch:
        if request.rule.creates is not no_reads:
            for key in request.rule.creates(request.command):
                working_set.assume_absent(key)
    wanted = {key for request in batch for key in request.prefetch if not working_set.has(key)}
    if wanted:
        # If a request needs a load anyway, also reload the main record that it changes. A stale cached copy
        # would cause a conflict.
        wanted |= {
            request.subject
            for request in batch
            if request.subject and not wanted.isdisjoint(request.prefetch)
        }
    doubted: set[Request] = set()
    furthest, futile = (0, 0), 0
    for loads in range(1, loads_max + 1):
        await load(store, wanted, working_set, cache, _latest_of(batch, wanted) if wanted else None)
        working_set.current.clear()
        missing = {request: keys for request in batch if (keys := run_rule(request, working_set))}
        unchanging = [request for request in batch if not request.work.changed and request not in missing]
        torn = [request for request in unchanging if not working_set.is_one_snapshot(request.work.seen)]
        if not missing and not torn:
            return []
        wanted = {key for keys in missing.values() for key in keys}
        doubted.update(torn)
        # Reload all the records that these requests read, so that they come from one snapshot.
        for request in (*unchanging, *doubted.intersection(missing)):
            wanted |= request.work.seen & working_set.loaded.keys()
        undecided = [request for request in batch if request in missing or request in torn]
        reached = batch.index(undecided[0]), len(undecided[0].work.seen)
        furthest, futile = (reached, 0) if reached > furthest else (furthest, futile + 1)
        if futile >= FUTILE_LOADS_MAX:
            _give_up(undecided[0], working_set, loads)
            batch = [request for request in batch if request is not undecided[0]]
            furthest, futile = (0, 0), 0
    return undecided


def _latest_of(batch: Sequence[Request], wanted: set[Key]) -> Latest | None:
    """Return the records to load with the only subject that names some. Several share the next load."""
    named = {one.rule.latest(one.command) for one in batch if one.rule.latest and one.subject in wanted}
    return named.pop() if len(named) == 1 else None


async def load(
    store: RecordStore,
    wanted: set[Key],
    working_set: WorkingSet,
    cache: RecordCache | None,
    latest: Latest | None = None,
) -> None:
    """Load records and the store's current time into the working set.

    If another batch is committing one of the records, wait for that commit and use the record that it wrote.
    """
    if cache is not None and await cache.wait_for_writes(wanted):
        wanted = {key for key in wanted if key in working_set.loaded or not working_set.has(key)}
    if wanted or not working_set.now:
        if wanted and latest is not None and hasattr(store, "load_with_latest"):
            loaded = await store.load_with_latest(wanted, latest)
        else:
            loaded = await store.load(wanted)
        working_set.put_loaded(loaded.now, loaded.rows)


def run_rule(request: Request, working_set: WorkingSet, *, trusts_era: bool = True) -> Collection[Key]:
    """Run one command's rule, and return the keys of any records that it still needs."""
    if (series := request.envelope.series) is not None:
        series.started_at = series.started_at or working_set.now
        # Another batch may have seen a later time, and no record may be newer than its commit.
        working_set.now = max(working_set.now, series.started_at)
    work = request.work = Work(working_set, request.envelope)
    if not trusts_era:
        work.era = 0
    try:
        request.answer = apply_rule(request.rule, request.command, request.subject, work)
    except Missing as missing:
        return missing.keys
    except Exception as refusal:  # noqa: BLE001 - a faulty rule must not fail the other commands of the batch
        work.discard()
        request.answer = refusal
    if request.doubt is not None and (work.changed or isinstance(request.answer, Exception)):
        work.discard()
        request.answer = request.doubt
    if work.relies_on_era and not work.changed:  # Only a commit would confirm the era.
        return run_rule(request, working_set, trusts_era=False)
    if type(request.command) in SUBMITTING:
        work.is_new_work = is_new_work(request.command, work, working_set)
    working_set.absorb(work)
    return ()


def freezes_for(conflicted: Sequence[Request]) -> list[Request]:
    """Build the requests that freeze the shares which these requests failed to gather.

    Otherwise a gather could conflict indefinitely with the processes that write the shares.
    """
    envelopes = {split: request.envelope for request in conflicted for split in request.work.unfrozen}
    return [
        Request(FreezeSharesArgs(owner=owner, since=since), envelope)
        for (owner, since), envelope in envelopes.items()
    ]


def endless_loads(request: Request, loads: int) -> errors.Contention:
    """Build the error for a request whose rule never stops requesting records."""
    return errors.Contention(
        f"{request.rule.name} still asked for other records after {loads} loads, so it was "
        "abandoned and changed nothing. Try again. If this keeps happening while nothing else "
        "changes these records, report it as a bug.",
        operation=request.rule.name,
        loads=loads,
    )


def _give_up(request: Request, working_set: WorkingSet, loads: int) -> None:
    request.work = Work(working_set, request.envelope)
    request.answer = endless_loads(request, loads)
