"""A handler that declares its signals also gets those that it waits for."""

import pytest
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.signals import SignalEffect
from tests.core.mailbox import send, wait
from tests.core.waits import fresh, pending, seed

POLICY = ExecutionPolicy(signal_schemas={"paid": '{"type": "integer"}'})


@pytest.mark.parametrize(
    ("schema", "valid", "invalid"), [("", b"1", b'"one"'), ('{"type": "string"}', b'"one"', b"1")]
)
def test_the_declared_schema_applies_unless_the_wait_has_its_own(book, schema, valid, invalid):
    seed(book)
    execution_id, fence = book.start(policy=POLICY)
    wait(book, execution_id, fence, waitpoints=(replace(fresh(), payload_schema=schema),))
    with book.refuses(errors.InvalidInput):
        send(book, execution_id, payload=invalid, payload_encoding="json")
    effect = send(book, execution_id, payload=valid, payload_encoding="json")
    assert effect is SignalEffect.RESUME_CONDITION_SATISFIED


@pytest.mark.parametrize("key", ["shipped", "shipped:2"])
def test_the_signal_of_a_pending_waitpoint_needs_no_declaration(book, key):
    seed(book)
    execution_id, fence = book.start(policy=POLICY)
    with book.refuses(errors.InvalidInput):
        send(book, execution_id, "shipped")
    pending(book, execution_id, fence, waitpoint_key=key)
    assert send(book, execution_id, "shipped") is SignalEffect.BUFFERED_FOR_PENDING_WAITPOINT


def test_an_unknown_name_is_refused_with_the_declared_and_the_awaited_names(book):
    seed(book)
    execution_id, fence = book.start(policy=POLICY)
    wait(book, execution_id, fence, "shipped")
    with book.refuses(errors.InvalidInput) as refusals:
        send(book, execution_id, "sent")
    assert "'paid', 'shipped'" in str(refusals[0])
