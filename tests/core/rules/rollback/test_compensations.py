"""A pending rollback: it waits for descendants, outlasts its worker, and has no time limit."""

import pytest

from flowfabric import errors
from flowfabric.contracts.executions import NextRound
from flowfabric.contracts.policy import ExecutionPolicy, TimeoutPolicy
from flowfabric.core.commands import CandidateLeft
from flowfabric.core.rules.rollback.compensations import CHILDREN_FIRST
from tests.core import requests, waits
from tests.core.harness import TTL_MS
from tests.core.parents import (
    FORMATS,
    cancel,
    complete,
    deliver,
    fail,
    held,
    register,
    replay,
    roll_back,
    states,
    submit,
)


def waits_for_children(book, execution_id):
    return CHILDREN_FIRST in book.execution(execution_id).blockers


@pytest.fixture
def run(book):
    execution_id = book.create()
    register(book, execution_id)
    return execution_id


@pytest.mark.parametrize("order", [1, -1])
def test_a_rollback_waits_for_every_child_with_compensations(book, run, order):
    children = submit(book, run, 2, waits_for_all=True)
    for child in children:
        register(book, child)
    fail(book, run)
    for child in children[::order]:
        assert waits_for_children(book, run)
        roll_back(book, child)
    assert states(book, run) == ["waiting"]


def test_a_rollback_waits_for_a_grandchild_below_a_child_without_compensations(book, run):
    [child] = submit(book, run)
    [grandchild] = submit(book, child)
    register(book, grandchild)
    fail(book, run)
    assert waits_for_children(book, run)
    roll_back(book, grandchild)
    assert states(book, run, child, grandchild) == ["waiting", "cancelled", "cancelled"]


def test_a_compensation_that_a_child_registers_late_still_runs_first(book, run):
    [child] = submit(book, run)
    book.run(requests.fail(**held(book, run)))
    register(book, child)
    assert book.run(requests.candidate(run, journal_formats=FORMATS)) == CandidateLeft()
    assert waits_for_children(book, run)


@pytest.mark.parametrize("takes_task", [True, False])
def test_a_rollback_waits_for_a_child_that_was_claimed_before_its_cancellation_arrived(book, run, takes_task):
    [child] = submit(book, run)
    book.run(requests.fail(**held(book, run)))
    book.claim(child, journal_formats=FORMATS, kinds_with_task=frozenset(["kind"] * takes_task))
    deliver(book)
    book.run(requests.candidate(run, journal_formats=FORMATS))
    assert waits_for_children(book, run) == takes_task
    if takes_task:
        roll_back(book, child)
    complete(book, run)
    assert states(book, run, child) == ["failed", "cancelled"]


def test_a_claim_does_not_take_the_lease_of_a_handler_that_is_stopping(book, run):
    register(book, *submit(book, run))
    cancel(book, run)
    with book.refuses(errors.ExecutionNotReclaimable):
        book.claim(run, journal_formats=FORMATS)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_child_that_has_dropped_its_journal_does_not_block_the_rollback(book, run, restarts):
    [child] = submit(book, run)
    register(book, child)
    if restarts:
        complete(book, child, next_round=NextRound(input_payload=b"2"))
    else:
        book.run(requests.complete(**held(book, child)))
        replay(book, child, keep_journal=False)
    fail(book, run)
    assert states(book, run, child) == ["waiting", "cancelled"]


def test_the_rollback_of_a_lost_worker_gets_a_new_attempt(book, run):
    book.advance(TTL_MS + 1)
    cancel(book, run)
    assert held(book, run)["attempt_index"] == 1


def test_a_pending_rollback_survives_the_limit_on_reclaims(book):
    run = book.create(policy=ExecutionPolicy(max_reclaim_count=0))
    register(book, run)
    cancel(book, run)
    book.advance(TTL_MS + 1)
    book.run(requests.mark_expired(run))
    book.run(requests.candidate(run, journal_formats=FORMATS))
    complete(book, run)
    assert states(book, run) == ["cancelled"]


def test_a_pending_rollback_lifts_the_timeout_and_closes_the_waitpoints(book):
    waits.seed(book)
    run, fence = book.start(policy=ExecutionPolicy(timeout_policy=TimeoutPolicy(attempt_timeout_ms=1_000)))
    register(book, run)
    waitpoint = waits.pending(book, run, fence)
    cancel(book, run)
    assert book.attempt(run).timeout_at is None
    assert waits.waitpoint_of(book, run, waitpoint.waitpoint_id).state == "closed"


@pytest.mark.parametrize(("end", "cause"), [(fail, "failed: boom"), (cancel, "cancelled: not needed")])
def test_a_failed_rollback_reports_its_cause(book, run, end, cause):
    end(book, run)
    if end is cancel:
        book.run(requests.revoke(run))
        book.advance(TTL_MS + 1)
    book.claim(run, journal_formats=FORMATS)
    fail(book, run, failure_reason="no refund")
    assert cause in book.execution(run).failure_reason


def test_an_unfinished_rollback_keeps_the_input_of_its_steps(book, run):
    fail(book, run)
    fail(book, run)
    with book.refuses(errors.ReplayNotAllowed):
        replay(book, run, input_payload=b"2")


def test_a_correction_can_be_taken_back_during_an_unfinished_rollback(book, run):
    complete(book, run)
    replay(book, run, input_payload=b"2", trust_journal=True)
    fail(book, run)
    fail(book, run)
    replay(book, run, input_payload=b"input")
    assert states(book, run) == ["waiting"]


def test_a_child_with_compensations_prevents_only_a_change_of_the_input(book):
    parent = book.create()
    register(book, *submit(book, parent))
    complete(book, parent)
    with book.refuses(errors.ReplayNotAllowed):
        replay(book, parent, input_payload=b"2")
    replay(book, parent, input_payload=b"input")
    assert states(book, parent) == ["waiting"]
