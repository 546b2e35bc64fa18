"""Deleting finished executions and flows on request, with all the data that they hold."""

from flowfabric.contracts.base import Command, Outcome
from flowfabric.contracts.ids import Amount, ExecutionId, FlowId, Text


class ExecutionsDeleted(Outcome, tag="Deleted"):
    """The runs are gone, or would be if the command were not a dry run."""

    executions: Amount
    """The number of executions, including descendants and failure hooks."""
    is_merged: bool = False
    """Whether the execution holds several submissions, which are deleted together."""


class DeleteExecutionArgs(Command[ExecutionsDeleted]):
    """Delete an ended run and its attached descendants now, ignoring the retention periods.

    Its idempotency key is freed, and its events lose their tags and texts.
    """

    execution_id: ExecutionId
    reason: Text = ""
    """The reason for the deletion, recorded in the operator log."""
    dry_run: bool = False
    """Whether to only check that the execution can be deleted, and to count."""


class DeleteFlowArgs(Command[ExecutionsDeleted]):
    """Delete a flow whose members have all ended, and each member as ``DeleteExecutionArgs`` does."""

    flow_id: FlowId
    reason: Text = ""
    dry_run: bool = False
