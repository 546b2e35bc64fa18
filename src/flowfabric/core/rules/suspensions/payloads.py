"""Payloads of the wrong type: refused where they are sent, and put aside where that came too late.

A wrong answer never ends the work: whoever has sent it may correct it, and the wait goes on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric import errors
from flowfabric.core.events import Family
from flowfabric.core.payload_schemas import payload_misfit
from flowfabric.core.records import Dedup, Signal
from flowfabric.core.rules.shared.mailbox import mailbox_identity
from flowfabric.core.rules.shared.transitions import publish

if TYPE_CHECKING:
    from flowfabric.core.records import BufferedSignal, Execution, Waitpoint
    from flowfabric.core.work import Work


def require_fitting(waitpoint: Waitpoint, name: str, payload: bytes | None, encoding: str | None) -> None:
    """Refuse a payload that is not of the type that the waitpoint asks for.

    Raises:
        InvalidInput: the rule says where it is wrong, such as ``$.cents: expected int, got str``.
    """
    misfit = _misfit(waitpoint, name, payload, encoding)
    if misfit is not None:
        raise errors.InvalidInput(field="payload", rule=misfit)


def _misfit(waitpoint: Waitpoint, name: str, payload: bytes | None, encoding: str | None) -> str | None:
    names = waitpoint.required_signal_names
    if not waitpoint.payload_schema or (names and name not in names):
        return None
    return payload_misfit(waitpoint.payload_schema, payload, encoding)


def fits(work: Work, execution: Execution, signal: BufferedSignal, waitpoint: Waitpoint) -> bool:
    """Whether a signal that came before its wait has the type that is asked for; else it is put aside."""
    if not waitpoint.payload_schema:
        return True
    record = work.read(Signal, f"{execution.execution_id}/{signal.sequence}")
    assert record is not None
    misfit = _misfit(waitpoint, record.signal_name, record.payload, record.payload_encoding)
    if misfit is not None:
        put_aside(work, execution, record, misfit)
    return misfit is None


def put_aside(work: Work, execution: Execution, signal: Signal, reason: str) -> None:
    """Let an accepted signal count for nothing, and its sender correct it under the same key."""
    holders = (
        mailbox_identity(execution.execution_id, execution.journal_generation),
        f"{execution.execution_id}/{signal.waitpoint_id}",
    )
    for holder in holders if signal.idempotency_key else ():
        key = work.read(Dedup, f"{sender_key_scope(holder)}/{signal.idempotency_key}")
        if key is not None and key.value.decode() == signal.signal_id:
            work.remove(key)
    publish(
        work,
        execution,
        Family.EXECUTION,
        "signal_put_aside",
        signal_id=signal.signal_id,
        signal_name=signal.signal_name,
        source_identity=signal.source_identity,
        reason=reason,
    )


def sender_key_scope(holder: str) -> str:
    """Where the keys of senders are remembered: for a waitpoint, or for all that is sent by name."""
    return f"{holder}/signal_key"
