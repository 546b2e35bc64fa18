"""A payload of the wrong type is refused to its sender, and the wait continues."""

from __future__ import annotations

import pytest

from flowfabric import errors
from flowfabric.contracts.policy import TimeoutBehavior
from flowfabric.contracts.signals import SendSignalArgs, SignalEffect
from flowfabric.contracts.suspensions import (
    ExecutionSuspended,
    FreshWaitpoint,
    SuspendAlreadySatisfied,
    UnreadableSignal,
    UsePendingWaitpoint,
)
from flowfabric.core.events import Family
from flowfabric.core.state import Situation
from tests.core.harness import new_id
from tests.core.waits import named, pending, seed, signal, suspend, suspended, suspension_of

INTEGER = '{"type":"integer"}'
SATISFIED = SignalEffect.RESUME_CONDITION_SATISFIED


@pytest.fixture(autouse=True)
def _seeded(book):
    seed(book)


def send(book, execution_id, payload, **fields):
    args = SendSignalArgs(
        execution_id=execution_id, signal_id=new_id(), signal_name="paid", payload=payload, **fields
    )
    outcome = book.run(args)
    return getattr(outcome, "effect", outcome)


def typed(**fields):
    """What a wait for a whole number asks for."""
    waitpoint = FreshWaitpoint(waitpoint_id=new_id(), waitpoint_key="review", payload_schema=INTEGER)
    return {"waitpoints": (waitpoint,), "resume_condition": named("paid"), **fields}


def put_aside(book):
    return [event.data["reason"] for event in book.events if event.name == "signal_put_aside"]


def test_a_wrong_payload_is_refused_with_its_path_whichever_way_it_comes(book):
    execution_id, details = suspended(book, **typed())
    with book.refuses(errors.InvalidInput) as caught:
        send(book, execution_id, b'"three"', idempotency_key="payment 1")
    assert (caught[0].field, caught[0].rule) == ("payload", "$: expected int, got str")
    with book.refuses(errors.InvalidInput):
        signal(book, execution_id, details, "paid", payload=b'"three"')
    assert send(book, execution_id, b"3", idempotency_key="payment 1") is SATISFIED


def test_the_payload_type_applies_only_to_the_awaited_signal(book):
    execution_id, details = suspended(book, **typed())
    assert signal(book, execution_id, details, "other", payload=b'"text"') is SignalEffect.NO_OP


def test_a_published_waitpoint_knows_the_type_before_anything_waits(book):
    execution_id, fence = book.start()
    ahead = pending(book, execution_id, fence, payload_schema=INTEGER)
    with book.refuses(errors.InvalidInput):
        signal(book, execution_id, ahead, payload=b'"three"')


@pytest.mark.parametrize("by_name", [True, False])
def test_an_early_payload_that_turns_out_wrong_is_put_aside_and_may_be_corrected(book, by_name):
    execution_id, fence = book.start()
    ahead = pending(book, execution_id, fence)

    def tell(payload):
        if by_name:
            return send(book, execution_id, payload, idempotency_key="payment 1")
        return signal(book, execution_id, ahead, "paid", payload=payload, idempotency_key="payment 1")

    assert tell(b'"three"') is SignalEffect.BUFFERED_FOR_PENDING_WAITPOINT
    use = UsePendingWaitpoint(waitpoint_id=ahead.waitpoint_id, payload_schema=INTEGER)
    assert isinstance(suspend(book, execution_id, fence, **typed(waitpoints=(use,))), ExecutionSuspended)
    assert put_aside(book) == ["$: expected int, got str"]
    assert tell(b"3") is SATISFIED


def test_behind_a_wrong_early_payload_the_next_one_counts(book):
    execution_id, fence = book.start()
    send(book, execution_id, b'"three"')
    send(book, execution_id, b"3")
    assert isinstance(suspend(book, execution_id, fence, **typed()), SuspendAlreadySatisfied)


def test_a_payload_that_only_the_handler_rejects_is_put_aside_and_the_wait_keeps_its_deadline(book):
    deadline = book.now + 9_000
    as_handler = {
        "timeout_at": deadline,
        "timeout_behavior": TimeoutBehavior.AUTO_RESUME_WITH_TIMEOUT_SIGNAL,
        "continuation_metadata_pointer": "journal:wait:0:paid",
    }
    execution_id, fence = book.start()
    ahead = pending(book, execution_id, fence, journal_name="waitpoint review")
    use = {"waitpoints": (UsePendingWaitpoint(waitpoint_id=ahead.waitpoint_id),)}
    suspend(book, execution_id, fence, **typed(**use, **as_handler))
    signal(book, execution_id, ahead, "paid", payload=b"-3", idempotency_key="link")
    fence = book.claim(execution_id)
    again = {
        "timeout_at": deadline + 5_000,
        "continuation_metadata_pointer": "journal:wait:1:paid",
        "instead_of": UnreadableSignal(sequence=1, reason="negative"),
    }
    details = suspend(book, execution_id, fence, **typed(**use, **{**as_handler, **again})).details
    assert put_aside(book) == ["negative"]
    assert suspension_of(book, execution_id, details).timeout_at == deadline
    assert signal(book, execution_id, ahead, "paid", payload=b"3", idempotency_key="link") is SATISFIED
    assert book.situation(execution_id) is Situation.ELIGIBLE
    assert book.names(Family.EXECUTION).count("signal_put_aside") == 1
