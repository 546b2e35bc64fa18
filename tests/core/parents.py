"""Commands that take executions and their children through their lives, and deliver the outbox."""

from __future__ import annotations

from flowfabric.contracts.children import ReadChildGroupArgs, SubmitChildrenArgs
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.ids import OPERATOR_OVERRIDE, LeaseFence
from flowfabric.contracts.journal import JOURNAL_FORMAT, CompensationState
from flowfabric.contracts.rollback import BeginRollbackArgs
from flowfabric.core.commands import DeliverMessageArgs, FollowLockArgs, UpdateLockArgs
from flowfabric.core.records import Message, child_id, decode_record
from flowfabric.core.state import public_state
from tests.core import requests
from tests.core.harness import LANE, NAMESPACE, new_execution_id

FORMATS = frozenset(range(1, JOURNAL_FORMAT + 1))


def submission(**fields):
    """A submission; any argument can be given."""
    defaults = {
        "execution_id": new_execution_id(),
        "namespace": NAMESPACE,
        "lane_id": LANE,
        "execution_kind": "kind",
        "input_payload": b"[1]",
        "priority": 0,
        "creator_identity": "tests",
    }
    return CreateExecutionArgs(**defaults | fields)


def held(book, execution_id):
    """The arguments that identify an execution's lease. The execution is claimed if it has none."""
    if book.execution(execution_id).lease is None:
        book.claim(execution_id, journal_formats=FORMATS)
    lease, attempt = book.lease(execution_id), book.attempt(execution_id)
    epoch = book.execution(execution_id).lease_epoch
    fence = LeaseFence(lease_id=lease.lease_id, lease_epoch=epoch, attempt_id=attempt.attempt_id)
    return {"execution_id": execution_id, "fence": fence, "attempt_index": attempt.attempt_index}


def submit(book, parent, count=1, child=None, **fields):
    """Submit children as the parent's handler. Returns the ids of the whole group."""
    defaults = {"name": "children", "ordinal": 0, "size": count, "children": (child or submission(),) * count}
    entry = book.run(SubmitChildrenArgs(**held(book, parent) | defaults | fields)).entry
    created_at = book.execution(parent).created_at
    return [child_id(parent, created_at, entry.group + position) for position in range(entry.size)]


def messages(book):
    """The ids of the messages in the outbox."""
    records = [decode_record(key, data) for key, data in book.data.items()]
    return [record.identity for record in records if isinstance(record, Message)]


def deliver(book):
    """Deliver messages until the outbox is empty."""
    for _ in range(20):
        if not (pending := messages(book)):
            return
        for message_id in pending:
            book.run(DeliverMessageArgs(message_id=message_id))
    raise AssertionError("the outbox does not become empty")


def complete(book, execution_id, **fields):
    """Complete an execution or its rollback, and empty the outbox."""
    book.run(requests.complete(**held(book, execution_id), **fields))
    deliver(book)


def fail(book, execution_id, **fields):
    """Fail an execution, and empty the outbox."""
    book.run(requests.fail(**held(book, execution_id), **fields))
    deliver(book)


def cancel(book, execution_id):
    """Cancel an execution as a client, and empty the outbox."""
    book.run(requests.cancel(execution_id, source=OPERATOR_OVERRIDE))
    deliver(book)


def replay(book, execution_id, **fields):
    """Replay an execution, by default with its journal, and empty the outbox."""
    book.run(requests.replay(execution_id, **{"keep_journal": True} | fields))
    deliver(book)


def register(book, execution_id, **fields):
    """Record a step that has a compensation."""
    book.run(requests.step(**held(book, execution_id), compensation=CompensationState.REGISTERED, **fields))


def roll_back(book, execution_id):
    """Stop the handler if it still runs, and finish the pending rollback."""
    if book.execution(execution_id).lease is not None:
        book.run(BeginRollbackArgs(execution_id=execution_id, fence=held(book, execution_id)["fence"]))
    complete(book, execution_id)


def group_of(book, parent, **fields):
    """The view of the parent's first group."""
    return book.run(ReadChildGroupArgs(execution_id=parent, group=0, **fields))


def states(book, *execution_ids):
    """The public state of each execution."""
    return [public_state(book.execution(execution_id)) for execution_id in execution_ids]


def take_lock(book, execution_id):
    """Give an execution its lock, which must be free."""
    execution = book.execution(execution_id)
    for command in (UpdateLockArgs, FollowLockArgs):
        book.run(command(lock_id=execution.lock_id, ticket=execution.ticket))
