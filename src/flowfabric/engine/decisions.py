"""Running the rules of a batch over records that are loaded on demand.

The rules this module keeps:

- A commit compares the versions that it rests on. Nothing compares a refusal, or any other answer that
  changes nothing, so such an answer rests on one load, which tells the time and all of its records.
- A rule that keeps asking for records without getting further is answered with ``Contention``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from flowfabric import errors
from flowfabric.contracts.check import check
from flowfabric.core.registry import RULES
from flowfabric.core.work import Missing, Work
from flowfabric.engine.commits import apply_rule

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Collection, Sequence

    from flowfabric.contracts.base import Command
    from flowfabric.core.records import Key
    from flowfabric.core.work import Envelope, WorkingSet
    from flowfabric.engine.cache import RecordCache
    from flowfabric.stores.base import RecordStore

LOADS_MAX: Final = 1_100
"""How often the rules of a batch may ask for more records. One that handles many may ask once for each."""
FUTILE_LOADS_MAX: Final = 8
"""How many loads in a row may leave the first undecided rule no further than it was."""


class Request:
    """One command on its way through a batch.

    Attributes:
        answer: its outcome, or the exception that refused it.
        reads: the records that it is sure to read.
        prefetch: the records to load first: those, and the ones that an earlier try found step by step.
        waiter: is resolved when the answer is final; None once it is, and if no caller waits for it.

    Raises:
        InvalidInput: the command is not well-formed.
    """

    __slots__ = (
        "answer",
        "command",
        "conflicts",
        "envelope",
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
        check(command)
        self.envelope = envelope
        self.rule = rule = RULES[type(command)]
        self.subject = rule.subject(command)
        self.reads = rule.reads(command) if self.subject is None else (self.subject, *rule.reads(command))
        self.prefetch: Collection[Key] = self.reads
        self.conflicts = 0
        self.answer: Any = None
        self.waiter: asyncio.Future[Any] | None = None

    def finish(self, answer: Any) -> None:
        """Answer the caller, unless that was done before."""
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(answer)
        self.waiter = None


async def decide(
    store: RecordStore, batch: Sequence[Request], working_set: WorkingSet, cache: RecordCache | None = None
) -> None:
    """Give every request its answer and its changes. Nothing is committed."""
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
    """Run the rules in order, and again from the first one for as long as any lacks a record.

    Returns:
        The requests that are still undecided after ``loads_max`` loads. If there are any, no answer counts.
    """
    for request in batch:
        for key in request.rule.creates(request.command):
            working_set.assume_absent(key)
    wanted = {key for request in batch for key in request.prefetch if not working_set.has(key)}
    if wanted:  # a request that loads anyway does not risk a conflict over a cached subject
        wanted |= {one.subject for one in batch if one.subject and not wanted.isdisjoint(one.prefetch)}
    doubted: set[Request] = set()
    furthest, futile = (0, 0), 0
    for loads in range(1, loads_max + 1):
        await load(store, wanted, working_set, cache)
        working_set.current.clear()
        missing = {request: keys for request in batch if (keys := run_rule(request, working_set))}
        unchanging = [one for one in batch if not one.work.changed and one not in missing]
        torn = [one for one in unchanging if not working_set.is_one_snapshot(one.work.seen)]
        if not missing and not torn:
            return []
        wanted = {key for keys in missing.values() for key in keys}
        doubted.update(torn)
        for request in (*unchanging, *doubted.intersection(missing)):  # the next load is their snapshot
            wanted |= request.work.seen & working_set.loaded.keys()
        undecided = [request for request in batch if request in missing or request in torn]
        reached = batch.index(undecided[0]), len(undecided[0].work.seen)
        furthest, futile = (reached, 0) if reached > furthest else (furthest, futile + 1)
        if futile >= FUTILE_LOADS_MAX:
            _give_up(undecided[0], working_set, loads)
            batch = [request for request in batch if request is not undecided[0]]
            furthest, futile = (0, 0), 0
    return undecided


async def load(
    store: RecordStore, wanted: set[Key], working_set: WorkingSet, cache: RecordCache | None
) -> None:
    """Load records and the time. A record that another batch is writing is taken from that batch's commit."""
    if cache is not None and await cache.wait_for_writes(wanted):
        wanted = {key for key in wanted if key in working_set.loaded or not working_set.has(key)}
    if wanted or not working_set.now:
        loaded = await store.load(wanted)
        working_set.put_loaded(loaded.now, loaded.rows)


def run_rule(request: Request, working_set: WorkingSet) -> Collection[Key]:
    """Decide one command. Returns the keys of the records that it lacks."""
    work = request.work = Work(working_set, request.envelope)
    try:
        request.answer = apply_rule(request.rule, request.command, request.subject, work)
    except Missing as missing:
        return missing.keys
    except Exception as refusal:  # noqa: BLE001 - a broken rule must not fail the commands beside it
        work.discard()
        request.answer = refusal
    working_set.absorb(work)
    return ()


def endless_loads(request: Request, loads: int) -> errors.Contention:
    """The answer to a request whose rule does not stop asking for records."""
    return errors.Contention(
        f"{request.rule.name} still asked for other records after {loads} loads, and changed nothing. "
        "Try again; if this repeats while nothing else changes these records, report it as a bug.",
        operation=request.rule.name,
        loads=loads,
    )


def _give_up(request: Request, working_set: WorkingSet, loads: int) -> None:
    request.work = Work(working_set, request.envelope)
    request.answer = endless_loads(request, loads)
