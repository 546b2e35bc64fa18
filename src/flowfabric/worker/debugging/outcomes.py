"""The recorded outcomes of calls and compensations, as text for people."""

from typing import Any, Final, NamedTuple

from flowfabric.codec import Undecodable
from flowfabric.codec.untyped import plain_values
from flowfabric.contracts.children import ChildGroupEntry
from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.runs import RunView
from flowfabric.contracts.states import state_word
from flowfabric.core.instants import moment_of
from flowfabric.core.journal.roles import (
    WAIT_ORDINAL_STRIDE,
    JournalKey,
    Role,
    key_of_label,
    role_of,
    unescape,
)
from flowfabric.core.payloads.coded_payloads import coded_header, describe
from flowfabric.core.payloads.payload_marks import without_marks
from flowfabric.reruns.calls import Call
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.step_values import step_value
from flowfabric.task.state import state_copy
from flowfabric.task.stored_errors.exceptions import summary
lazy from flowfabric.worker.debugging.recordings import Recording

_LAST_DATE_MS: Final = 253_402_300_799_000


class CallOutcome(NamedTuple):
    """A call's name, and a description of how it ended."""

    name: str
    outcome: str


class Outcomes:
    """The descriptions of a decoded recording's calls."""

    def __init__(self, recording: Recording) -> None:
        self._recording = recording
        self._entries = {(one.name, one.ordinal): one for one in recording.journal.entries}
        self._groups = {(one.parent_id, one.group): one for one in recording.groups}

    def name_of(self, key: JournalKey) -> str:
        """Return a call's name with its branch and, from the second use on, its number."""
        entry = self._entries.get(key)
        name = unescape(entry.full_name if entry and entry.full_name else key[0])
        return f"{name} #{key[1] + 1}" if key[1] else name

    def of_call(self, call: Call) -> CallOutcome:
        """Describe a journalled call that has ended."""
        key = key_of(call)
        if call.error is not None:
            outcome = "was cancelled" if call.is_cancelled else f"raised {summary(call.error)}"
        else:
            outcome = self._recorded(key) or "returned"
        return CallOutcome(self.name_of(key), outcome + self._failed_tries(key))

    def of_open_call(self, call: Call) -> CallOutcome:
        """Describe the journal entry and the failed tries of an open call."""
        key = key_of(call)
        return CallOutcome(self.name_of(key), (self._recorded(key) + self._failed_tries(key)).strip())

    def _recorded(self, key: JournalKey) -> str:
        """Describe a call's entry, or return an empty string if it has none."""
        while (key[0], key[1] + WAIT_ORDINAL_STRIDE) in self._entries:
            key = key[0], key[1] + WAIT_ORDINAL_STRIDE
        if (entry := self._entries.get(key)) is None:
            return ""
        match role_of(entry):
            case Role.SLEEP:
                until = moment_of(min(entry.wake_at or 0, _LAST_DATE_MS) / 1_000)
                return f"sleeps until {until:%Y-%m-%d %H:%M:%S} UTC"
            case Role.WAIT:
                payloads = (payload_text(one.payload, one.payload_encoding) for one in entry.signals)
                return "timed out" if entry.timed_out else f"received {', '.join(payloads)}"
            case Role.CHILDREN:
                return self._children(entry)
            case Role.STEP | Role.WINNERS:
                return f"returned {_value_text(entry)}"
            case _:  # These have the engine's own values, such as a waitpoint's token.
                return "recorded"

    def compensations(self) -> list[CallOutcome]:
        """Describe the compensations that have run or are due, the last registered first."""
        rollback, described = self._recording.run.rollback, []
        for key, entry in reversed(self._entries.items()):
            undo = attachment_key(key, Role.UNDO, rollback.earlier_ends if rollback else 0)
            if role_of(entry) is Role.COMPENSATION and (rollback or entry.is_on_end or undo in self._entries):
                outcome = "done" if undo in self._entries else "not done"
                described.append(CallOutcome(self.name_of(key), outcome + self._failed_tries(undo)))
        return described

    def lock_state(self) -> str | None:
        """Describe the state that the run has found in its lock, or return None if it has no lock."""
        claim, lock = self._recording.claim, self._recording.lock
        if not claim.lock:
            return None
        if (copy := state_copy(self._entries.values(), claim.lock)) is not None:
            entry, encoding = copy
            coded = describe(entry.value)
            return f"<not decoded: {coded}>" if coded else payload_text(entry.value, encoding)
        if not claim.state_revision:
            return "null"
        return "<no longer stored>" if lock is None else payload_text(lock.state, lock.state_encoding)

    def _failed_tries(self, key: JournalKey) -> str:
        error, ordinal = "", 0
        while (entry := self._entries.get(attachment_key(key, Role.TRY, ordinal))) and entry.failed_try:
            error, ordinal = entry.failed_try.error, ordinal + 1
        return error and f" (last failed try: {error})"

    def _children(self, entry: JournalEntry) -> str:
        group = ChildGroupEntry.read(entry.value)
        recorded = self._groups.get((group.parent_id, group.group)) if group else None
        return ", ".join(map(_child_text, recorded.children)) if recorded else "submitted"


def key_of(call: Call) -> JournalKey:
    """Return a call's journal key, or the kind of a call without one."""
    return key_of_label(call.key) or (call.key, 0)


def payload_text(data: bytes | None, encoding: str | None) -> str:
    """Return a stored input, result or signal as text."""
    if coded_header(data, encoding) is not None:
        return f"<not decoded: {describe(data)}>"
    return "null" if data is None else without_marks(data, encoding).decode(errors="backslashreplace")


def _child_text(child: RunView) -> str:
    ending = state_word(child.public_state)
    if child.result is not None:
        ending = f"returned {payload_text(child.result, child.result_encoding)}"
    return f"{ending} ({child.execution_id})"


def _value_text(entry: JournalEntry) -> str:
    try:
        with plain_values():
            return repr(step_value(entry, Any))
    except Undecodable:
        return f"{len(entry.value or b''):,} bytes"
