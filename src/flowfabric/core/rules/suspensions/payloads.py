"""Validation of signal payloads against a waitpoint's schema.

An invalid payload is rejected when it is sent or, if the signal was already accepted, set aside later. It
never fails the execution: the wait continues, and the sender can send a corrected signal.
"""

import msgspec

from flowfabric import errors
from flowfabric.contracts.replies import REQUEST_CATEGORY, ReplyState, ReplyView
from flowfabric.core.events import Family
from flowfabric.core.records import BufferedSignal, Dedup, Execution, Signal, Waitpoint
from flowfabric.core.rules.shared.mailbox import mailbox_identity
from flowfabric.core.rules.shared.replies import answer_request
from flowfabric.core.rules.shared.transitions import publish
lazy from flowfabric.core.payloads.payload_schemas import payload_misfit
lazy from flowfabric.core.work import Work


def require_valid_payload(
    waitpoint: Waitpoint, name: str, payload: bytes | None, encoding: str | None
) -> None:
    """Validate a signal's payload against the waitpoint's schema.

    Raises:
        InvalidInput: the payload does not match. The message locates the problem, for example
            ``$.cents: expected int, got str``.
    """
    problem = _schema_error(waitpoint, name, payload, encoding)
    if problem is not None:
        raise errors.InvalidInput(field="payload", rule=problem, rule_is="problem")


def _schema_error(waitpoint: Waitpoint, name: str, payload: bytes | None, encoding: str | None) -> str | None:
    names = waitpoint.required_signal_names
    if not waitpoint.payload_schema or (names and name not in names):
        return None
    return payload_misfit(waitpoint.payload_schema, payload, encoding)


def fits(work: Work, execution: Execution, signal: BufferedSignal, waitpoint: Waitpoint) -> bool:
    """Return whether a buffered signal matches the waitpoint's schema. If not, set the signal aside."""
    if not waitpoint.payload_schema:
        return True
    record = work.read(Signal, f"{execution.execution_id}/{signal.sequence}")
    assert record is not None
    problem = _schema_error(waitpoint, record.signal_name, record.payload, record.payload_encoding)
    if problem is not None:
        put_aside(work, execution, record, problem)
    return problem is None


def put_aside(work: Work, execution: Execution, signal: Signal, reason: str) -> None:
    """Set aside a signal that was accepted but cannot be used, and publish an event with the reason.

    The signal's idempotency key is freed, so that the sender can send a corrected signal with the same key.
    A request is declined.
    """
    if signal.signal_category == REQUEST_CATEGORY:
        text = msgspec.json.encode(f"its payload is invalid: {reason}")
        answer = ReplyView(state=ReplyState.DECLINED, payload=text, payload_encoding="json")
        answer_request(work, execution, signal.signal_id, answer)
    holders = (
        mailbox_identity(execution.execution_id, execution.mailbox_generation),
        f"{execution.execution_id}/{signal.waitpoint_id}",
    )
    for holder in holders if signal.idempotency_key else ():
        key = work.read(Dedup, f"{sender_dedup_scope(holder)}/{signal.idempotency_key}")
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


def sender_dedup_scope(holder: str) -> str:
    """Return the scope in which the idempotency keys of signals sent to a waitpoint or mailbox are unique."""
    return f"{holder}/signal_key"
