"""Storing a handler's result and its lock's new state, in the commit that ends the execution."""

from flowfabric.contracts.executions import CompleteExecutionArgs
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.records import Execution, ExecutionResult, PendingResult
from flowfabric.core.rules.shared.locks import write_state
lazy from flowfabric.core.work import Work


def store_result(work: Work, execution: Execution, returned: CompleteExecutionArgs | PendingResult) -> None:
    """Store the state and, after a success, the result. ``execution`` is an editable copy that has ended."""
    if returned.writes_state:
        write_state(
            work, execution, returned.state_payload, returned.state_encoding, returned.state_set_after
        )
    if returned.result_payload is not None and execution.outcome is TerminalOutcome.SUCCESS:
        execution.has_result = True
        work.add(
            ExecutionResult(
                execution_id=execution.execution_id,
                generation=execution.replay_count,
                data=returned.result_payload,
                encoding=returned.result_encoding,
            )
        )


def apply_pending_result(work: Work, execution: Execution) -> None:
    """Store the result that was fixed before the ``on_end`` functions, or keep it for a replay.

    The state cannot wait for that replay, which would overwrite the changes of the lock's later holders.
    """
    pending = work.read(PendingResult, execution.execution_id)
    assert pending is not None
    store_result(work, execution, pending)
    if execution.outcome is TerminalOutcome.SUCCESS:
        work.remove(pending)
    else:
        pending = work.edit(pending)
        pending.writes_state, pending.state_payload = False, None
