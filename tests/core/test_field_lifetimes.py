"""The fields of an execution that a replay, a fork and a restart keep, as ``field_lifetimes.txt`` lists them.

A distinctive value is planted in one field at a time, and the real rule decides what becomes of it.
"""

from pathlib import Path
from typing import get_args, get_type_hints

import pytest
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts import ForkExecutionArgs, RecordStepArgs
from flowfabric.contracts.branches import HeadroomWait
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.overlap import OverlapAction, OverlapPolicy
from flowfabric.contracts.replies import AwaitedValue
from flowfabric.contracts.rounds import NextRound
from flowfabric.contracts.states import BlockingReason, LifecyclePhase, TerminalOutcome
from flowfabric.core import records
from flowfabric.core.commands import CopyJournalArgs
from flowfabric.core.records import Execution, JournalRecord, key_for
from flowfabric.core.rules.shared.transitions import pause_blocker
from flowfabric.core.vocabulary import Continuation, GrantKind
from flowfabric.core.work import Envelope
from tests.core import requests
from tests.core.harness import START_MS, new_execution_id, new_id

LINES = Path(__file__).with_name("field_lifetimes.txt").read_text("utf-8").splitlines()
(_, *OPERATIONS), *ROWS = (cells for line in LINES if (cells := line.partition("#")[0].split()))
HINTS = get_type_hints(Execution)

OTHER_ID, LATER = new_execution_id(), 2 * START_MS
NOT_PLANTED = {"execution_id", "phase", "outcome", "lease", "attempt"}
"""The commands are accepted only with the values that these fields really have."""
BY_TYPE = {int: 3, str: "planted", bytes: b"planted", tuple[str, ...]: (OTHER_ID,), tuple[int, ...]: (3,)}
BY_NAME = {
    "awaited_headroom": (HeadroomWait(budget_id=new_id(), dimension="cents", amount=1),),
    "awaited_values": (AwaitedValue(execution_id=OTHER_ID),),
    "background_failures": (("'mail'", "OSError"),),
    "blockers": (pause_blocker("planted"),),
    "budget_wait_times": {new_id(): START_MS},
    "cancelled_from": LifecyclePhase.SUSPENDED,
    "continuation": Continuation.RETRY,
    "deadline_at": LATER,
    "earlier_requests": (records.LastRequest("planted", b""),),
    "first_drift": ("step", 0),
    "first_original_id": OTHER_ID,
    "fixed_inputs": records.FixedInputs((0,), 1, START_MS),
    "flow_id": new_id(),
    "forked_lock": records.LockUse(name="account", request_number=3, follows_state=True),
    "grant": records.Grant(
        kind=GrantKind.CLAIM, worker_id="w", worker_instance_id="w", created_at=0, expires_at=1
    ),
    "hold_back": records.HoldBack(reason="planted"),
    "input_binding": InputBinding(positional=("order",)),
    "failing": (records.FailingCall(error="down", reason_id="id", since=1, failed_at=1, next_try_at=LATER),),
    "last_request": records.LastRequest("planted", b""),
    "left_step_names": (("book", False),),
    "lock": records.LockUse(name="account", request_number=3),
    "overlap": records.OverlapUse(
        newest_id="newest", policy=OverlapPolicy(action=OverlapAction.SKIP), submissions=3
    ),
    "parent": records.ParentLink(execution_id=OTHER_ID, group=0, position=0, depth=0, lease_epoch=1),
    "policy": requests.retries(3),
    "released": records.ReleasedLease(
        lease_id=new_id(), epoch=0, attempt_id=new_id(), operation="", outcome=b""
    ),
    "required_capabilities": (records.handler_for("kind"), "gpu"),
    "retention_hold": records.RetentionHold(period="failed", since=0),
    "rollback": records.Rollback(outcome=TerminalOutcome.FAILED, requested_at=0, lease_epoch=0),
    "round": records.Round(first_child=3),
    "shared_children": ((OTHER_ID, b"\x01"),),
    "stopping": (records.StoppingHandler(ticket="ticket", lease_id=new_id(), ttl_ms=1, until=LATER),),
    "submitted_deadline_at": LATER,
    "suspended_reason": BlockingReason.WAITING_FOR_SIGNAL,
    "tags": {"customer": "ada"},
}


def prepare(book, operation):
    """Return a run with one step, the operation's command for it, and the id of the run that continues."""
    execution_id, fence = book.start()
    book.run(
        RecordStepArgs(
            execution_id=execution_id, fence=fence, attempt_index=0, name="a", ordinal=0, value=b""
        )
    )
    continuing_id = execution_id
    if operation == "restart":
        command = requests.complete(execution_id, fence, next_round=NextRound(input_payload=b"next"))
    else:
        book.run(requests.fail(execution_id, fence))
        command = requests.replay(execution_id, keep_journal=operation == "keep_journal")
    if operation == "fork":
        continuing_id, prefix = new_execution_id(), key_for(JournalRecord, "")
        entries = tuple(key.removeprefix(prefix) for key in book.data if key.startswith(prefix))
        request = ForkExecutionArgs(execution_id=execution_id, step="b")
        command = CopyJournalArgs(
            request=request, fork_id=continuing_id, entries=entries, offset=0, is_last=True
        )
    book.create(execution_id=OTHER_ID)
    book.advance(10)
    return book.execution(execution_id), command, continuing_id


def planted_value(execution, field):
    hint = HINTS[field]
    if field in NOT_PLANTED:
        return getattr(execution, field)
    if hint is bool:
        return not getattr(execution, field)
    value = BY_NAME.get(field) or BY_TYPE.get(get_args(hint)[0] if type(None) in get_args(hint) else hint)
    assert value, f"add a value for {field} to BY_NAME"
    return value


def measure(book, operation):
    """Return what the operation does to each field."""
    before, command, continuing_id = prepare(book, operation)

    def after(**planted):
        book.put(replace(before, **planted))
        work, _ = book.decide(command, Envelope(request_id="operation", namespace=None))
        return work.writes[key_for(Execution, continuing_id)]

    def fate(field):
        value = planted_value(before, field)
        try:
            result = after(**{field: value})
        except errors.ExecutionNotFound, errors.ReplayNotAllowed:
            return "prevents"
        if result.phase is not usual.phase or (operation == "restart" and result.round is None):
            return "prevents"
        if (getattr(usual, field), getattr(result, field)) == (getattr(before, field), value):
            return "kept"
        return "reset" if getattr(result, field) == getattr(usual, field) else "derived"

    usual = after()
    return {field: fate(field) for field in Execution.__struct_fields__}


def test_the_table_has_every_field_once():
    assert sorted(field for field, *_ in ROWS) == sorted(Execution.__struct_fields__)


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_field_is_kept_or_reset_as_the_table_says(book, operation):
    assert measure(book, operation) == {field: fates[OPERATIONS.index(operation)] for field, *fates in ROWS}
