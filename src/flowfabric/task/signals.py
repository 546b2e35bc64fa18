"""What a handler gets from signals, and the waitpoints where they arrive."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric.codec import Undecodable, decode_accepted, decode_value
from flowfabric.codec.json_form import write_json
from flowfabric.codec.schemas import payload_schema, stated_schema
from flowfabric.contracts.limits import TEXT_CHARS_MAX
from flowfabric.contracts.suspensions import (
    Choice,
    FreshWaitpoint,
    Prompt,
    UnreadableSignal,
    UsePendingWaitpoint,
)
from flowfabric.core.payload_schemas import payload_misfit
from flowfabric.util.arguments import names

if TYPE_CHECKING:
    from flowfabric.contracts.journal import JournalEntry

PLACES_OF_ONE_WAIT: Final = 1 << 18
"""A wait whose answer could not be read goes on at another place in the journal, which keeps what it has:
so far behind that no loop gets there, and more often than an execution takes signals."""


class SignalTimeout(TimeoutError):
    """The signal did not come in time."""


class ReceivedSignal(msgspec.Struct, frozen=True, kw_only=True):
    """A signal that a handler waited for."""

    name: str
    payload: Any
    source_type: str
    source_identity: str
    signal_id: str
    accepted_at: int


class PublishedWaitpoint(msgspec.Struct, frozen=True, kw_only=True):
    """A place where a signal may arrive before or after the handler waits for it."""

    waitpoint_id: str
    waitpoint_key: str
    token: str
    """Whoever holds it may signal this waitpoint. Treat it as a secret."""

    def __repr__(self) -> str:
        return f"<PublishedWaitpoint {self.waitpoint_key!r} {self.waitpoint_id}>"


def binding_for(
    waitpoint: PublishedWaitpoint | None, fresh_id: str, key: str, schema: str, prompt: Prompt | None
) -> tuple[FreshWaitpoint | UsePendingWaitpoint, str]:
    """How a wait binds its waitpoint, and the waitpoint's key."""
    if waitpoint is None:
        fresh = FreshWaitpoint(waitpoint_id=fresh_id, waitpoint_key=key, payload_schema=schema, prompt=prompt)
        return fresh, key
    published = UsePendingWaitpoint(waitpoint_id=waitpoint.waitpoint_id, payload_schema=schema, prompt=prompt)
    return published, waitpoint.waitpoint_key


def prompt_for(name: str, question: str, choices: Mapping[str, Any] | Iterable[str] | None) -> Prompt:
    """What the inbox shows of a wait. A choice without a payload sends its label."""
    payloads = choices if isinstance(choices, Mapping) else {one: one for one in names(choices, "choices")}
    offered = (Choice(label=label, payload=write_json(value).decode()) for label, value in payloads.items())
    return Prompt(signal_name=name, question=question, choices=tuple(offered))


def answer_schema(payload_type: Any, prompt: Prompt | None, schema: Mapping[str, Any] | None) -> str:
    """What answers are checked against: the schema if one is given, else the choices, else the type."""
    if schema is None and prompt is not None and prompt.choices:
        return msgspec.json.encode({"enum": [msgspec.Raw(one.payload) for one in prompt.choices]}).decode()
    return payload_schema(payload_type) if schema is None else stated_schema(schema)


def is_of_another_release(entry: JournalEntry, schema: str) -> bool:
    """Whether an answer had the type that was asked for, and another one is asked for now."""
    signal = entry.signals[-1]
    return entry.is_checked and (
        not schema or payload_misfit(schema, signal.payload, signal.payload_encoding) is not None
    )


def unreadable_signal(entry: JournalEntry, error: Undecodable) -> UnreadableSignal:
    """What the engine is told of an answer that could not be read."""
    reason = str(error).replace("\0", "").encode(errors="replace").decode()
    return UnreadableSignal(sequence=entry.signals[-1].sequence, reason=reason[:TEXT_CHARS_MAX])


def received(
    entry: JournalEntry, name: str, payload_type: Any, *, was_accepted: bool = False
) -> ReceivedSignal:
    """The signal that ended a wait. The validators of its type cannot refuse one that was accepted before.

    Raises:
        SignalTimeout: none came in time.
        Undecodable: its payload has another type.
    """
    if entry.timed_out or not entry.signals:
        raise SignalTimeout(f"no signal {name!r} came before the wait ended")
    signal = entry.signals[-1]
    payload, decode = signal.payload, decode_accepted if was_accepted else decode_value
    return ReceivedSignal(
        name=signal.signal_name,
        payload=None if payload is None else decode(payload, signal.payload_encoding, payload_type),
        source_type=signal.source_type,
        source_identity=signal.source_identity,
        signal_id=signal.signal_id,
        accepted_at=signal.accepted_at,
    )
