"""Usage reports that need no lease, for the conformance suite and the model."""

from typing import Any

from flowfabric.contracts.budgets import ReportUsageArgs
from flowfabric.contracts.ids import BudgetId, ExecutionId, LeaseFence


def spent_by(budget_id: BudgetId, execution_id: ExecutionId, tokens: int, **fields: Any) -> ReportUsageArgs:
    """Build a late report of token usage, which counts for an execution in any state."""
    ended = "00000000-0000-4000-8000-000000000000"
    return ReportUsageArgs(
        budget_id=budget_id,
        execution_id=execution_id,
        fence=LeaseFence(lease_id=ended, lease_epoch=1, attempt_id=ended),
        dimensions=("tokens",),
        deltas=(tokens,),
        is_late=True,
        **fields,
    )
