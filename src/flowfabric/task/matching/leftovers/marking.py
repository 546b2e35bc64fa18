"""Finding a failed attempt's leftovers among its calls, and the item of a loop to which each belongs."""

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from flowfabric.core.journal.roles import JournalKey, split
lazy from flowfabric.reruns.branches import Branch
lazy from flowfabric.task.journal.checks import Ending
lazy from flowfabric.task.journal.failures import Failure
lazy from flowfabric.task.matching.leftovers.log import Leftover


class MadeCall(NamedTuple):
    """A call that has followed an exception in this run.

    Attributes:
        error: the exception that was being handled.
        tick: the value of ``next_tick`` at the call.
        may_begin_item: False for a call that an item makes any number of times, such as a model request.
    """

    call: Leftover
    branch: Branch
    error: BaseException | None
    tick: int
    may_begin_item: bool


def leftovers_among(made: Sequence[MadeCall], ending: Ending) -> list[Leftover]:
    """Return the calls that were made while the fatal exception was passing, or after a retried failure.

    A failure concerns its own branch, that branch's ancestors, and the branches that they start later. After
    a name's first leftover all its uses are leftovers, because their positions may shift.
    """
    reasons, retried = set(map(id, ending.reasons)), {failure.journal_key for failure in ending.retried}
    informed = {
        branch: failure for failure in reversed(ending.retried) for branch in failure.branch.lineage()
    }
    found: dict[Branch | None, list[MadeCall]] = defaultdict(list)
    names = set()
    for one in made:
        is_cancelled = isinstance(one.error, asyncio.CancelledError) and one.tick > (
            ending.failed_at or one.tick
        )
        is_cleanup = is_cancelled or not reasons.isdisjoint(context_ids(one.error))
        branch = informed_branch(one.branch, one.tick, informed)
        if is_cleanup or branch is not None or one.call.use[0] in names:
            names.add(one.call.use[0])
            is_item = branch is not None and _is_further_item(one.call, informed[branch])
            call = replace(one.call, is_cleanup=is_cleanup, is_item=is_item and not is_cleanup)
            found[branch].append(one._replace(call=call))
    return [call for branch, calls in found.items() for call in _with_items(calls, branch, retried)]


def _is_further_item(call: Leftover, failure: Failure) -> bool:
    """Return whether a call is the failed one for another item. A step's name may include its item."""
    has_name = split(call.use[0])[1] == split(failure.journal_key[0])[1]
    return call.function == failure.function and (
        has_name or bool(call.function and call.site == failure.site)
    )


def _with_items(calls: list[MadeCall], branch: Branch | None, retried: set[JournalKey]) -> Iterator[Leftover]:
    """Yield the calls, each with the successful item that it has followed."""
    after, is_failing = None, True
    placed: list[Leftover] = []
    lines_of_items: dict[JournalKey | None, set[object]] = {}
    first_uses: dict[object, int] = {}
    for call, caller, _, _, may_begin_item in calls:
        is_placed = call.is_ordered and not (call.is_item or call.is_cleanup)
        placed.append(replace(call, after=after) if is_placed else call)
        first_uses.setdefault((call.kind, call.site), call.use[1])
        if call.is_item and call.is_ordered and may_begin_item and branch and caller.path == branch.path:
            if not (is_failing := call.key in retried):
                after, lines_of_items[call.key] = call.key, set()
        elif not is_failing:
            lines_of_items[after].add((call.kind, call.site))
            if is_failing := call.key in retried:
                del lines_of_items[after]
    usual = set.intersection(*lines_of_items.values()) if lines_of_items else set()
    # The last item ends with the code after the loop, so one item alone does not show what is routine.
    routine = {line for line in usual if len(lines_of_items) > 1 or first_uses[line]}
    return (replace(call, is_routine=(call.kind, call.site) in routine) for call in placed)


def informed_branch(caller: Branch, tick: int, informed: Mapping[Branch, Failure]) -> Branch | None:
    """Return the outermost branch that knew of a failure when it made a call, or started the caller."""
    witness = None
    for branch in caller.lineage():
        if branch.gate is not caller.gate:
            break
        if branch in informed and informed[branch].tick < tick:
            witness = branch
        tick = branch.begun_at
    return witness


def context_ids(error: BaseException | None) -> set[int]:
    """Return the ids of an exception, and of those that were being handled when it was raised."""
    ids: set[int] = set()
    while error is not None and id(error) not in ids:
        ids.add(id(error))
        error = error.__context__
    return ids
