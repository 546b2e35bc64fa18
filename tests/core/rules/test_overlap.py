"""Overlapping submissions: which are merged, and what a repeated one gets."""

import pytest

from flowfabric import errors
from flowfabric.contracts.lanes import SetLaneStateArgs
from flowfabric.contracts.limits import IDEMPOTENCY_WINDOW_MS
from flowfabric.contracts.overlap import OverlapAction, OverlapPolicy
from flowfabric.contracts.states import LaneState
from flowfabric.core.commands import ReserveIdempotencyKeyArgs, SubmitOverlappingArgs
from flowfabric.core.records import LockRelease, Payload
from tests.core import requests
from tests.core.harness import LANE, NAMESPACE, new_execution_id
from tests.core.parents import cancel, replay, states, submission, take_lock

WAIT_MS = 1_000
BATCH = OverlapPolicy(action=OverlapAction.BATCH, size=10, wait_ms=WAIT_MS)
DEBOUNCE = OverlapPolicy(action=OverlapAction.DEBOUNCE, wait_ms=WAIT_MS)
CANCEL = OverlapPolicy(action=OverlapAction.CANCEL)


def overlapping(policy, open_ids=(), **fields):
    return SubmitOverlappingArgs(
        submission=submission(lock="account", overlap=policy, **fields), open_ids=open_ids
    )


def run_of(book, policy, **fields):
    return book.run(overlapping(policy, **fields)).result.execution_id


def reserved(book, key):
    args = ReserveIdempotencyKeyArgs(
        namespace=NAMESPACE,
        idempotency_key=key,
        execution_id=new_execution_id(),
        digest=b"request",
        window_ms=IDEMPOTENCY_WINDOW_MS,
    )
    return {"idempotency_key": key, "execution_id": book.run(args).execution_id}


def test_a_caller_cannot_submit_into_another_namespace(book):
    with book.refuses(errors.InvalidInput):
        book.run(overlapping(BATCH), namespace="other")


def test_a_draining_lane_takes_no_more_items(book):
    run_of(book, BATCH)
    book.run(SetLaneStateArgs(namespace=NAMESPACE, lane_id=LANE, state=LaneState.DRAINING))
    with book.refuses(errors.LaneClosed):
        run_of(book, BATCH)


def test_each_set_of_options_has_its_own_open_batch(book):
    low, high, *later = [run_of(book, BATCH, priority=priority) for priority in (1, 2, 1, 2)]
    assert low != high
    assert later == [low, high]


def test_a_key_counts_once_even_after_its_run_has_ended(book):
    keyed = {"idempotency_key": "order"}
    run = run_of(book, BATCH, **reserved(book, "order"))
    assert run_of(book, BATCH, **keyed) == run
    assert book.get(Payload, run).data == b"[1]"
    with book.refuses(errors.IdempotencyConflict):
        run_of(book, BATCH, input_payload=b"[2]", **keyed)
    cancel(book, run)
    book.advance(IDEMPOTENCY_WINDOW_MS - 1)
    assert run_of(book, BATCH, **keyed) == run


def test_a_run_is_kept_for_a_handler_that_repeats_its_key(book):
    submitter = book.create()
    run = run_of(book, BATCH, **reserved(book, "order"))
    run_of(book, BATCH, idempotency_key="order", submitted_by=submitter, may_be_awaited=True)
    assert book.execution(run).overlap.submitter_ids == (submitter,)


def test_a_repeated_submission_cancels_only_older_runs_and_only_while_it_is_open(book):
    older = book.create(lock="account")
    book.advance(1)
    run = run_of(book, CANCEL)
    book.advance(1)
    repeated = overlapping(CANCEL, (older, book.create(lock="account")), execution_id=run)
    assert book.run(repeated).to_cancel == (older,)
    cancel(book, run)
    assert book.run(repeated).to_cancel == ()


def test_a_submission_cancels_the_run_with_its_own_carried_values(book):
    runs = [run_of(book, CANCEL, tags={"user": user}, carried_tags=("user",)) for user in "aba"]
    assert [state == "cancelled" for state in states(book, *runs)] == [True, False, False]


@pytest.mark.parametrize(
    ("first_ms", "second_ms", "is_merged"), [(1_500, 1_001, True), (1_500, 1_000, False), (900, 900, True)]
)
def test_a_deadline_does_not_expire_items_that_would_start_in_time(book, first_ms, second_ms, is_merged):
    first = run_of(book, BATCH, execution_deadline_at=book.now + first_ms)
    second = run_of(book, BATCH, execution_deadline_at=book.now + second_ms)
    assert (first == second) is is_merged


def test_a_run_that_is_postponed_again_releases_its_lock(book):
    run = run_of(book, DEBOUNCE)
    book.advance(WAIT_MS)
    book.run(requests.promote(run))
    ticket = book.execution(run).ticket
    assert run_of(book, DEBOUNCE) == run
    assert book.get(LockRelease, ticket).due_at == book.now


def test_the_input_of_a_run_that_is_granted_to_a_worker_is_not_replaced(book):
    run = run_of(book, DEBOUNCE)
    book.advance(WAIT_MS)
    book.run(requests.promote(run))
    take_lock(book, run)
    book.run(requests.grant(run))
    assert run_of(book, DEBOUNCE) != run


def test_a_correction_needs_a_new_lock_if_a_merged_submission_computed_it(book):
    run = run_of(book, DEBOUNCE)
    run_of(book, DEBOUNCE, has_computed_lock=True)
    cancel(book, run)
    with book.refuses(errors.ReplayNotAllowed):
        replay(book, run, input_payload=b"[2]")
