"""The matcher's part for retries: it describes the calls that follow a failure, and gives them their keys."""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.contracts.journal import ChangedCall, JournalEntry
from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.roles import JournalKey, Role, split
from flowfabric.reruns.calls import next_tick
from flowfabric.reruns.ordering.gate import Gate
from flowfabric.task.journal.checks import Ending, KeyRequest, Repetition
from flowfabric.task.journal.cleanup_warnings import PRECEDED_RETRY, warn_of_cleanup
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.failures import Failure
from flowfabric.task.journal.gate_log import GateLog
from flowfabric.task.journal.journal import Journal
from flowfabric.task.matching.call_sites import reacting_path, site_of
from flowfabric.task.matching.call_values import UNKNOWN, LargeValues, Opaque, differences, values_of_call
from flowfabric.task.matching.fingerprints import (
    digest_of,
    fingerprint_of_branches,
    function_digest,
    purpose_of,
)
from flowfabric.task.matching.leftovers.choices import Chooser, Match
from flowfabric.task.matching.leftovers.index import LeftoverIndex, LineIndex
from flowfabric.task.matching.leftovers.log import (
    Choice,
    FailedAttempt,
    FailedCall,
    Leftover,
    LeftoverLog,
    Rehearsed,
)
from flowfabric.task.matching.leftovers.marking import MadeCall, leftovers_among
from flowfabric.task.matching.sources import Sources
from flowfabric.task.stored_errors.placeholders import inspecting
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.task.matching.leftovers.rehearsal import Rehearsal

EVENTS_MAX: Final = 100
"""The number of changed calls that one line of a run publishes."""
ERROR_TEXTS_MAX: Final = 8
"""The number of recent failures whose texts do not count among a call's values."""


class Retries:
    """The leftovers of one handler run.

    Attributes:
        marked: the leftovers, by name and ordinal.
    """

    def __init__(
        self, journal: Journal, sources: Callable[[], Sources], entries: Iterable[JournalEntry]
    ) -> None:
        self._journal, self._sources, self._log = journal, sources, LeftoverLog(entries)
        self._index, self._chooser = LeftoverIndex(self._log), Chooser(journal, self._log)
        self.marked = self._log.marked
        self._rehearsal: Rehearsal | None = None
        self._uses: dict[str, int] = {}
        """How often the run has used each name, which differs from its count once leftovers are skipped."""
        self._made: dict[Gate | None, list[MadeCall]] = defaultdict(list)
        self._made_names: set[str] = set()
        self._large: dict[int, LargeValues] = defaultdict(dict)
        self._failed_kinds: set[int | str] = set()
        self._changed: dict[str, tuple[Leftover, list[LineIndex]]] = {}
        """For each name, the first call that runs although the name has a free leftover."""

    def use_rehearsal(self, rehearsal: Rehearsal) -> None:
        """Measure for a rehearsal if this run is one, or else take its result."""
        if self._journal.leased.lease.is_rehearsal:
            self._rehearsal, rehearsal.has_begun = rehearsal, True
            return
        self._log.append(*rehearsal.measurements.values(), Rehearsed(self._journal.release))
        self._store_before_next_call(self._journal.root_log)

    def choose_key(self, request: KeyRequest) -> tuple[JournalKey, int]:
        """Return a call's key and its name's new count."""
        journal, log, (name, count), branch = self._journal, self._log, request.key, request.branch
        use = name, self._uses.get(name, count)
        self._uses[name] = use[1] + 1
        while count in log.marked.get(name, ()):
            count += 1
        order = None if branch.gate is None else journal.logs.get(branch.gate)
        follows_failure = (
            request.error is not None or bool(order and order.failed_at) or name in self._made_names
        )
        call = self._describe(request, use, order) if follows_failure else None
        if (
            self._chooser.assumed
            and (_function_of(request.arguments) or split(name)[1]) in self._failed_kinds
        ):
            self._chooser.begin_item()

        key, earlier = (name, count), log.keys.get(use)
        lines = self._index.lines_for(name)
        if earlier is not None and (earlier in log.choices or self._rehearsal is not None):
            key = earlier
        elif lines and self._rehearsal is None and not self._has_own_record(key):
            described = call or self._describe(request, use, order)
            key = self._choose(request, replace(described, key=key), lines, has_failed=follows_failure)
        if key in log.choices and (leftover := log.leftover(key)) is not None:
            self._chooser.note_reuse(
                Match(leftover, log.choices[key].is_exact), lines, _repetition_of(request)
            )
        if key in log.failed:
            self._compare_with_failure(key, call or self._describe(request, use, order))

        if call is not None:
            self._made_names.add(name)
            may_begin_item = request.repetition is not Repetition.HARMLESS and not purpose_of(
                request.arguments
            )
            self._made[branch.gate].append(
                MadeCall(replace(call, key=key), branch, request.error, next_tick(), may_begin_item)
            )
        if self._rehearsal is not None and earlier is not None and journal.leased.lease.is_open:
            self._rehearsal.measure(call or self._describe(request, use, order))
            if self._rehearsal.is_complete:
                journal.leased.lease.end_rehearsal()
        return key, count + (key == (name, count))

    def _has_own_record(self, key: JournalKey) -> bool:
        """Return whether the call at a position has begun in an earlier run, and is no leftover."""
        recorded, log = self._journal.recorded, self._log
        is_before_leftovers = key[1] < log.last_ordinals.get(key[0], 0)
        has_failed = key in log.failed or attachment_key(key, Role.FAILURE, 0) in recorded
        return is_before_leftovers or has_failed or key in recorded

    def _choose(
        self, request: KeyRequest, call: Leftover, lines: list[LineIndex], *, has_failed: bool
    ) -> JournalKey:
        """Return the key of the leftover that a call reuses, or else its own key, and store that choice."""
        journal, log, repetition = self._journal, self._log, _repetition_of(request)
        needs_exact = request.repetition is not Repetition.HARMFUL
        match = self._chooser.choose(call, lines, repetition, needs_exact=needs_exact)
        if journal.repeats_failures and has_failed and not (match and match.is_exact):
            # A rollback repeats the failed attempt's calls, whatever their values are now.
            leftover = log.leftover(log.keys.get(call.use))
            match = match if leftover is None else Match(leftover, is_exact=False)
        if match is None:
            key, has_changed = call.key, self._chooser.may_repeat(call, lines)
            if has_changed and repetition is Repetition.HARMFUL and not journal.repeats_failures:
                self._changed.setdefault(call.use[0], (call, lines))
        else:
            key = match.leftover.key
            has_changed = call.values[0] != match.leftover.values[0] or UNKNOWN in call.values[0]
            is_own = request.branch.framework is None and not request.branch.is_in_step
            if is_own and match.leftover.error and not call.error and repetition is Repetition.HARMFUL:
                warn_of_cleanup(PRECEDED_RETRY, journal.handler, split(key[0])[1])
        is_reported = (
            has_changed and repetition is not Repetition.HARMLESS and log.reports[call.site] < EVENTS_MAX
        )
        choice = Choice(call.use, key, match is None or match.is_exact, call.site if is_reported else None)
        if journal.repeats_failures:
            log.apply(choice)
        elif match is not None or is_reported:
            event = ChangedCall(name=key[0], ordinal=key[1], is_reused=match is not None)
            log.append(choice, event=event if is_reported else None)
            self._store_before_next_call(journal.log_of(request.branch))
        return key

    def warn_of_repeated_items(self) -> None:
        """Warn of changed calls if the run ends without having reused a further item's result."""
        journal = self._journal
        for name, (call, lines) in self._changed.items():
            items = (one for own in lines for one in own.all.members if one.is_item and one.kind == call.kind)
            if any(one.key in journal.recorded and one.key not in self._log.choices for one in items):
                warn(
                    logging.getLogger("flowfabric.worker"),
                    Code.ITEM_REPEATED,
                    f"the retry of {journal.claim.execution_id} has run {journal.shown((name, 0))} with "
                    "other values than the failed attempt, so an item may have run twice",
                    Rule.RETRIES.advice(
                        "Give the step retries of its own, or pass no values that depend on earlier items"
                    ),
                    place=str(call.site),
                )

    def _compare_with_failure(self, key: JournalKey, call: Leftover) -> None:
        """Measure a failed call against its repetition, for the further items of its loop.

        Unlike the rehearsal, this happens in every re-run and try, and it sees a change of ``task.attempt``.
        """
        failed, lines = self._log.failed[key]
        self._failed_kinds.add(call.kind)
        self._chooser.failed_digests.update(call.values[0].values())
        for line in lines if failed.values else ():
            line.varying |= differences(failed.values, call.values[0])

    def _store_before_next_call(self, order: GateLog) -> None:
        if self._store not in order.cleanups:
            order.cleanups.append(self._store)

    async def _store(self) -> None:
        await self._log.store(self._journal)

    def _describe(self, request: KeyRequest, use: JournalKey, order: GateLog | None) -> Leftover:
        branch, arguments, failures = request.branch, request.arguments, order.failures if order else []
        if request.fingerprint is fingerprint_of_branches:
            arguments = Opaque(fingerprint_of_branches(use[0], arguments))
        function, (site, code) = _function_of(arguments), site_of(branch)
        texts = {one.text: f"\0{_label(one)}" for one in failures[-ERROR_TEXTS_MAX:] if one.text}
        return Leftover(
            key=request.key,
            use=use,
            function=function,
            values=values_of_call(function, arguments, self._sources, self._large[site], texts),
            site=site,
            code=code,
            path=reacting_path(branch, order),
            error="" if request.error is None else type(request.error).__name__,
            cause=digest_of("cause", failures and [len(failures), _label(failures[-1])]),
            progress=order.returned if order else 0,
            is_ordered=branch.is_calling,
        )

    def note_failure(self, failure: Failure, arguments: Any) -> None:
        """Describe a failed call."""
        failure.function, failure.site = _function_of(arguments), site_of(failure.branch)[0]
        if arguments is not None:
            large = self._large[failure.site]
            [failure.values] = values_of_call(failure.function, arguments, self._sources, large, {})
        with inspecting(), suppress(Exception):
            failure.text = str(failure.error)

    async def end_attempt(self, ending: Ending) -> None:
        """Store the leftovers of a failed attempt or try, and all that its rehearsal needs."""
        journal, log, claim = self._journal, self._log, self._journal.claim
        has_timed_out = journal.leased.lease.is_interrupted
        if leftovers := leftovers_among(self._made.pop(ending.gate, ()), ending):
            order = None
            if not ending.path:
                if not has_timed_out:
                    await journal.root_log.store_failures(ending.retried)
                order = journal.root_log.next_key
            failed = [
                FailedCall(
                    one.journal_key,
                    one.function or split(one.journal_key[0])[1],
                    one.values,
                    [one.marker, *one.inner_markers],
                )
                for one in ending.retried
            ]
            attempt = FailedAttempt(
                size=len(leftovers) + len(failed),
                release=journal.release,
                attempt_index=claim.attempt_index,
                replay_count=claim.replay_count,
                retry_count=claim.retry_count,
                input_revision=claim.input_revision,
                order=order,
                has_timed_out=has_timed_out,
            )
            log.append(*leftovers, *failed, attempt)
            self._index.add(leftovers)
            self._chooser.forget(leftovers)
        await self._store()

    def rewind(self, names: set[str]) -> None:
        """Forget the uses of these names, because a step's next try makes them again."""
        self._made_names -= names
        for name in names:
            self._uses.pop(name, None)


def _function_of(arguments: Any) -> int:
    with suppress(Exception):  # A proxy may refuse to give its name.
        return function_digest(arguments) if type(arguments) is partial else 0
    return 0


def _repetition_of(request: KeyRequest) -> Repetition:
    """Return a call's ``Repetition``. A step that continues a recorded result is unique, and so harmless."""
    purpose = purpose_of(request.arguments)
    return Repetition.HARMLESS if purpose is not None and purpose.follows is not None else request.repetition


def _label(failure: Failure) -> int:
    return digest_of("failure", [failure.journal_key, type(failure.error).__name__])
