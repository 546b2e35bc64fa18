"""Measuring which values of a failed attempt's leftovers change by themselves.

A rehearsal re-runs the attempt from its journal, with the same failures; see ``worker.runs.rehearsal``.
A value that differs in it cannot depend on the outcome of a call.

The rehearsal precedes the retry. Begun only at the first difference, it would have to interrupt running
steps, or run beside a handler that holds its locks. A measurement holds only for its line, because a status
with a time in an ``except`` block says nothing about the one after it.

The rehearsal cannot decide if it exceeds its time limit, if the calling function has been edited, or if a
varying value has only one digest for all its parts, as a request's body has. The run may then be held back,
but a clean-up step with other arguments still runs. Sleeps, notes, tags, reservations and questions are
reused only if their values equal those of the failed attempt or of its rehearsal, so a clock value repeats
them.
"""

from collections.abc import Sequence

from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.task.matching.call_values import ATTRIBUTE, WHOLE, differences, plain_digest
from flowfabric.task.matching.leftovers.log import (
    FailedAttempt,
    FailedCall,
    Leftover,
    LeftoverLog,
    Measurement,
)


class Rehearsal:
    """The rehearsal of one failed attempt.

    Attributes:
        measurements: the leftovers that it has reached so far.
        has_begun: whether the handler has been called.
    """

    has_begun = False

    def __init__(self, attempt: FailedAttempt, leftovers: list[Leftover], failed: list[FailedCall]) -> None:
        self.attempt = attempt
        self.measurements: dict[JournalKey, Measurement] = {}
        self._leftovers = {one.use: one for one in leftovers}
        self._digests = {(one.kind, plain_digest(one.values[0])) for one in leftovers}
        self._markers = {marker for call in failed for marker in call.markers}

    @classmethod
    def due(cls, entries: Sequence[JournalEntry], claim: ClaimedWork) -> Rehearsal | None:
        """Return the rehearsal that must precede a run, if any. Another input cannot repeat an attempt."""
        own = [entry for entry in entries if entry.role == Role.LEFTOVERS]
        latest = LeftoverLog(own).unrehearsed if own and claim.rollback is None else None
        return cls(*latest) if latest and latest[0].input_revision == claim.input_revision else None

    def journal_of(self, entries: Sequence[JournalEntry]) -> list[JournalEntry]:
        """Return the journal without the entries that prepare it for the retry."""
        assert self.attempt.order is not None
        name, count = self.attempt.order
        return [
            entry
            for entry in entries
            if (entry.name, entry.ordinal) not in self._markers
            and (entry.name != name or entry.ordinal < count)
        ]

    @property
    def is_complete(self) -> bool:
        """Whether all leftovers have been reached."""
        return len(self.measurements) == len(self._leftovers)

    def measure(self, call: Leftover) -> None:
        """Compare a call with the leftover at its position, unless the handler has taken another path."""
        one = self._leftovers.get(call.use)
        if one is None or call.error != one.error or (one.is_ordered and one.cause and not call.cause):
            return
        digests = list(map(plain_digest, call.values))
        if digests[0] != plain_digest(one.values[0]) and (call.kind, digests[0]) in self._digests:
            # These are another leftover's values, so only the order of the calls has changed.
            self.measurements[one.key] = Measurement(one.key, call.site, [], [], is_opaque=False)
            return
        varying = [path for pair in zip(one.values, call.values, strict=False) for path in differences(*pair)]
        kept = one.values[0].keys() & call.values[0].keys()
        is_opaque = any(path & (WHOLE | ATTRIBUTE) == WHOLE and path in kept for path in varying)
        is_opaque |= (
            call.code != one.code and digests[0] != plain_digest(one.values[0]) and not one.is_routine
        )
        self.measurements[one.key] = Measurement(one.key, call.site, digests, varying, is_opaque)
