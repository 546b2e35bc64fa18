"""Finding the calls that an attempt made because of its failure, or after it; see ``failed_cleanups``.

These are the calls made while the exception was passing, as in ``finally``, and those that followed a caught
failure which the retry makes again, as after ``gather(return_exceptions=True)``. Further calls of the
function that has failed are the next items of a loop. They are not marked, and so keep their positions.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from flowfabric.core.journal.roles import JournalKey, split
from flowfabric.reruns.branches import Branch
from flowfabric.task.journal.failures import Failure
from flowfabric.task.matching.call_sites import calling_frames
from flowfabric.task.matching.fingerprints import digest_of
from flowfabric.task.matching.format_4.failed_cleanups import CleanupCall, Place
from flowfabric.task.matching.leftovers.marking import context_ids, informed_branch

_NOT_HANDLER: Final = ("flowfabric.", "asyncio.", "concurrent.", "threading", "queue")


class MadeCall(NamedTuple):
    """A call of this run, with the exception that was being handled and the value of ``next_tick``."""

    call: CleanupCall
    branch: Branch
    error: BaseException | None
    tick: int


def call_site(branch: Branch) -> int:
    """Return a digest of the lines that a branch's frames are at, in the event loop or in its thread."""
    frames = [frame for module, frame in calling_frames(branch) if not module.startswith(_NOT_HANDLER)]
    lines = [(frame.f_code.co_qualname, frame.f_lineno) for frame in frames]
    return digest_of("site", lines)


def reactions(
    made: Sequence[MadeCall],
    reasons: Sequence[BaseException],
    failed_at: int | None,
    retried: Sequence[Failure],
) -> Iterator[CleanupCall]:
    """Yield the calls to mark, once an exception has ended an attempt or a step's try.

    Args:
        made: the calls that this run has made during an exception or after a failure, in order.
        reasons: that exception, and the exceptions that led to it.
        failed_at: the value of ``next_tick`` after which a cancellation is part of the failure, if any.
        retried: the failures whose calls are made again, in order.
    """
    ids, retried_keys = set(map(id, reasons)), {failure.journal_key for failure in retried}
    informed = {branch: failure for failure in reversed(retried) for branch in failure.witnesses}
    later: dict[Branch, list[CleanupCall]] = defaultdict(list)
    for call, branch, error, tick in made:
        is_cancelled = isinstance(error, asyncio.CancelledError) and failed_at is not None
        if not ids.isdisjoint(context_ids(error)) or (is_cancelled and tick > (failed_at or 0)):
            if (call.name, call.ordinal) not in retried_keys:
                yield call
        elif (witness := informed_branch(branch, tick, informed)) is not None:
            later[witness].append(call)
    for witness, calls in later.items():
        yield from _placed(calls, informed[witness], witness.path, retried_keys)


def _placed(
    calls: list[CleanupCall], failure: Failure, path: str, retried: set[JournalKey]
) -> Iterator[CleanupCall]:
    """Yield the calls that followed a failure in a branch or below it, each with its place."""
    failed_path, failed_name = split(failure.journal_key[0])
    items: list[tuple[JournalKey | None, list[CleanupCall]]] = [
        (failure.journal_key if failed_path == path else None, [])
    ]
    for call in calls:
        if not _is_next_item(call, failure, failed_name):
            items[-1][1].append(call)
        elif split(call.name)[0] == path:
            items.append(((call.name, call.ordinal), []))
    # The last item ends with the code after the loop, so one item alone does not show what is routine.
    succeeded = [
        {_kind(call) for call in own}
        for after, own in items[1:]
        if retried.isdisjoint((after, *map(_key, own)))
    ]
    usual = set.intersection(*succeeded) if len(succeeded) > 1 else set()
    for index, (after, own) in enumerate(items, 1):
        until = items[index][0] if index < len(items) else None
        is_item = is_certain = index > 1 and after not in retried
        for call in own:
            place = Place(after, until, is_certain, is_item and _kind(call) in usual)
            yield replace(call, place=place)
            is_item = is_item and _key(call) not in retried


def _key(call: CleanupCall) -> JournalKey:
    return call.name, call.ordinal


def _is_next_item(call: CleanupCall, failure: Failure, failed_name: str) -> bool:
    """Return whether a call is the failed one for another item. A step's name may include its item."""
    if call.has_purpose:  # An item makes any number of these, so their positions mean nothing.
        return False
    has_name = split(call.name)[1] == failed_name
    if not call.function:
        return has_name
    return call.function == failure.function and (has_name or call.site == failure.site)


def _kind(call: CleanupCall) -> int | str:
    return call.function or split(call.name)[1]
