"""The lease of a running handler whose run is to be rolled back."""

import pytest

from flowfabric import errors
from flowfabric.contracts import BeginRollbackArgs, PauseExecutionArgs, RecordStepArgs
from flowfabric.contracts.journal import CompensationState
from tests.core import requests


def compensated(book):
    execution_id, fence = book.start()
    held = {"execution_id": execution_id, "fence": fence}
    registered = CompensationState.REGISTERED
    book.run(
        RecordStepArgs(**held, attempt_index=0, name="refund", ordinal=0, value=b"", compensation=registered)
    )
    return execution_id, fence


@pytest.mark.parametrize("report", [requests.complete, requests.fail, requests.hold_back])
def test_a_cancelled_handler_cannot_end_its_run_before_the_rollback(book, report):
    execution_id, fence = compensated(book)
    book.run(requests.cancel(execution_id))

    with book.refuses(errors.LeaseRevoked) as refusals:
        book.run(report(execution_id, fence))

    assert refusals[0].details["awaits_rollback"]
    book.run(BeginRollbackArgs(execution_id=execution_id, fence=fence))
    assert book.execution(execution_id).lease is None


def test_a_pause_that_was_requested_earlier_does_not_delay_the_rollback(book):
    execution_id, fence = compensated(book)
    book.run(PauseExecutionArgs(execution_id=execution_id, reason="suspicious"))
    book.run(requests.cancel(execution_id))
    book.run(BeginRollbackArgs(execution_id=execution_id, fence=fence))
    assert "eligible" in book.indexes(execution_id)
