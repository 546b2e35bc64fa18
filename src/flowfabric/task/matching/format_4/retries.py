"""Describing the calls that follow a failure, and marking them when the attempt ends."""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from msgspec.structs import replace

from flowfabric.contracts.journal import FORMAT_4, JournalEntry
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.reruns.branches import Try, step_path
from flowfabric.reruns.calls import next_tick
from flowfabric.task.journal.checks import Ending, KeyRequest, Repetition
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.failures import Failure
from flowfabric.task.journal.gate_log import GateLog
from flowfabric.task.journal.journal import Journal
from flowfabric.task.matching.call_sites import reacting_path
from flowfabric.task.matching.fingerprints import (
    digest_of,
    function_digest,
    purpose_of,
    value_digest,
)
from flowfabric.task.matching.format_4.arguments import has_plain_arguments, hidden_objects, values_of
from flowfabric.task.matching.format_4.carried_values import Carried, carried_by
from flowfabric.task.matching.format_4.failed_cleanups import VALUES_MAX, CleanupCall, FailedCleanups
from flowfabric.task.matching.format_4.reactions import MadeCall, call_site, reactions
from flowfabric.task.matching.sources import Sources


class Format4Retries:
    """The matcher's part for retries. A journal of formats 1 to 3 gets no markers.

    Attributes:
        marked: the marked calls, by name and ordinal.
    """

    def __init__(
        self, journal: Journal, sources: Callable[[], Sources], markers: Iterable[JournalEntry]
    ) -> None:
        self._journal, self._sources = journal, sources
        self._cleanups = FailedCleanups(journal, journal.ordinals)
        self.marked = self._cleanups.marked
        self._made: dict[str, list[MadeCall]] = {}
        """The calls that this run has made during an exception or after a failure.

        Each is listed under the handler's empty path, and under the path of every step around it.
        """
        for marker in markers:
            self._cleanups.add(self._journal.value_of(marker, CleanupCall))

    def choose_key(self, request: KeyRequest) -> tuple[JournalKey, int]:
        """Return a call's key and its name's new count."""
        journal, cleanups = self._journal, self._cleanups
        journal_key, branch, error, fingerprint, arguments, repetition = request
        log, count = None if branch.gate is None else journal.logs.get(branch.gate), journal_key[1] + 1
        may_react = error is not None or (log is not None and bool(log.failures))
        may_react &= journal.claim.journal_format >= FORMAT_4
        if not (may_react or cleanups.concerns(journal_key[0])):
            cleanups.note_values(journal_key, values_of(arguments))
            return journal_key, count
        digest = fingerprint(journal_key[0], arguments)
        is_step, purpose = isinstance(arguments, partial), purpose_of(arguments)
        is_exact = has_plain_arguments(arguments) if is_step and purpose is None else bool(digest)
        if purpose is not None and purpose.follows is not None:
            repetition = Repetition.HARMLESS
        may_carry = is_step and purpose is None and not is_exact and repetition is not Repetition.HARMLESS
        call = CleanupCall(
            *journal_key,
            fingerprint=digest,
            function=function_digest(arguments) if is_step else 0,
            is_exact=is_exact,
            values=tuple(map(value_digest, values_of(arguments)[:VALUES_MAX])),
            site=call_site(branch),
            point=self._point(log, error) if log is not None and may_react else 0,
            path=reacting_path(branch, log),
            has_purpose=purpose is not None,
            carried=carried_by(arguments, self._sources()) if may_carry else Carried(),
            release=journal.release,
        )
        if self.marked:
            hidden = hidden_objects(arguments) if is_step and not is_exact else ()
            journal_key, count = cleanups.choose(
                call, hidden, is_reacting=error is not None, repetition=repetition
            )
            cleanups.note_values(journal_key, values_of(arguments))
        if may_react:
            call = replace(call, name=journal_key[0], ordinal=journal_key[1])
            made = MadeCall(call, branch, error, next_tick())
            self._made.setdefault("", []).append(made)
            for scope in branch.cancel_scopes:
                if isinstance(scope, Try):
                    self._made.setdefault(step_path(*scope.journal_key), []).append(made)
        return journal_key, count

    def _point(self, log: GateLog, error: BaseException | None) -> int:
        """Return a digest of the progress, and of the failed calls behind an exception or else of all."""
        if error is None:
            return digest_of("point", [len(log.failures), log.failures[-1].journal_key, log.returned])
        ids = set(map(id, self._journal.reasons_of(error)))
        failed = sorted(key for error_id in ids for key in log.failed_keys.get(error_id, ()))
        return digest_of("point", failed and [failed, log.returned])

    def note_result(self, journal_key: JournalKey, value: Any) -> None:
        """Take note of a call's result."""
        if self.marked:
            self._cleanups.note_values(journal_key, [value])

    def note_failure(self, failure: Failure, arguments: Any) -> None:
        """Take note of a failed step's function and lines."""
        if isinstance(arguments, partial):
            failure.function, failure.site = function_digest(arguments), call_site(failure.branch)

    async def end_attempt(self, ending: Ending) -> None:
        """Store a marker for each reaction to the failure that has none."""
        journal, writes = self._journal, []
        made = self._made.get(ending.path, ())
        for call in reactions(made, ending.reasons, ending.failed_at, ending.retried):
            is_inside = journal.full_names.get(call.name, call.name).startswith(ending.path)
            if is_inside and call.ordinal not in self.marked.get(call.name, ()):
                self._cleanups.add(call)
                marker = attachment_key((call.name, call.ordinal), Role.FAILED_CLEANUP, 0)
                # The codecs apply, because short arguments could be guessed from their fingerprint.
                writes.append(journal.record_result(marker, Role.FAILED_CLEANUP, call, CleanupCall))
        await asyncio.gather(*writes)

    def rewind(self, names: set[str]) -> None:
        """Offer the records of these names again, to the next try of a step."""
        for name in names:
            self._cleanups.rewind(name)
