"""An execution that waits for several things at once goes on with the first of them."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.branches import (
    BranchesAnswered,
    BranchesSuspended,
    BranchWait,
    SuspendBranchesArgs,
)
from flowfabric.contracts.conditions import AllOf, Composite
from flowfabric.contracts.executions import CancelExecutionArgs, ReplayExecutionArgs
from flowfabric.contracts.reads import ReadExecutionInfoArgs
from flowfabric.contracts.signals import SendSignalArgs, SignalEffect
from flowfabric.contracts.suspensions import (
    CloseWaitpointArgs,
    ExpireSuspensionArgs,
    ListPendingWaitpointsArgs,
    UsePendingWaitpoint,
)
from flowfabric.core.state import Situation
from tests.core.harness import new_execution_id, new_id
from tests.core.waits import fresh, named, pending, seed, signal

SATISFIED = SignalEffect.RESUME_CONDITION_SATISFIED


@pytest.fixture(autouse=True)
def _seeded(book):
    seed(book)


def wait_for(name: str, **fields: Any) -> BranchWait:
    """A branch that waits for one signal of this name."""
    defaults: dict[str, Any] = {
        "name": name,
        "ordinal": 0,
        "waitpoints": (fresh(name),),
        "resume_condition": named(name, name),
    }
    return BranchWait(**{**defaults, **fields})


def suspend(book, execution_id, fence, *waits, **fields):
    """Wait for these at once. Returns the names and the payloads of those that are over, or None."""
    defaults = {"attempt_index": 0, "suspension_id": new_id()}
    args = SuspendBranchesArgs(execution_id=execution_id, fence=fence, waits=waits, **{**defaults, **fields})
    outcome = book.run(args)
    if isinstance(outcome, BranchesSuspended):
        return None
    assert isinstance(outcome, BranchesAnswered)
    return [(entry.name, *(one.payload for one in entry.signals)) for entry in outcome.entries]


def send(book, execution_id, name, payload=None):
    """Send a signal by its name."""
    args = SendSignalArgs(execution_id=execution_id, signal_id=new_id(), signal_name=name, payload=payload)
    return book.run(args).effect


def open_names(book, execution_id):
    """What an execution is asked for, in the order of the waitpoints' keys."""
    page = book.run(ListPendingWaitpointsArgs(execution_id=execution_id))
    return sorted(name for entry in page.entries for name in entry.required_signal_names)


def test_any_of_several_waits_can_be_answered_first_and_the_others_stay_open(book):
    execution_id, fence = book.start()
    waits = wait_for("legal"), wait_for("finance"), wait_for("sales")
    assert suspend(book, execution_id, fence, *waits) is None
    assert open_names(book, execution_id) == ["finance", "legal", "sales"]
    assert send(book, execution_id, "finance", b"yes") is SATISFIED
    fence = book.claim(execution_id)
    assert suspend(book, execution_id, fence, *waits) == [("finance", b"yes")]
    assert suspend(book, execution_id, fence, waits[0], waits[2]) is None
    assert send(book, execution_id, "legal", b"no") is SATISFIED
    assert suspend(book, execution_id, book.claim(execution_id), waits[0], waits[2]) == [("legal", b"no")]


def test_the_blocking_detail_names_each_open_wait(book):
    execution_id, fence = book.start()
    suspend(book, execution_id, fence, wait_for("legal"), wait_for("finance"))
    detail = book.run(ReadExecutionInfoArgs(execution_id=execution_id)).blocking_detail
    ids = [
        entry.waitpoint_id for entry in book.run(ListPendingWaitpointsArgs(execution_id=execution_id)).entries
    ]
    assert all(f"waitpoint {waitpoint_id} awaiting the signal" in detail for waitpoint_id in ids)
    assert "'legal'" in detail
    assert "'finance'" in detail


def test_signals_that_arrived_before_or_between_runs_reach_their_waits(book):
    execution_id, fence = book.start()
    send(book, execution_id, "legal", b"1")
    waits = (
        wait_for("legal"),
        wait_for(
            "legal", ordinal=1, waitpoints=(fresh("legal:1"),), resume_condition=named("legal", "legal:1")
        ),
    )
    assert suspend(book, execution_id, fence, *waits) == [("legal", b"1")]
    assert suspend(book, execution_id, fence, waits[1]) is None
    send(book, execution_id, "other")
    send(book, execution_id, "legal", b"2")
    send(book, execution_id, "legal", b"3")
    assert suspend(book, execution_id, book.claim(execution_id), waits[1]) == [("legal", b"2")]


def test_a_waitpoint_that_was_handed_out_stays_good_while_others_are_answered(book):
    execution_id, fence = book.start()
    handed_out = pending(book, execution_id, fence, waitpoint_key="link")
    binding = UsePendingWaitpoint(waitpoint_id=handed_out.waitpoint_id)
    link = wait_for("link", waitpoints=(binding,), resume_condition=named("approve", "link"))
    assert suspend(book, execution_id, fence, link, wait_for("stop")) is None
    send(book, execution_id, "stop")
    fence = book.claim(execution_id)
    assert signal(book, execution_id, handed_out) is SignalEffect.BUFFERED_FOR_PENDING_WAITPOINT
    assert [name for name, *_ in suspend(book, execution_id, fence, link)] == ["link"]


def test_a_condition_of_several_signals_keeps_those_that_came_while_others_ended_their_wait(book):
    execution_id, fence = book.start()
    both = Composite(body=AllOf(members=(named("a", "a"), named("b", "b"))))
    all_of = wait_for("both", waitpoints=(fresh("a"), fresh("b")), resume_condition=both)
    stop = wait_for("stop")
    assert suspend(book, execution_id, fence, all_of, stop) is None
    send(book, execution_id, "a", b"a")
    assert suspend(book, execution_id, book.claim(execution_id), all_of, stop) is None
    send(book, execution_id, "stop", b"now")
    fence = book.claim(execution_id)
    assert suspend(book, execution_id, fence, all_of, stop) == [("stop", b"now")]
    assert suspend(book, execution_id, fence, all_of) is None
    send(book, execution_id, "b", b"b")
    assert suspend(book, execution_id, book.claim(execution_id), all_of) == [("both", b"a", b"b")]


def test_a_deadline_ends_its_own_wait_and_an_instant_only_wakes(book):
    execution_id, fence = book.start()
    waits = wait_for("late", timeout_at=book.now + 500), wait_for("other")
    assert suspend(book, execution_id, fence, *waits, wake_at=book.now + 100) is None
    book.advance(100)
    book.run(ExpireSuspensionArgs(execution_id=execution_id))
    assert suspend(book, execution_id, book.claim(execution_id), *waits) is None
    book.advance(400)
    book.run(ExpireSuspensionArgs(execution_id=execution_id))
    fence = book.claim(execution_id)
    assert suspend(book, execution_id, fence, *waits) == [("late",)]
    assert suspend(book, execution_id, fence, waits[0]) == [("late",)]


def test_waits_are_open_while_another_branch_is_at_work(book):
    execution_id, fence = book.start()
    waits = wait_for("stop"), wait_for("more")
    assert suspend(book, execution_id, fence, *waits, keep_lease=True) == []
    assert book.situation(execution_id) is Situation.RUNNING
    with book.unchanged():
        assert suspend(book, execution_id, fence, *waits, keep_lease=True) == []
    send(book, execution_id, "stop", b"now")
    assert suspend(book, execution_id, fence, *waits, keep_lease=True) == [("stop", b"now")]


def test_a_wait_that_was_given_up_is_asked_for_no_more(book):
    execution_id, fence = book.start()
    waits = wait_for("stop"), wait_for("more")
    suspend(book, execution_id, fence, *waits, keep_lease=True)
    given_up = (waits[0].waitpoints[0].waitpoint_id,)
    assert suspend(book, execution_id, fence, waits[1], given_up=given_up) is None
    assert open_names(book, execution_id) == ["more"]


def test_a_closed_waitpoint_is_reopened_after_a_replay(book):
    execution_id, fence = book.start()
    wait = wait_for("go")
    suspend(book, execution_id, fence, wait, keep_lease=True)
    book.run(CloseWaitpointArgs(execution_id=execution_id, waitpoint_id=wait.waitpoints[0].waitpoint_id))
    assert suspend(book, execution_id, fence, wait) is None
    book.run(CancelExecutionArgs(execution_id=execution_id, reason="enough"))
    book.run(ReplayExecutionArgs(execution_id=execution_id, keep_journal=True))
    fence = book.claim(execution_id)
    assert suspend(book, execution_id, fence, wait, attempt_index=1) is None
    assert send(book, execution_id, "go") is SATISFIED


def test_only_the_holder_may_wait_and_only_once(book):
    execution_id, fence = book.start()
    with book.refuses(errors.StaleLease):
        suspend(book, execution_id, replace(fence, lease_id=new_id()), wait_for("go"))
    with book.refuses(errors.StaleLease):
        suspend(book, execution_id, fence, wait_for("go"), attempt_index=7)
    with book.refuses(errors.ExecutionNotFound):
        suspend(book, new_execution_id(), fence, wait_for("go"))
    suspend(book, execution_id, fence, wait_for("go"))
    with book.refuses(errors.AlreadySuspended):
        suspend(book, execution_id, fence, wait_for("go"))
