"""A handler's access to the state of its execution's lock.

The execution holds the lock from its first claim to its end, so the stored state is the same in every run. A
new state stays in memory, where each re-run sets it again, and is stored by the commit that completes the
execution.

A rollback may continue after other executions have changed the state. A run that has read the state therefore
copies it into the journal before it registers a compensation.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from flowfabric.codec import (
    JSON,
    Undecodable,
    Unencodable,
    as_recorded,
    decode_accepted,
    encode_message,
    encode_value,
    require_size,
)
from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.limits import RESULT_BYTES_MAX
from flowfabric.contracts.locks import ReadLockArgs
from flowfabric.core.filters import digest
from flowfabric.core.journal.contract import type_misfit
from flowfabric.core.journal.roles import STATE_COPY_SUFFIX, Role, call_digest, role_of
from flowfabric.core.payloads.coded_payloads import CODED
from flowfabric.errors import InvalidInput
lazy from flowfabric.task.journal.journal import Journal

_ABSENT: Final = "absent"


def state_copy(entries: Iterable[JournalEntry], lock: str) -> tuple[JournalEntry, str] | None:
    """Return a journal's copy of the state with its encoding, if there is one."""
    if not (copies := [entry for entry in entries if role_of(entry) is Role.STATE_COPY]):
        return None
    # After a corrected input, the steps may have run with the state of another lock.
    prefix = _copy_prefix(lock)
    entry = next((one for one in copies if one.name.startswith(prefix)), copies[-1])
    return entry, entry.name[len(prefix) : -len(STATE_COPY_SUFFIX)]


def _copy_prefix(lock: str) -> str:
    """Return the start of the name of the state's copy in the journal. The state's encoding follows it."""
    return f"task.state {digest(lock)} "


class RunState:
    """The state as one run of a handler sees it.

    Attributes:
        new: the encoded state that the handler has set, or None if it has set none.
        set_after: see ``CompleteExecutionArgs.state_set_after``.
    """

    new: tuple[bytes | None, str | None] | None = None
    set_after = 0

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._stored: tuple[bytes | None, str | None] | None = None
        self._type: Any = Any
        """The type with which the state was last read, which also lets a new state keep its classes."""

    def _lock(self, method: str) -> str:
        if (lock := self._journal.claim.lock) is None:
            raise InvalidInput(
                f"task.{method} needs a lock, which protects the state. Give the handler or the submission "
                "lock=, or use task.note for values that belong to one run.",
                field="lock",
            )
        if (places := self._journal.claim.places) > 1:
            raise InvalidInput(
                f"task.{method} needs the lock to itself, but the run was submitted with places={places}. "
                "Submit it with one place, or keep the state under another handler's lock.",
                field="places",
            )
        return lock

    async def read(self, state_type: Any) -> Any:
        """Implement ``Task.state``."""
        lock, leased = self._lock("state"), self._journal.leased
        async with self._journal.minor_call("state"):
            if self._stored is None and self.new is None:
                self._stored = await self._load(lock)
                self._journal.has_read_state = True
        # The value is chosen after the call's place in the event order, which a re-run repeats.
        data, encoding = self.new or self._stored or (None, None)
        self._type = state_type
        try:
            value = None if data is None else decode_accepted(data, encoding, state_type)
        except Undecodable as error:
            leased.hold_back(type_misfit(f"the state of the lock {lock!r} does not fit its type: {error}"))
        self._journal.checks.note_received(value, state_type)
        return (
            as_recorded(value, data, state_type, only_computed=True) if data and encoding == JSON else value
        )

    async def _load(self, lock: str) -> tuple[bytes | None, str | None]:
        leased, revision = self._journal.leased, self._journal.claim.state_revision
        is_rollback = self._journal.claim.rollback is not None
        entries = self._journal.recorded.values() if is_rollback or leased.lease.observer else ()
        if (copy := state_copy(entries, lock)) is not None:
            entry, encoding = copy
            leased.require_decoded(entry.value, f"{encoding}+{CODED}")
            return (None, None) if encoding == _ABSENT else (entry.value, encoding or None)
        if not revision:
            return None, None
        info = await leased.execute(ReadLockArgs(namespace=leased.namespace, lock=lock))
        if info.state_revision != revision and not is_rollback:
            # The execution has ended elsewhere and the lock has moved on, so this renewal is refused.
            await leased.execute(leased.lease.renewal())
            leased.hold_back(f"the state of the lock {lock!r} has changed while the run held the lock")
        return info.state, info.state_encoding

    async def copy_to_journal(self) -> None:
        """Record the state that the run has read, unless it is recorded already or was not read."""
        if self._stored is None:
            return
        journal, (data, encoding) = self._journal, self._stored
        name = (
            _copy_prefix(self._lock("state"))
            + (_ABSENT if data is None else encoding or "")
            + STATE_COPY_SUFFIX
        )
        if (name, 0) not in journal.recorded:
            stored = b"null" if data is None else (await journal.leased.encode(data, encoding))[0]
            journal.keep(
                await journal.record_bytes((name, 0), Role.STATE_COPY, stored, is_finished_work=True)
            )

    async def write(self, value: Any) -> None:
        """Implement ``Task.set_state``."""
        self._lock("set_state")
        if self._journal.branch().is_in_step:
            raise InvalidInput(
                "task.set_state was called inside a step, which a re-run skips. Return the value from the "
                "step, and set the state after it.",
                field="set_state",
            )
        encoded = (None, None) if value is None else self._encode(value)
        async with self._journal.minor_call("set_state"):
            self._journal.require_unstopped(self._journal.branch())
        if self.new is None and self._journal.ordinals:
            self.set_after = call_digest((next(reversed(self._journal.ordinals)), 0))
        self.new = encoded

    def _encode(self, value: Any) -> tuple[bytes, str]:
        encoded = None
        if self._type is not Any:
            # The handler may be converting the state to another type.
            with suppress(Undecodable, Unencodable):
                encoded = encode_value(value, self._type)
        encoded = encoded or encode_message(value)
        if not self._journal.leased.has_codecs:
            require_size(encoded[0], RESULT_BYTES_MAX, "the state")
        return encoded
