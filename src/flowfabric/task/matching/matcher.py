"""The matcher: the one object through which a run's calls are compared with its journal.

The journal consults it through ``journal.checks``. A call reports its lookup with ``compare``, and its start
with ``before_running``. A first attempt without a failure builds none of its parts.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, Final, cast

from flowfabric.contracts.executions import JOURNAL_MISFIT, JOURNAL_REMEDY
from flowfabric.contracts.journal import FORMAT_4, FORMAT_5, JournalEntry
from flowfabric.core.journal.roles import DRIFT_HOLD_NAME, JournalKey, Role
from flowfabric.reruns.branches import Branch
from flowfabric.reruns.ordering.gate import Gate
from flowfabric.task.journal.checks import Ending, KeyRequest
from flowfabric.task.journal.failures import Failure
from flowfabric.task.journal.journal import Journal
from flowfabric.task.matching.bound_values import bound_digest
from flowfabric.task.matching.corrections import Correction
from flowfabric.task.matching.drift import Drift
from flowfabric.task.matching.fingerprints import digest_of
from flowfabric.task.matching.format_4.retries import Format4Retries
from flowfabric.task.matching.leftovers.retries import Retries
from flowfabric.task.matching.sources import Sources
from flowfabric.task.matching.versions import JournalGuard
lazy from flowfabric.task.matching.leftovers.rehearsal import Rehearsal

_MARKERS: Final = (Role.LEFTOVERS, Role.FAILED_CLEANUP)


class Matcher:
    """The comparisons of one handler run.

    Args:
        journal: the journal.
        entries: the entries that earlier runs have recorded.
        sources: a function that returns the places from which the handler gets its values.

    Attributes:
        correction: the entries of earlier inputs, if the input was corrected.
        drift: the recorded calls to which this run has given other arguments, or for which it was held back.
    """

    follows_failure = False
    _misdelivery: tuple[str, dict[JournalKey, bytes]] | None = None
    correction: Correction | None = None
    drift: Drift | None = None

    def __init__(
        self, journal: Journal, entries: Sequence[JournalEntry], sources: Callable[[], Sources]
    ) -> None:
        journal.checks, claim = self, journal.claim
        self.is_rerun = bool(entries)
        self._journal, self._entries, self._sources = journal, entries, sources
        if claim.input_revision and claim.journal_format >= FORMAT_4 and claim.rollback is None:
            self.correction = Correction(journal, entries)
        self._markers = entries and [entry for entry in entries if entry.role in _MARKERS]
        if self._markers:
            self.guard.leftovers = self._retries.marked
        if (DRIFT_HOLD_NAME, 0) in journal.recorded:
            self.drift = Drift(journal)

    @cached_property
    def guard(self) -> JournalGuard:
        """The checker for code that does not fit the journal."""
        return JournalGuard(self._journal, self._entries, self.correction)

    @cached_property
    def _retries(self) -> Retries | Format4Retries:
        kind = Retries if self._journal.claim.journal_format >= FORMAT_5 else Format4Retries
        retries, self.follows_failure = kind(self._journal, self._sources, self._markers), True
        return retries

    def begin_rerun(
        self, arguments: Mapping[str, Any], type_of: Callable[[str], Any], rehearsal: Rehearsal | None
    ) -> None:
        """Take note of the handler's input, and of the rehearsal that this run is or that has preceded it."""
        for name, value in arguments.items():
            self.note_received(value, type_of(name))
        if rehearsal is not None:
            assert isinstance(self._retries, Retries)
            self._retries.use_rehearsal(rehearsal)

    def release(self) -> None:
        """Drop the entries, because the run has ended."""
        self._entries = ()
        self.guard.release()

    # A call's life cycle

    def choose_key(self, request: KeyRequest) -> tuple[JournalKey, int]:
        """Return a call's key and its name's new count, given the records of failed attempts."""
        return self._retries.choose_key(request)

    def compare(
        self,
        journal_key: JournalKey,
        entry: JournalEntry | None,
        fingerprint: int,
        arguments: Any,
        digest: Callable[[str, Any], int] = digest_of,
        *,
        basis: int,
    ) -> None:
        """Compare a call with its entry, if it has one; see ``JournalGuard.compare`` and ``drift``."""
        if self._journal.recorded:
            recorded = 0 if entry is None else entry.fingerprint
            if reason := self.guard.compare(journal_key, recorded, fingerprint, arguments, digest):
                self._refuse_misdelivery(reason)
            if basis and entry is not None and recorded and (recorded != fingerprint or self.drift):
                self._note_drift(entry, fingerprint, basis, arguments)
        if entry is not None and self.correction is not None:
            self.correction.compare(journal_key, fingerprint)

    def _note_drift(self, entry: JournalEntry, fingerprint: int, basis: int, arguments: Any) -> None:
        """Add a call to ``drift`` if its arguments differ. A retry has its own rule for leftovers."""
        stored, journal_key = self._journal.leased.stored_fingerprint, (entry.name, entry.ordinal)
        is_leftover = entry.ordinal in self.guard.leftovers.get(entry.name, ())
        if entry.fingerprint == stored(fingerprint) or is_leftover:
            if self.drift is not None:
                self.drift.hold.note_fit(journal_key)
        elif entry.basis == stored(basis) or (self.drift and self.drift.hold.covers(journal_key)):
            self.drift = self.drift or Drift(self._journal)
            self.drift.add(journal_key, arguments)

    def _refuse_misdelivery(self, reason: str) -> None:
        """Hold the execution back. A rollback goes on, to see whether this concerns its compensations."""
        if not self._journal.repeats_failures:
            self._journal.leased.hold_back(reason)
        self._misdelivery = self._misdelivery or (reason, self._compensation_digests())

    async def verify(self, journal_key: JournalKey, role: Role, branch: Branch, *, is_wait: bool) -> None:
        """Check that no recorded step was skipped before a new call starts."""
        if self.guard.has_records:
            await self.guard.verify(journal_key, role, branch, is_wait=is_wait)

    async def mark_caught_up(self) -> None:
        """Store that this attempt has reached all recorded steps, if it has."""
        await self.guard.mark_caught_up()

    def is_misfit(self, journal_key: JournalKey, role: Role, gate: Gate) -> bool:
        """Return whether a new call would skip a recorded step, for which ``verify`` holds the run back."""
        return self.is_rerun and self.guard.is_misfit(journal_key, role, gate)

    def before_running(self, journal_key: JournalKey, fingerprint: int) -> None:
        """Hold the execution back if a corrected input has moved a recorded call's item to this new call."""
        if self.correction is not None:
            self.correction.compare(journal_key, fingerprint)

    def note_received(self, value: Any, kind: Any, source: JournalKey | None = None) -> None:
        """Take note of a value that the handler is about to receive."""
        if self.is_rerun:
            self.guard.received_sets.note(value, kind)
        if self.follows_failure and source is not None and isinstance(self._retries, Format4Retries):
            self._retries.note_result(source, value)

    def note_failure(self, failure: Failure, arguments: Any) -> None:
        """Take note of a failed call."""
        self._retries.note_failure(failure, arguments)

    # The end of an attempt or a try

    async def end_attempt(self, ending: Ending) -> None:
        """Store the calls that have followed the failure."""
        await self._retries.end_attempt(ending)

    def warn_of_repeated_items(self) -> None:
        """Report the items that a retry has run again, once the handler has ended or is suspended."""
        if self._markers and isinstance(self._retries, Retries):
            self._retries.warn_of_repeated_items()

    def rewind(self, names: set[str]) -> None:
        """Prepare these names for the next try of a step."""
        self._retries.rewind(names)

    # Records that the run has not reached

    def has_unreached_since(self, instant: int) -> bool:
        """Return whether the run has yet to reach a call that was recorded at or after a time."""
        return self.is_rerun and self.guard.has_unreached_since(instant)

    def lacks_last_call(self, path: str, *, with_nested: bool) -> bool:
        """Return whether the last recorded call of a branch, or of it and those inside it, is unreached."""
        return self.is_rerun and self.guard.lacks_last_call(path, with_nested=with_nested)

    def last_unreached(self, since: JournalEntry | None) -> JournalEntry | None:
        """Return the last call that a rollback has yet to reach, unless it was recorded before ``since``."""
        return self.guard.last_unreached(since) if self.is_rerun else None

    def unreached_steps(self) -> str:
        """Describe the recorded steps that this run has not reached, or return an empty string."""
        return self.guard.unreached_steps() if self.is_rerun else ""

    def require_inherited_compensations(self) -> None:
        """Hold the execution back if a corrected input has left out a compensation of the earlier input."""
        if missing := self.guard.expected(self._journal.compensations.inherited):
            self._journal.leased.hold_back(
                f"{JOURNAL_MISFIT}: the handler no longer reaches {missing[0][0]!r}, so the step before it "
                f"could not be undone. {JOURNAL_REMEDY}"
            )

    def require_compensations(self, missing: Sequence[JournalKey]) -> None:
        """Hold a rollback back if its re-run lacks compensations, or may have given them wrong values."""
        inherited = self._journal.compensations.inherited
        self.guard.require_compensations([key for key in missing if key not in inherited])
        if self._misdelivery is not None and not inherited:
            reason, before = self._misdelivery
            if missing or before != self._compensation_digests():
                self._journal.leased.hold_back(reason)

    def _compensation_digests(self) -> dict[JournalKey, bytes]:
        reached, sources = (
            self._journal.compensations.found | self._journal.compensations.unstored,
            self._sources(),
        )
        return {key: bound_digest(cast("partial[Any]", one.call), sources) for key, one in reached.items()}
