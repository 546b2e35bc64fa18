"""The fence of a handler whose run is to be rolled back."""

import pytest

from flowfabric import errors
from flowfabric.contracts import BeginRollbackArgs, RecordStepArgs
from flowfabric.contracts.journal import CompensationState
from tests.core import requests


@pytest.mark.parametrize("report", [requests.complete, requests.fail, requests.hold_back])
def test_a_cancelled_handler_cannot_end_its_run_before_the_rollback(book, report):
    execution_id, fence = book.start()
    held = {"execution_id": execution_id, "fence": fence}
    registered = CompensationState.REGISTERED
    book.run(
        RecordStepArgs(**held, attempt_index=0, name="refund", ordinal=0, value=b"", compensation=registered)
    )
    book.run(requests.cancel(execution_id))

    with book.refuses(errors.LeaseRevoked) as refusals:
        book.run(report(execution_id, fence))

    assert refusals[0].details["awaits_rollback"]
    book.run(BeginRollbackArgs(**held))
    assert book.execution(execution_id).lease is None
