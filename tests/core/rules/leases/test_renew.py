"""Keeping a lease, and losing it."""

import pytest

from flowfabric import errors
from flowfabric.contracts.leases import (
    LeaseAlreadyGone,
    LeaseMarkedExpired,
    LeaseMarkNotNeeded,
    LeaseRenewed,
    LeaseWasRevoked,
)
from flowfabric.contracts.policy import ExecutionPolicy, TimeoutPolicy
from flowfabric.contracts.states import AttemptLifecycle
from flowfabric.core.commands import EndReclaimGraceArgs, ExpireLeaseArgs
from flowfabric.core.events import Family
from flowfabric.core.indexes import AGEING_MS_PER_DOUBLING
from flowfabric.core.state import Situation, blocking_detail
from tests.core import requests
from tests.core.fences import refused_fences
from tests.core.harness import INSTANCE, START_MS, TTL_MS, new_execution_id, new_id

TIMEOUT = ExecutionPolicy(timeout_policy=TimeoutPolicy(attempt_timeout_ms=100_000))
LAPSED = ("not_applicable", "waiting_for_worker", "none", "attempt_interrupted", "active")
GRACE_MS = 500


class TestRenew:
    @pytest.mark.scenario("LEASE-002")
    def test_the_expiry_moves_forward_and_the_epoch_stays(self, book):
        execution_id, fence = book.start()
        book.advance(1_000)
        outcome = book.run(requests.renew(execution_id, fence))
        assert outcome == LeaseRenewed(expires_at=START_MS + 1_000 + TTL_MS)
        lease = book.execution(execution_id).lease
        assert (lease.expires_at, lease.epoch) == (outcome.expires_at, fence.lease_epoch)
        assert lease.last_renewed_at == book.now
        assert book.names(Family.LEASE) == ["acquired", "renewed"]

    def test_the_indexes_follow(self, book):
        execution_id, fence = book.start()
        expires_at = book.run(requests.renew(execution_id, fence, lease_ttl_ms=TTL_MS * 2)).expires_at
        sorts = {row[0]: row[2] for row in book.rows(execution_id)}
        assert sorts["active"] == sorts["due_execution"] == sorts["worker_leases"] == expires_at

    def test_a_shorter_time_does_not_shorten_the_lease(self, book):
        execution_id, fence = book.start()
        outcome = book.run(requests.renew(execution_id, fence, lease_ttl_ms=1))
        assert outcome.expires_at == START_MS + TTL_MS

    @pytest.mark.parametrize("marked", [False, True])
    def test_an_expired_lease_is_renewed_while_no_other_worker_has_one(self, book, marked):
        execution_id, fence = book.start()
        book.advance(TTL_MS)
        if marked:
            book.run(requests.mark_expired(execution_id))
        assert book.run(requests.renew(execution_id, fence)).expires_at == book.now + TTL_MS
        assert book.situation(execution_id) is Situation.RUNNING
        assert book.indexes(execution_id) == {"created", "active", "due_execution", "worker_leases"}

    def test_a_regained_lease_keeps_its_stream_and_its_time_limit(self, book):
        execution_id, fence = book.start(policy=TIMEOUT)
        book.advance(TTL_MS + 5_000)
        book.run(requests.mark_expired(execution_id))
        book.advance(5_000)
        book.run(requests.progress(execution_id, fence, progress_pct=5))
        attempt = book.execution(execution_id).attempt
        assert (attempt.stream_closed_at, attempt.stream_closed_reason) == (None, None)
        assert attempt.timeout_at == book.now + 100_000 - TTL_MS

    def test_a_worker_that_was_to_take_it_over_has_to_do_without(self, book):
        execution_id, fence = book.start()
        book.advance(TTL_MS)
        book.run(requests.mark_expired(execution_id))
        book.run(requests.reclaim_grant(execution_id))
        book.run(requests.renew(execution_id, fence))
        assert book.execution(execution_id).grant is None

    @pytest.mark.scenario("LEASE-001")
    def test_without_a_fence_it_is_refused(self, book):
        execution_id, _ = book.start()
        with book.refuses(errors.FenceRequired):
            book.run(requests.renew(execution_id, None))

    @pytest.mark.scenario("LEASE-001")
    @refused_fences
    def test_a_fence_that_is_not_current_is_refused(self, book, situation):
        execution_id, fence, error = situation(book)
        with book.refuses(error):
            book.run(requests.renew(execution_id, fence))

    def test_another_attempt_index_is_refused(self, book):
        execution_id, fence = book.start()
        with book.refuses(errors.StaleLease):
            book.run(requests.renew(execution_id, fence, attempt_index=1))


class TestExpire:
    def test_a_lapsed_lease_is_marked(self, book):
        execution_id, _ = book.start()
        book.advance(TTL_MS)
        assert book.run(requests.mark_expired(execution_id)) == LeaseMarkedExpired()
        assert book.vector(execution_id) == ("active", "lease_expired_reclaimable", *LAPSED)
        assert blocking_detail(book.execution(execution_id)) == "lease expired, awaiting reclaim"
        assert book.execution(execution_id).lease.ended_at == book.now
        assert book.names(Family.LEASE) == ["acquired", "expired"]

    def test_an_execution_with_an_expired_lease_stays_active_and_is_claimed_before_new_work(self, book):
        execution_id, _ = book.start()
        book.advance(TTL_MS)
        [waiting] = [row for row in book.rows(book.create()) if row[0] == "eligible"]
        book.run(requests.mark_expired(execution_id))
        assert book.indexes(execution_id) == {"created", "active", "lapsed", "eligible"}
        [lapsed] = [row for row in book.rows(execution_id) if row[0] == "eligible"]
        assert lapsed[1] == waiting[1]
        assert lapsed[2] == waiting[2] - AGEING_MS_PER_DOUBLING

    def test_the_attempts_stream_is_closed_and_its_time_stops(self, book):
        execution_id, _ = book.start(policy=TIMEOUT)
        book.advance(TTL_MS)
        book.run(requests.mark_expired(execution_id))
        attempt = book.execution(execution_id).attempt
        assert (attempt.stream_closed_at, attempt.stream_closed_reason) == (book.now, "lease_expired")
        assert (attempt.state, attempt.ended_at) == (AttemptLifecycle.STARTED, None)
        assert attempt.timeout_at is None

    @pytest.mark.parametrize(
        ("prepare", "reason"),
        [
            ("unknown", "execution_not_found"),
            ("waiting", "not_active"),
            ("live", "not_yet_expired"),
            ("expired", "already_expired"),
            ("revoked", "already_revoked"),
        ],
    )
    def test_marking_a_lease_that_has_not_expired_changes_nothing(self, book, prepare, reason):
        execution_id = self.prepare(book, prepare)
        with book.unchanged():
            outcome = book.run(requests.mark_expired(execution_id))
        assert outcome == LeaseMarkNotNeeded(reason=reason)

    def prepare(self, book, situation):
        if situation == "unknown":
            return new_execution_id()
        if situation == "waiting":
            return book.create()
        execution_id, _ = book.start()
        if situation == "revoked":
            book.run(requests.revoke(execution_id))
        elif situation == "live":
            book.advance(TTL_MS - 1)
        else:
            book.advance(TTL_MS)
            book.run(requests.mark_expired(execution_id))
        return execution_id


class TestGrace:
    def expired(self, book):
        execution_id, _ = book.start()
        book.advance(TTL_MS)
        book.run(ExpireLeaseArgs(execution_id=execution_id, reclaim_grace_ms=GRACE_MS))
        return execution_id

    def test_until_it_is_over_the_lease_is_not_claimable(self, book):
        execution_id = self.expired(book)
        assert book.vector(execution_id) == ("active", "lease_expired_reclaimable", *LAPSED)
        assert book.indexes(execution_id) == {"created", "active", "lapsed", "due_execution"}
        with book.unchanged():
            assert book.run(EndReclaimGraceArgs(execution_id=execution_id)).action == "kept"

    def test_when_it_is_over_the_lease_is_claimable(self, book):
        execution_id = self.expired(book)
        book.advance(GRACE_MS)
        assert book.run(EndReclaimGraceArgs(execution_id=execution_id)).action == "ended"
        assert book.indexes(execution_id) == {"created", "active", "lapsed", "eligible"}
        with book.unchanged():
            assert book.run(EndReclaimGraceArgs(execution_id=execution_id)).action == "gone"

    def test_nothing_happens_to_an_execution_that_is_gone(self, book):
        with book.unchanged():
            assert book.run(EndReclaimGraceArgs(execution_id=new_execution_id())).action == "gone"


class TestRevoke:
    def test_the_holder_loses_the_lease(self, book):
        execution_id, fence = book.start()
        outcome = book.run(requests.revoke(execution_id), actor="ann")
        assert outcome == LeaseWasRevoked(lease_id=fence.lease_id, lease_epoch=1)
        assert book.vector(execution_id) == ("active", "lease_revoked", *LAPSED)
        assert blocking_detail(book.execution(execution_id)) == "lease revoked: stuck"
        with book.refuses(errors.LeaseRevoked):
            book.run(requests.renew(execution_id, fence))

    def test_a_revoked_execution_is_claimable_at_once_and_its_stream_stays_open(self, book):
        execution_id, _ = book.start()
        book.run(requests.revoke(execution_id))
        assert book.indexes(execution_id) == {"created", "active", "lapsed", "eligible"}
        assert book.execution(execution_id).attempt.stream_closed_at is None

    def test_the_event_of_a_revocation_names_the_actor(self, book):
        execution_id, _ = book.start()
        book.run(requests.revoke(execution_id), actor="ann")
        assert book.names(Family.LEASE) == ["acquired", "revoked"]
        [event] = [event for event in book.events if event.family is Family.OPERATOR]
        assert (event.name, event.data["actor"], event.data["reason"]) == ("lease_revoked", "ann", "stuck")

    @pytest.mark.parametrize("expected", [None, ""])
    def test_without_an_expected_lease_every_lease_matches(self, book, expected):
        execution_id, _ = book.start()
        book.run(requests.revoke(execution_id, expected_lease_id=expected))

    def test_a_revocation_requires_the_expected_lease_and_worker(self, book):
        execution_id, fence = book.start()
        for wrong in ({"expected_lease_id": new_id()}, {"worker_instance_id": "other"}):
            with book.refuses(errors.StaleLease):
                book.run(requests.revoke(execution_id, **wrong))
        book.run(requests.revoke(execution_id, expected_lease_id=fence.lease_id, worker_instance_id=INSTANCE))

    def test_revoking_without_an_active_lease_changes_nothing(self, book):
        waiting, (ended, fence) = book.create(), book.start()
        book.run(requests.complete(ended, fence))
        for execution_id in (waiting, ended):
            with book.unchanged():
                assert book.run(requests.revoke(execution_id)) == LeaseAlreadyGone(reason="no_active_lease")

    def test_an_unknown_execution(self, book):
        with book.refuses(errors.ExecutionNotFound):
            book.run(requests.revoke(new_execution_id()))

    def test_a_lease_that_is_gone_already(self, book):
        execution_id, _ = book.start()
        book.run(requests.revoke(execution_id))
        with book.unchanged():
            outcome = book.run(requests.revoke(execution_id, expected_lease_id=new_id()))
        assert outcome == LeaseAlreadyGone(reason="already_revoked")

    def test_a_lease_past_its_expiry_is_marked_expired_instead(self, book):
        execution_id, _ = book.start()
        book.advance(TTL_MS)
        assert book.run(requests.revoke(execution_id)) == LeaseAlreadyGone(reason="already_expired")
        assert book.names() == ["created", "acquired", "expired"]
        with book.unchanged():
            assert book.run(requests.revoke(execution_id)) == LeaseAlreadyGone(reason="already_expired")


def test_a_wait_for_a_process_extends_the_timeout_once(book):
    execution_id, fence = book.start(policy=TIMEOUT)
    timeout_at = book.execution(execution_id).attempt.timeout_at
    for waited_ms in (300, 300, 500, 400):
        book.run(requests.renew(execution_id, fence, waited_ms=waited_ms))
    assert book.execution(execution_id).attempt.timeout_at == timeout_at + 500


@pytest.mark.parametrize("is_swept", [False, True])
def test_the_time_in_which_a_lease_had_lapsed_does_not_count_towards_the_timeout(book, is_swept):
    execution_id, fence = book.start(policy=TIMEOUT)
    book.advance(TTL_MS + 5_000_000)
    if is_swept:
        book.run(requests.mark_expired(execution_id))
    book.run(requests.renew(execution_id, fence))
    assert book.execution(execution_id).attempt.timeout_at == book.now + 100_000 - TTL_MS


def test_leases_that_lapse_again_and_again_use_up_the_timeout(book):
    execution_id, fence = book.start(policy=TIMEOUT)
    for _ in range(100_000 // TTL_MS + 1):
        book.advance(10 * TTL_MS)
        book.run(requests.renew(execution_id, fence))
    assert book.execution(execution_id).attempt.timeout_at <= book.now
