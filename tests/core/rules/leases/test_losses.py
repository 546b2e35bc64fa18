"""Lost leases: an execution whose workers keep dying is suspected of killing them."""

import pytest

from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.core.commands import CandidateEnded, ExpireLeaseArgs
from flowfabric.core.rules.leases.claim import LOST_ALONE_MAX
from flowfabric.core.state import Situation
from tests.core import requests
from tests.core.harness import TTL_MS, Rulebook
from tests.core.requests import step


def lose(book: Rulebook, execution_id: str, *, alone: bool = False) -> int:
    """Claim it, and let its worker die. Returns how long the work waits then."""
    fence = book.claim(execution_id)
    if alone:
        index = book.execution(execution_id).attempt_count - 1
        book.run(requests.renew(execution_id, fence, attempt_index=index, alone=True))
    book.advance(TTL_MS)
    book.run(ExpireLeaseArgs(execution_id=execution_id, reclaim_grace_ms=0))
    lease = book.execution(execution_id).lease
    assert lease is not None
    waits_ms = 0 if lease.reclaimable_at is None else lease.reclaimable_at - book.now
    book.advance(waits_ms)
    return waits_ms


def test_from_the_third_death_on_it_waits_twice_as_long_each_time(book: Rulebook) -> None:
    execution_id = book.create()
    assert [lose(book, execution_id) for _ in range(6)] == [0, 0, 5_000, 10_000, 20_000, 40_000]


def test_an_execution_fails_after_five_deaths_of_processes_that_ran_nothing_else(book: Rulebook) -> None:
    execution_id = book.create()
    for _ in range(7):
        lose(book, execution_id)
    for _ in range(LOST_ALONE_MAX):
        assert book.situation(execution_id) is Situation.LEASE_EXPIRED
        lose(book, execution_id, alone=True)
    assert isinstance(book.run(requests.candidate(execution_id)), CandidateEnded)
    execution = book.execution(execution_id)
    assert execution.failure_reason == "its process died 5 times while it ran nothing else"
    assert execution.failure_category == "infra_crash"


@pytest.mark.parametrize("how", ["a new step", "a failure"])
def test_progress_resets_the_counts_of_lost_leases(book: Rulebook, how: str) -> None:
    execution_id = book.create(policy=requests.retries(1))
    for _ in range(3):
        lose(book, execution_id, alone=True)
    fence = book.claim(execution_id)
    if how == "a new step":
        book.run(step(execution_id, fence, attempt_index=3))
    else:
        book.run(requests.fail(execution_id, fence, attempt_index=3))
    execution = book.execution(execution_id)
    assert (execution.lost_leases, execution.lost_alone) == (0, 0)


@pytest.mark.parametrize("role", ["caught_up", "ending"])
def test_an_entry_that_each_attempt_writes_anew_is_no_progress(book: Rulebook, role: str) -> None:
    execution_id = book.create()
    lose(book, execution_id, alone=True)
    book.run(step(execution_id, book.claim(execution_id), attempt_index=1, role=role))
    assert book.execution(execution_id).lost_leases == 1


def test_a_released_revoked_or_regained_lease_does_not_count_as_lost(book: Rulebook) -> None:
    execution_id = book.create()
    lose(book, execution_id, alone=True)
    fence = book.claim(execution_id)
    book.run(requests.delay(execution_id, fence, 0, attempt_index=1))
    book.claim(execution_id)
    book.run(requests.revoke(execution_id))
    fence = book.claim(execution_id)
    book.advance(TTL_MS)
    book.run(requests.mark_expired(execution_id))
    book.run(requests.renew(execution_id, fence, attempt_index=2))
    execution = book.execution(execution_id)
    assert (execution.lost_leases, execution.lost_alone) == (1, 1)


def test_a_policy_still_says_how_often_work_may_be_reclaimed_at_most(book: Rulebook) -> None:
    execution_id = book.create(policy=ExecutionPolicy(max_reclaim_count=1))
    lose(book, execution_id)
    lose(book, execution_id)
    assert isinstance(book.run(requests.candidate(execution_id)), CandidateEnded)
    assert book.execution(execution_id).failure_reason == "max_reclaims_exceeded"
