"""Finding the attempt that has registered a compensation which the last attempt does not reach."""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from flowfabric.contracts.journal import JournalEntry
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.task.journal.journal import Journal
from flowfabric.task.matching.leftovers.log import LeftoverLog
from flowfabric.task.matching.leftovers.rehearsal import Rehearsal
from flowfabric.task.matching.versions import precedes


class EarlierAttempt(NamedTuple):
    """An attempt to re-run, with the journal on which it takes its old path, and its compensations."""

    attempt_index: int
    entries: list[JournalEntry]
    compensations: set[JournalKey]


def attempts_that_registered(
    journal_keys: Collection[JournalKey], journal: Journal
) -> Iterator[EarlierAttempt]:
    """Yield the attempts whose paths have led to these compensations.

    An attempt takes a path of its own after a failure, where its calls are leftovers, or by ``task.attempt``.
    """
    if not journal_keys:
        return
    entries, wanted = list(journal.recorded.values()), set(journal_keys)
    log, failed = LeftoverLog(), []
    for end in sorted((one for one in entries if one.role == Role.LEFTOVERS), key=lambda one: one.ordinal):
        before = log.unrehearsed
        log.read(end)
        if log.unrehearsed is not None and log.unrehearsed is not before:
            failed.append((end, *log.unrehearsed))
    for end, attempt, leftovers, calls in reversed(failed):
        if own := wanted & {one.key for one in leftovers}:
            wanted -= own
            known = [one for one in entries if not precedes(end, one)]
            yield EarlierAttempt(
                attempt.attempt_index, Rehearsal(attempt, leftovers, calls).journal_of(known), own
            )

    by_attempt: dict[int, set[JournalKey]] = {}
    for key in sorted(wanted & journal.recorded.keys()) if journal.has_read_run_state else ():
        if (index := journal.recorded[key].attempt_index) is not None:
            by_attempt.setdefault(index, set()).add(key)
    for index, own in by_attempt.items():
        yield EarlierAttempt(index, entries, own)
