"""The signals that a handler receives, and the waitpoints at which they arrive."""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from flowfabric.codec import Undecodable, decode_accepted, decode_value
from flowfabric.codec.json_form import write_json
from flowfabric.codec.schemas import payload_constraints, payload_schema, stated_schema
from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.limits import TEXT_CHARS_MAX
from flowfabric.contracts.suspensions import (
    Choice,
    FreshWaitpoint,
    Prompt,
    UnreadableSignal,
    UsePendingWaitpoint,
)
from flowfabric.core.payloads.payload_schemas import payload_misfit, stated_misfit
from flowfabric.util.answer_tokens import note_key_ids
from flowfabric.util.arguments import names
from flowfabric.util.redaction import mask


class SignalTimeout(TimeoutError):
    """The awaited signal or approval did not arrive in time."""


class ReceivedSignal[Payload = Any](msgspec.Struct, frozen=True, kw_only=True):
    """A signal returned by ``Task.wait_for_signal``."""

    name: str
    payload: Payload
    source_type: str
    source_identity: str
    signal_id: str
    accepted_at: int


class PublishedWaitpoint(msgspec.Struct, frozen=True, kw_only=True):
    """A waitpoint that accepts a signal before or after the handler starts waiting for it."""

    waitpoint_id: str
    waitpoint_key: str
    token: str
    """The token that authorises signals to this waitpoint. Treat it as a secret."""

    def __post_init__(self) -> None:
        note_key_ids(self.token.rpartition(":")[0])

    def __repr__(self) -> str:
        return f"<PublishedWaitpoint {self.waitpoint_key!r} {self.waitpoint_id}>"


def binding_for(
    waitpoint: PublishedWaitpoint | None, fresh_id: str, key: str, schema: str, prompt: Prompt | None
) -> tuple[FreshWaitpoint | UsePendingWaitpoint, str]:
    """Return the waitpoint to use for a wait, and that waitpoint's key.

    The result refers to the published ``waitpoint`` if one is given, and to a new waitpoint otherwise.
    """
    if waitpoint is None:
        fresh = FreshWaitpoint(waitpoint_id=fresh_id, waitpoint_key=key, payload_schema=schema, prompt=prompt)
        return fresh, key
    published = UsePendingWaitpoint(waitpoint_id=waitpoint.waitpoint_id, payload_schema=schema, prompt=prompt)
    return published, waitpoint.waitpoint_key


def prompt_for(name: str, question: str, choices: Mapping[str, Any] | Iterable[str] | None) -> Prompt:
    """Build the prompt that the inbox shows for a wait.

    If a choice has no payload, its label is used as the payload.
    """
    payloads = choices if isinstance(choices, Mapping) else {text: text for text in names(choices, "choices")}
    offered = (Choice(label=label, payload=write_json(value).decode()) for label, value in payloads.items())
    return Prompt(signal_name=name, question=question, choices=tuple(offered))


def answer_schema(payload_type: Any, prompt: Prompt | None, schema: Mapping[str, Any] | None) -> str:
    """Return the JSON Schema that answers must match.

    An explicit ``schema`` takes precedence, followed by the prompt's choices and then by ``payload_type``.
    """
    if schema is None and prompt is not None and prompt.choices:
        return msgspec.json.encode(
            {"enum": [msgspec.Raw(choice.payload) for choice in prompt.choices]}
        ).decode()
    return payload_schema(payload_type) if schema is None else stated_schema(schema)


def has_type_changed(entry: JournalEntry, schema: str) -> bool:
    """Return whether an answer was valid when it arrived, but the code now requires a different type."""
    signal = entry.signals[-1]
    return entry.is_checked and (
        not schema or payload_misfit(schema, signal.payload, signal.payload_encoding) is not None
    )


def require_fit(entry: JournalEntry, schema: str) -> None:
    """Raise ``Undecodable`` if an answer that the engine could not check does not match the schema."""
    for signal in () if entry.is_checked or entry.timed_out or not schema else entry.signals[-1:]:
        if (problem := payload_misfit(schema, signal.payload, signal.payload_encoding)) is not None:
            raise Undecodable(problem)


def require_stated_fit(entry: JournalEntry, schema: str, payload_type: Any) -> None:
    """Raise ``Undecodable`` if an answer violates a wait's stated schema or its type's constraints.

    Decoding checks neither. The engine may have checked only a part of the answer, or none, or against the
    schema of other code.
    """
    for signal in () if entry.timed_out else entry.signals[-1:]:
        payload, encoding = signal.payload, signal.payload_encoding
        if schema and (problem := stated_misfit(schema, payload, encoding)) is not None:
            raise Undecodable(problem)
        if payload is not None and (constraints := payload_constraints(payload_type)) is not None:
            try:
                value = decode_value(payload, encoding, payload_type)
            except Undecodable:
                return  # The caller decodes it too, and knows whether the type has changed.
            constraints.apply(value)


def unreadable_signal(entry: JournalEntry, error: Undecodable) -> UnreadableSignal:
    """Build the record that reports to the engine why a signal's payload could not be decoded."""
    reason = mask(str(error), end=TEXT_CHARS_MAX).replace("\0", "").encode(errors="replace").decode()
    return UnreadableSignal(sequence=entry.signals[-1].sequence, reason=reason[:TEXT_CHARS_MAX])


def received(
    entry: JournalEntry, name: str, payload_type: Any, *, was_accepted: bool = False
) -> ReceivedSignal:
    """Return the signal that ended a wait.

    If ``was_accepted`` is true, an earlier run has accepted the signal, so the payload type's validators
    cannot reject it.

    Raises:
        SignalTimeout: no signal arrived in time.
        Undecodable: the payload has the wrong type.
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
