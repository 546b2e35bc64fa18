"""Read-only rules that return information about a single execution."""

from typing import Protocol

from flowfabric.contracts.reads import (
    AttemptSummary,
    DescribeExecutionArgs,
    ExecutionContext,
    ExecutionInfo,
    ExecutionSnapshot,
    LeaseSummary,
    ReadExecutionContextArgs,
    ReadExecutionInfoArgs,
    ReadExecutionStateArgs,
)
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.states import BlockingReason, PublicState
from flowfabric.core.filters import FAILURES, failing_try_of, failure_step_of, matches, successor_of
from flowfabric.core.projection import project
from flowfabric.core.records import Execution, ExecutionResult, Key, Payload, key_for
from flowfabric.core.registry import rule
from flowfabric.core.rules.executions.history import tracebacks_of
from flowfabric.core.rules.lanes import with_lane_blocker
from flowfabric.core.rules.rollback.compensations import rollback_info
from flowfabric.core.rules.suspensions.resume import current_suspension, describe_wait
from flowfabric.core.state import (
    blocking_detail,
    blocking_reason,
    first_blocker,
    is_terminal,
    public_state,
    state_vector,
    with_reason_code,
)
from flowfabric.core.vocabulary import LeaseState
from flowfabric.errors import ExecutionNotFound
lazy from flowfabric.core.work import Work


class ExecutionCommand(Protocol):
    """A command that has an ``execution_id``."""

    @property
    def execution_id(self) -> str:
        """The id of the target execution."""


def find_execution(work: Work, args: ExecutionCommand) -> Execution | None:
    """Return the command's execution, or None if it does not exist in the caller's namespace."""
    execution = work.read(Execution, args.execution_id)
    namespace = work.envelope.namespace
    if execution is None or execution.removing_since is not None:
        return None
    return execution if namespace in (None, execution.namespace) else None


@rule(DescribeExecutionArgs, query=True)
def describe_execution(work: Work, args: DescribeExecutionArgs) -> ExecutionSnapshot | None:
    """Return a snapshot of an execution with its attempt, lease and waitpoint, or None if not found."""
    execution = find_execution(work, args)
    if execution is None:
        return None
    execution = with_lane_blocker(work, execution)
    reason: str = blocking_reason(execution)
    detail = display_detail(work, execution)
    if (blocker := first_blocker(execution)) is not None and blocker.code:
        reason, detail = blocker.code, blocker.detail
    attempt = execution.attempt
    return project(
        ExecutionSnapshot,
        execution,
        public_state=public_state(execution),
        blocking_reason=None if reason is BlockingReason.NONE else reason,
        blocking_detail=detail or None,
        current_attempt=None
        if attempt is None
        else AttemptSummary(attempt_id=attempt.attempt_id, attempt_index=attempt.attempt_index),
        current_lease=_lease_summary(execution),
        current_waitpoint=execution.waitpoint_id,
        total_attempt_count=execution.attempt_count,
        required_capabilities=execution.capabilities,
    )


def _lease_summary(execution: Execution) -> LeaseSummary | None:
    lease, attempt = execution.lease, execution.attempt
    if lease is None or attempt is None or lease.state is not LeaseState.HELD:
        return None
    return LeaseSummary(
        lease_epoch=lease.epoch,
        worker_instance_id=lease.worker_instance_id,
        expires_at=lease.expires_at,
        lease_id=lease.lease_id,
        attempt_index=attempt.attempt_index,
        last_heartbeat_at=lease.last_renewed_at,
    )


@rule(ReadExecutionInfoArgs, query=True)
def read_execution_info(work: Work, args: ReadExecutionInfoArgs) -> ExecutionInfo | None:
    """Return an execution's details, including its full state vector, or None if not found."""
    execution = find_execution(work, args)
    if execution is None:
        return None
    execution = with_lane_blocker(work, execution)
    return project(
        ExecutionInfo,
        execution,
        state_vector=state_vector(execution),
        public_state=public_state(execution),
        current_attempt_index=current_attempt_index(execution),
        blocking_detail=display_detail(work, execution),
    )


def display_detail(work: Work, execution: Execution) -> str:
    """Return the operator-facing detail for ``blocking_reason``, or "" if the execution is not blocked.

    For a suspended execution, the detail includes the reason code and the id of each open waitpoint, which
    clients need in order to send a signal.
    """
    suspension = current_suspension(work, execution)
    if suspension is None:
        return blocking_detail(execution)
    return with_reason_code(f"suspended: {describe_wait(work, suspension)}", suspension.reason_code)


def current_attempt_index(execution: Execution) -> int:
    """Return the index of the current attempt, or 0 before the first claim."""
    return 0 if execution.attempt is None else execution.attempt.attempt_index


@rule(ReadExecutionStateArgs, query=True)
def read_execution_state(work: Work, args: ReadExecutionStateArgs) -> PublicState | None:
    """Return an execution's public state, or None if the execution is not found."""
    execution = find_execution(work, args)
    return None if execution is None else public_state(with_lane_blocker(work, execution))


def first_result(args: ExecutionCommand) -> tuple[Key, ...]:
    """Return the key of the result record to prefetch, assuming that the execution was never replayed."""
    return (key_for(ExecutionResult, f"{args.execution_id}/0"),)


def result_of(work: Work, execution: Execution) -> ExecutionResult | None:
    """Return the result record of the execution's latest generation, or None if it has no result."""
    if not execution.has_result:
        return None
    return work.read(ExecutionResult, f"{execution.execution_id}/{execution.replay_count}")


@rule(ReadExecutionContextArgs, reads=lambda args: (key_for(Payload, args.execution_id),), query=True)
def read_execution_context(work: Work, args: ReadExecutionContextArgs) -> ExecutionContext:
    """Return the input, kind and tags that an execution's handler receives."""
    execution = work.execution(args.execution_id)
    payload = work.read(Payload, args.execution_id)
    return ExecutionContext(
        input_payload=b"" if payload is None else payload.data,
        execution_kind=execution.execution_kind,
        tags=execution.tags,
    )


def _run_keys(args: ReadRunArgs) -> tuple[Key, ...]:
    return (
        (*first_result(args), key_for(Payload, args.execution_id)) if args.with_input else first_result(args)
    )


@rule(ReadRunArgs, reads=_run_keys, query=True)
def read_run(work: Work, args: ReadRunArgs) -> RunView:
    """Return an execution's state and progress and, once it has ended, its result or failure."""
    execution = work.execution(args.execution_id)
    shown = with_lane_blocker(work, execution)
    if args.filter is not None and not matches(shown, args.filter.at(work.now)):
        raise ExecutionNotFound(execution_id=args.execution_id)
    result = result_of(work, execution) if is_terminal(execution) else None
    has_failed, attempt, traceback = execution.outcome in FAILURES, execution.attempt, ""
    payload = work.read(Payload, args.execution_id) if has_failed or args.with_input else None
    if has_failed and attempt is not None and attempt.generation == execution.replay_count:
        [traceback] = tracebacks_of(work, execution, [attempt])
    return RunView(
        execution_id=execution.execution_id,
        execution_kind=execution.execution_kind,
        public_state=public_state(shown),
        current_attempt_index=current_attempt_index(execution),
        total_attempt_count=execution.attempt_count,
        generation=execution.replay_count,
        result=None if result is None else result.data,
        result_encoding=None if result is None else result.encoding,
        failure_reason=execution.failure_reason,
        failure_category=execution.failure_category,
        cancellation_reason=execution.cancellation_reason,
        rollback=rollback_info(execution),
        progress_pct=execution.progress_pct,
        progress_message=execution.progress_message,
        progress_position=execution.progress_position,
        notes_version=execution.notes_version,
        completed_at=execution.completed_at,
        failure_step=failure_step_of(execution),
        failure_traceback=traceback,
        input=None if payload is None else payload.data,
        input_encoding=None if payload is None else execution.payload_encoding,
        idempotency_key=execution.idempotency_key or None,
        tags=execution.tags,
        created_at=execution.created_at,
        running_steps=execution.running_steps,
        input_name=execution.input_name,
        input_binding=execution.input_binding,
        failing=failing_try_of(execution),
        open_waitpoint_ids=execution.open_waitpoint_ids,
        superseded_by=successor_of(execution),
        needed_lock=None if execution.lock is None or is_terminal(execution) else execution.lock.name,
    )
