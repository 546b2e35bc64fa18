"""A fence is valid while its lease lasts and the store has the writes that it acknowledged."""

import pytest
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.ids import AcknowledgedEntry, FenceWrites
from flowfabric.contracts.journal import CompensationState
from flowfabric.core.rules.shared.fencing import acknowledge_by_era, check_lease, is_leased
from flowfabric.core.work import Envelope, Work, WorkingSet
from tests.core import requests
from tests.core.harness import NAMESPACE, TTL_MS, new_id


def presented(book, era, writes):
    """Return the work of a command whose fence has been checked in this era of the store."""
    execution_id, fence = book.start()
    working_set = WorkingSet()
    working_set.era = era
    work = Work(working_set, Envelope(request_id=new_id(), namespace=NAMESPACE))
    check_lease(work, book.execution(execution_id), replace(fence, writes=writes))
    return work


def test_only_the_whole_fence_holds_a_lease_even_after_its_expiry(book):
    execution_id, fence = book.start()
    book.advance(TTL_MS)
    assert is_leased(book.execution(execution_id), fence)
    for part in ({"lease_id": new_id()}, {"lease_epoch": fence.lease_epoch + 1}, {"attempt_id": new_id()}):
        assert not is_leased(book.execution(execution_id), replace(fence, **part))


@pytest.mark.parametrize("compensation", [{}, {"compensation": CompensationState.REGISTERED}])
@pytest.mark.parametrize("end", [requests.revoke, requests.cancel])
def test_a_fence_holds_no_lease_after_a_revocation_or_a_cancellation(book, end, compensation):
    execution_id, fence = book.start()
    book.run(requests.step(execution_id, fence, **compensation))
    book.run(end(execution_id))
    assert not is_leased(book.execution(execution_id), fence)


def test_a_lost_entry_is_noticed_if_the_era_is_unknown(book):
    execution_id, fence = book.start()
    writes = FenceWrites(entry=AcknowledgedEntry(name="fetch", ordinal=0, recorded_at=book.now, era=0))
    with book.refuses(errors.StaleLease):
        book.run(requests.complete(execution_id, replace(fence, writes=writes)))


def test_an_entry_of_the_current_era_is_trusted_only_if_the_commit_confirms_the_era(book):
    entry = AcknowledgedEntry(name="fetch", ordinal=0, recorded_at=book.now, era=7)
    assert presented(book, 7, FenceWrites(entry=entry)).relies_on_era


@pytest.mark.parametrize(("era", "accepts_era", "answer"), [(7, True, 7), (7, False, 0), (0, True, 0)])
def test_a_write_is_counted_unless_its_holder_accepts_a_known_era(book, era, accepts_era, answer):
    work = presented(book, era, FenceWrites(number=1, oldest_open=1, accepts_era=accepts_era))
    assert acknowledge_by_era(work) == answer
    assert (work.presented_writes is None) == work.relies_on_era == bool(answer)
