"""A recording as its latest attempt saw it, before the attempt's end prepared a retry or a rollback."""

from functools import cached_property
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.contracts.base import Command
from flowfabric.contracts.children import ChildGroupView, ReadChildGroupArgs
from flowfabric.contracts.flows import FixParentResultsArgs
from flowfabric.contracts.journal import JournalEntry, JournalPage
from flowfabric.contracts.locks import ReadLockArgs
from flowfabric.contracts.reads import ServerTime, ServerTimeArgs
from flowfabric.contracts.runs import RunView
from flowfabric.contracts.signals import ObserveSignalsArgs
from flowfabric.contracts.states import PublicState
from flowfabric.core.journal.order import decode_splice, encode_splice
from flowfabric.core.journal.roles import ADDABLE, RUN_FACTS, SUFFIXES, Role, owner_of, role_of, unescape
from flowfabric.core.payloads.coded_payloads import MARKER, coded_header
from flowfabric.core.state import PUBLIC_OF_OUTCOME
from flowfabric.engine.codecs import Codecs, payloads_in
from flowfabric.engine.notifications.notifier import Notifier
from flowfabric.engine.outages import FaultLog
from flowfabric.task.journal.endings import LastEvents, ending_key
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.step_values import step_bytes, step_value
from flowfabric.task.matching.leftovers.log import LeftoverLog
from flowfabric.task.stored_errors.exceptions import StepFailure
lazy from flowfabric.worker.debugging.recordings import Recording

_RETRY_MARKERS: Final = (Role.RETRY, Role.RESTART, Role.FAILED_CLEANUP)
_BOOKKEEPING: Final = (
    ADDABLE
    | RUN_FACTS
    | {
        Role.WINNERS,
        Role.LOSERS_CANCELLED,
        Role.PROCESS,
        Role.USAGE_CHARGED,
        Role.RESERVATION_STATE,
        Role.UNDO,
    }
)
_WAITS: Final = frozenset(
    {
        *(Role.SLEEP, Role.WAIT, Role.DEADLINE, Role.RESTART, Role.QUESTION, Role.ARGUMENTS),
        *(Role.WAITPOINT, Role.WAITPOINT_CLOSURE, Role.WAITPOINT_IDS),
        *(Role.SUBMISSION, Role.RUN_CALL, Role.PART, Role.POLLING),
    }
)
"""The roles of waits and of calls to other runs, with their attachments."""


class NotRecorded(Exception):
    """The handler needs a value that the recording lacks."""


class LatestAttempt:
    """The latest attempt of a decoded recording. It answers a dry run's reads in place of an engine.

    Attributes:
        has_returned: whether the handler has returned, even if an ``on_end`` function has failed since.
        has_raised: whether the attempt has ended with the handler's exception.
        was_stopped: whether it has ended in any other way, such as a cancellation or a time limit.
        reason: the stored reason of such an ending.
        claim: a claim that continues the attempt. Its clock stands at the attempt's end.
    """

    def __init__(self, recording: Recording, codecs: Codecs | None) -> None:
        self.recording, self.codecs = recording, codecs
        self.notifier, self.fault_log = Notifier(), FaultLog()
        run, claim = recording.run, recording.claim
        own = [one for one in recording.attempts if one.generation == run.generation]
        last, rollback = own[-1] if own else None, run.rollback
        state = run.public_state if rollback is None else PUBLIC_OF_OUTCOME[rollback.outcome]
        source = last if last and last.failure_traceback else run if run.completed_at or rollback else None
        self.has_returned = state is PublicState.COMPLETED
        self.failed_step = source.failure_step if source else ""
        self.traceback = source.failure_traceback if source else ""
        self.reason = (source or last or run).failure_reason or run.cancellation_reason
        self._ended_at = rollback.requested_at if rollback else (last and last.ended_at) or run.completed_at
        self.has_raised = bool(self.traceback) and not self.has_returned
        self.was_stopped = self._ended_at is not None and not (self.has_returned or self.has_raised)
        self._began_after = max(
            (one.ended_at or 0 for one in recording.attempts if one is not last), default=0
        )
        self._now_ms = self._ended_at or claim.lease_expires_at - claim.lease_ttl_ms
        self._groups = {(one.parent_id, one.group): one for one in recording.groups}
        key = last and ending_key(claim.execution_id, last.attempt_index)
        endings = (one for one in recording.journal.entries if (one.name, one.ordinal) == key)
        self._ending = next(endings, None) if self.has_returned or self.has_raised else None
        awaits_retry = self.has_raised and state is not PublicState.FAILED
        self.claim = replace(
            claim,
            rollback=None,
            rollback_cause=None,
            retry_count=max(0, claim.retry_count - awaits_retry),
            lease_expires_at=self._now_ms + claim.lease_ttl_ms,
        )

    def is_decoded(self) -> bool:
        """Return whether the codecs could decode all values."""
        has_coded_entry = any(MARKER in (one.value or b"")[:32] for one in self.recording.journal.entries)
        return not (has_coded_entry or any(coded_header(*one) for one in payloads_in(self.recording)))

    def has_written(self, entry: JournalEntry) -> bool:
        """Return whether an entry is from this attempt, as far as its time tells."""
        return entry.recorded_at > self._began_after or entry.recorded_at == self._ended_at

    def has_steps(self, *, counts_waits: bool = True) -> bool:
        """Return whether the run has recorded, or failed in, a call that does more than keep the books."""
        names, bookkeeping = {self.failed_step}, {""}
        ignored = _BOOKKEEPING if counts_waits else _BOOKKEEPING | _WAITS
        for entry in self.journal.entries:
            role, name = role_of(entry), entry.name
            if role not in SUFFIXES and role not in ignored:
                return True
            while role in SUFFIXES and (owner := owner_of(name)):
                name = owner[0]
            if role is not Role.PROCESS and role not in _RETRY_MARKERS:
                (bookkeeping if role in ignored else names).add(unescape(name))
        return bool(names - bookkeeping)

    def has_reacted_to_failure(self) -> bool:
        """Return whether any attempt has made calls after a failure that a retry does not see again."""
        return any(role_of(one) in _RETRY_MARKERS for one in self.recording.journal.entries)

    @cached_property
    def _last_events(self) -> LastEvents:
        return LastEvents() if self._ending is None else step_value(self._ending, LastEvents)

    @cached_property
    def journal(self) -> JournalPage:
        """The journal as it would be if the attempt had gone on to another call."""
        page, events = self._journal_before_retry(), self._last_events
        if self._ending is None:
            return page
        values = [(key, Role.FAILURE, step_bytes(key[0], one, StepFailure)) for key, one in events.failures]
        if events.order is not None:
            values.append((events.order[0], Role.ORDER, encode_splice(events.order[1])))
        entries = {(one.name, one.ordinal): one for one in page.entries}
        for key, role, value in values:
            entries.setdefault(
                key, replace(self._ending, name=key[0], ordinal=key[1], role=role, value=value)
            )
        return replace(page, entries=tuple(entries.values()))

    def _journal_before_retry(self) -> JournalPage:
        """Return the journal without the entries that prepare the next retry.

        The marker of the step that has failed the attempt stays, so that a dry run stops before that step.
        """
        page, leftovers = self.recording.journal, LeftoverLog()
        if not (self.has_raised or self.was_stopped):
            return page
        page = replace(page, entries=tuple(one for one in page.entries if not self._is_from_rollback(one)))
        ends, keys = set(), {(one.name, one.ordinal) for one in page.entries}
        for entry in sorted(
            (one for one in page.entries if one.role == Role.LEFTOVERS), key=lambda one: one.ordinal
        ):
            leftovers.read(entry)
            if leftovers.unrehearsed and leftovers.unrehearsed[0].attempt_index == self.claim.attempt_index:
                ends.add(entry.ordinal)
        last_edits = {
            one.name: one.ordinal
            for one in sorted(page.entries, key=lambda one: one.ordinal)
            if role_of(one) is Role.ORDER and decode_splice(one.value or b"").writer
        }

        def is_for_retry(entry: JournalEntry) -> bool:
            role, owner = role_of(entry), owner_of(entry.name)
            if role is Role.LEFTOVERS:
                return entry.ordinal in ends
            if role is Role.ORDER:
                return self.has_written(entry) and entry.ordinal > last_edits.get(entry.name, -1)
            if role is Role.RETRY and owner and self.has_failed_in(*owner):
                return attachment_key(owner, Role.DEADLINE, entry.ordinal) in keys  # That is a wait.
            return role in _RETRY_MARKERS and self.has_written(entry)

        return replace(page, entries=tuple(one for one in page.entries if not is_for_retry(one)))

    def _is_from_rollback(self, entry: JournalEntry) -> bool:
        """Return whether a call was made after the attempt's end, as those of its clean-up blocks are."""
        rollback = self.recording.run.rollback
        if rollback is None or not self.was_stopped or entry.compensation is not None:
            return False
        if entry.sequence is None or not rollback.lease_epoch:
            return entry.recorded_at > rollback.requested_at
        # An entry that has ended a wait between two leases has the next epoch, and the number 0.
        return entry.sequence > (rollback.lease_epoch + 1, 0)

    def has_failed_in(self, name: str, ordinal: int) -> bool:
        """Return whether the attempt's exception may have come from this call, or from one inside it."""
        if (failed := self._last_events.failed_call) and failed[0] == name:
            return failed[1] == ordinal
        name = unescape(name)
        insides = f"{name}[{ordinal}] > ", f"{name}[{ordinal}]/"  # of a step, and of a group such as a map
        return self.has_raised and (self.failed_step == name or self.failed_step.startswith(insides))

    async def now(self) -> int:
        """Return the time at which the attempt ended, or else the time of the recording."""
        return self._now_ms

    async def execute(self, command: Command[Any], **_options: Any) -> Any:
        """Answer a read, or raise ``NotRecorded``."""
        recording = self.recording
        match command:
            case ServerTimeArgs():
                return ServerTime(now_ms=self._now_ms)
            case ObserveSignalsArgs():
                return recording.signals
            case ReadChildGroupArgs():
                return self._child_group(command)
            case FixParentResultsArgs():
                if recording.inputs is None:
                    raise NotRecorded("its inputs are gone, because their flow has been deleted")
                return recording.inputs
            case ReadLockArgs(lock=lock) if lock == self.claim.lock:
                if recording.lock is None:
                    raise NotRecorded(
                        f"the state that it read is gone: the lock {lock!r} has another state by now, "
                        "and the journal has no copy"
                    )
                return recording.lock
        raise NotRecorded(
            f"it reads data of the store that is not part of the run ({type(command).__name__})"
        )

    def _child_group(self, command: ReadChildGroupArgs) -> ChildGroupView:
        gone = "the results of its children are gone, because they have been deleted"
        if (group := self._groups.get((command.execution_id, command.group))) is None:
            raise NotRecorded(gone)
        if not command.with_results:
            return group.status if self._ended_at is None else ChildGroupView()
        if not command.with_open:
            deciding = group.children if group.failure is None else [group.failure]
            if not group.is_decided or any(map(self._has_outlived, deciding)):
                return ChildGroupView()
            if group.failure is not None:
                return ChildGroupView(failure=group.failure)
        if command.offset >= len(group.children):
            raise NotRecorded(gone)
        return ChildGroupView(ended=group.children[command.offset :])

    def _has_outlived(self, child: RunView) -> bool:
        """Return whether the attempt has not seen a child's end, such as one that its own end has caused."""
        if self._ended_at is None or child.completed_at is None or self.has_returned:
            return False
        if child.completed_at == self._ended_at:
            return bool(child.cancellation_reason) and child.execution_id not in self.traceback
        return child.completed_at > self._ended_at
