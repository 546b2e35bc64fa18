"""A dedup record is removed once its window is over, and not before."""

import pytest

from flowfabric.core.commands import ForgetDedupArgs, Settled
from flowfabric.core.records import Dedup
from tests.core.harness import START_MS, new_execution_id


@pytest.fixture
def dedup(book):
    """A remembered answer whose window is over in ten milliseconds."""
    scope = f"{new_execution_id()}/signal"
    found = Dedup(scope=scope, dedup_key="once", digest=b"d", value=b"v", expires_at=START_MS + 10)
    book.put(found)
    return found


def test_a_dedup_record_is_kept_while_its_window_is_open(book, dedup):
    book.advance(9)
    with book.unchanged():
        assert book.run(ForgetDedupArgs(dedup_id=dedup.identity)) == Settled(action="kept")


def test_a_dedup_record_is_removed_when_its_window_is_over(book, dedup):
    book.advance(10)
    assert book.run(ForgetDedupArgs(dedup_id=dedup.identity)) == Settled(action="forgotten")
    assert book.find(Dedup, dedup.identity) is None


def test_forgetting_a_missing_dedup_record_changes_nothing(book, dedup):
    book.advance(10)
    book.run(ForgetDedupArgs(dedup_id=dedup.identity))
    with book.unchanged():
        assert book.run(ForgetDedupArgs(dedup_id=dedup.identity)) == Settled(action="gone")
