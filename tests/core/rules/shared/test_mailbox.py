"""Signals that are sent by name: they reach their wait, whichever of the two comes first."""

from __future__ import annotations

import pytest

from flowfabric import errors
from flowfabric.contracts.conditions import AllOf, ByName, Composite, Count, CountKind, all_of_waitpoints
from flowfabric.contracts.executions import CancelExecutionArgs, ReplayExecutionArgs
from flowfabric.contracts.signals import (
    SendSignalArgs,
    SignalAccepted,
    SignalDuplicate,
    SignalEffect,
)
from flowfabric.contracts.suspensions import (
    ListPendingWaitpointsArgs,
    SuspendAlreadySatisfied,
    UsePendingWaitpoint,
)
from flowfabric.core.records import Signal
from flowfabric.core.state import Situation
from tests.core.harness import new_execution_id, new_id
from tests.core.mailbox import send, wait
from tests.core.waits import anything, fresh, named, pending, seed, signal, suspend, suspended

SATISFIED = SignalEffect.RESUME_CONDITION_SATISFIED
APPENDED = SignalEffect.APPENDED_TO_WAITPOINT
KEPT = SignalEffect.BUFFERED_FOR_PENDING_WAITPOINT


@pytest.fixture(autouse=True)
def _seeded(book):
    seed(book)


def test_a_signal_that_comes_before_any_worker_is_there_for_the_first_wait(book):
    execution_id = book.create()
    assert send(book, execution_id, payload=b"cash") is KEPT
    fence = book.claim(execution_id)
    assert wait(book, execution_id, fence) == [b"cash"]
    assert wait(book, execution_id, fence) is None


def test_the_nth_wait_for_a_name_gets_the_nth_signal_and_leaves_the_others(book):
    execution_id, fence = book.start()
    for name, payload in (("paid", b"1"), ("packed", b"2"), ("paid", b"3")):
        send(book, execution_id, name, payload=payload)
    assert wait(book, execution_id, fence, "paid") == [b"1"]
    assert wait(book, execution_id, fence, "paid") == [b"3"]
    assert wait(book, execution_id, fence, "packed") == [b"2"]


def test_a_signal_ends_the_wait_for_its_name_and_the_next_one_is_kept(book):
    execution_id, _ = suspended(book, resume_condition=named("paid"))
    assert send(book, execution_id, "other") is KEPT
    assert book.situation(execution_id) is Situation.SUSPENDED
    assert send(book, execution_id) is SATISFIED
    assert send(book, execution_id, payload=b"second") is KEPT
    assert wait(book, execution_id, book.claim(execution_id)) == [b"second"]


def test_a_signal_that_a_wait_has_already_got_is_kept_for_the_next_one(book):
    both = Composite(body=AllOf(members=(named("paid"), named("packed"))))
    execution_id, _ = suspended(book, resume_condition=both)
    assert [send(book, execution_id) for _ in range(2)] == [APPENDED, KEPT]
    assert send(book, execution_id, "packed") is SATISFIED
    assert wait(book, execution_id, book.claim(execution_id)) == [None]


def test_two_waits_for_one_name_are_served_in_their_order(book):
    both = Composite(body=AllOf(members=(named("paid", "a"), named("paid", "b"))))
    execution_id, _ = suspended(book, waitpoints=(fresh("a"), fresh("b")), resume_condition=both)
    assert [send(book, execution_id) for _ in range(2)] == [APPENDED, SATISFIED]


def test_a_second_vote_of_the_same_person_counts_for_no_later_wait(book):
    votes = Count(
        n=2, count_kind=CountKind.DISTINCT_SOURCES, matcher=ByName(name="yes"), waitpoints=("review",)
    )
    execution_id, fence = book.start()
    send(book, execution_id, "yes", source_identity="ana")
    suspend(book, execution_id, fence, resume_condition=Composite(body=votes))
    again = SignalEffect.APPENDED_TO_WAITPOINT_DUPLICATE
    assert send(book, execution_id, "yes", source_identity="ana") is again
    assert send(book, execution_id, "yes", source_identity="bob") is SATISFIED
    assert wait(book, execution_id, book.claim(execution_id), "yes") is None


def test_a_wildcard_waitpoint_gets_a_signal_by_its_key_or_as_the_only_open_one(book):
    waitpoints, condition = (fresh("a"), fresh("b")), all_of_waitpoints(["a", "b"])
    execution_id, _ = suspended(book, waitpoints=waitpoints, resume_condition=condition)
    with book.refuses(errors.InvalidInput) as caught:
        send(book, execution_id)
    assert caught[0].rule == "one waitpoint's key of: a, b"
    assert send(book, execution_id, "b") is APPENDED
    assert send(book, execution_id) is SATISFIED


def test_early_signals_go_where_their_key_says_and_else_to_the_first(book):
    execution_id, fence = book.start()
    for name in ("b", "any"):
        send(book, execution_id, name)
    outcome = suspend(
        book,
        execution_id,
        fence,
        waitpoints=(fresh("a"), fresh("b")),
        resume_condition=all_of_waitpoints(["a", "b"]),
    )
    assert isinstance(outcome, SuspendAlreadySatisfied)
    first, second = (book.get(Signal, f"{execution_id}/{sequence}") for sequence in (1, 2))
    assert (first.waitpoint_key, second.waitpoint_key) == ("b", "a")


def test_signals_by_name_and_by_token_count_in_the_order_of_their_arrival(book):
    execution_id, fence = book.start()
    ahead = pending(book, execution_id, fence)
    send(book, execution_id, payload=b"by name")
    signal(book, execution_id, ahead, "paid", payload=b"by token")
    use = (UsePendingWaitpoint(waitpoint_id=ahead.waitpoint_id),)
    assert wait(book, execution_id, fence, waitpoints=use) == [b"by name"]


def test_a_known_key_is_answered_as_the_first_time_also_after_the_wait_and_the_end(book):
    execution_id, _ = suspended(book, resume_condition=named("paid"))
    first = book.run(
        SendSignalArgs(
            execution_id=execution_id, signal_id=new_id(), signal_name="paid", idempotency_key="payment 1"
        )
    )
    assert isinstance(first, SignalAccepted)
    again = SignalDuplicate(existing_signal_id=first.signal_id)
    with book.unchanged():
        assert send(book, execution_id, idempotency_key="payment 1") == again
    book.advance(10**9)
    book.run(CancelExecutionArgs(execution_id=execution_id, reason="enough"))
    with book.unchanged():
        assert send(book, execution_id, idempotency_key="payment 1") == again
    with book.refuses(errors.ExecutionNotActive):
        send(book, execution_id, idempotency_key="payment 2")


def test_an_idempotency_key_is_bound_to_the_payload(book):
    execution_id = book.create()
    send(book, execution_id, idempotency_key="payment 1", payload=b"3")
    with book.refuses(errors.IdempotencyConflict):
        send(book, execution_id, idempotency_key="payment 1", payload=b"4")


@pytest.mark.parametrize("keep_journal", [False, True])
def test_only_a_replay_with_its_journal_finds_the_signals_and_their_keys(book, keep_journal):
    execution_id = book.create()
    send(book, execution_id, payload=b"cash", idempotency_key="payment 1")
    book.run(CancelExecutionArgs(execution_id=execution_id, reason="oops"))
    book.run(ReplayExecutionArgs(execution_id=execution_id, keep_journal=keep_journal))
    again = send(book, execution_id, payload=b"cash", idempotency_key="payment 1")
    assert isinstance(again, SignalDuplicate) is keep_journal
    fence = book.claim(execution_id)
    assert wait(book, execution_id, fence) == [b"cash"]
    assert wait(book, execution_id, fence) is None


def test_the_mailbox_is_bounded_and_its_error_names_the_unread_signals(book, monkeypatch):
    monkeypatch.setattr("flowfabric.core.rules.signals.deliver.SIGNAL_STREAM_LENGTH", 2)
    execution_id, fence = book.start()
    for _ in range(2):
        send(book, execution_id)
    with book.refuses(errors.SignalLimitExceeded) as caught:
        send(book, execution_id)
    assert "2 unread signals are already buffered" in str(caught[0])
    assert "max_signals_per_execution" not in str(caught[0])
    wait(book, execution_id, fence)
    assert send(book, execution_id) is KEPT


def test_the_mailbox_is_shown_and_is_no_waitpoint(book):
    execution_id = book.create()
    send(book, execution_id, "packed", source_identity="ana")
    page = book.run(ListPendingWaitpointsArgs(execution_id=execution_id))
    assert page.entries == ()
    assert [(kept.signal_name, kept.source_identity) for kept in page.mailbox] == [("packed", "ana")]


def test_unknown_and_foreign_executions_take_no_signal(book):
    execution_id = book.create()
    with book.refuses(errors.ExecutionNotFound):
        send(book, new_execution_id())
    args = SendSignalArgs(execution_id=execution_id, signal_id=new_id(), signal_name="paid")
    with book.refuses(errors.ExecutionNotFound):
        book.run(args, namespace="other")


def test_a_wildcard_takes_a_signal_that_arrived_early(book):
    execution_id, fence = book.start()
    send(book, execution_id, "whatever")
    outcome = suspend(book, execution_id, fence, resume_condition=anything())
    assert isinstance(outcome, SuspendAlreadySatisfied)
