"""Grouping and counting failing executions. Each marker is checked against its execution."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric.contracts.counts import FailureReason
from flowfabric.core import filters, indexes
from flowfabric.core.journal.roles import step_title
from flowfabric.core.outlines import FIELDS_OF_CONDITION
from flowfabric.core.state import public_state
from flowfabric.engine.operations.lists import load_outlines, members

if TYPE_CHECKING:
    from flowfabric.contracts.filters import ExecutionFilter
    from flowfabric.core.outlines import Outline
    from flowfabric.engine.context import Context
    from flowfabric.engine.operations.search import Search

GROUPED_MAX: Final = 10_000
CHECKED_MAX: Final = 1_000
"""The number of a namespace's markers that a gauge checks. Further markers are counted unchecked."""
EXAMPLES: Final = 4


async def failing_reasons(search: Search, criteria: ExecutionFilter) -> list[FailureReason]:
    """Group the newest failing executions that match a filter, most frequent first."""
    scan = await search.scan(replace(criteria, failing=True), None, GROUPED_MAX)
    groups: dict[tuple[str, str], list[Outline]] = defaultdict(list)
    for execution in await scan.outlines(f"execution_kind {FIELDS_OF_CONDITION['state']}"):
        groups[execution.namespace, execution.failing[0].reason_id].append(execution)
    reasons = []
    for (namespace, reason_id), executions in groups.items():
        executions.sort(key=lambda one: one.failing[0].failed_at, reverse=True)
        calls = [one.failing[0] for one in executions]
        examples = (*calls[:EXAMPLES], calls[-1])
        reasons.append(
            FailureReason(
                reason_id=reason_id,
                namespace=namespace,
                kind=executions[0].execution_kind,
                state=public_state(executions[0]),
                step=filters.common_text(*(step_title(one.name) for one in examples)),
                text=filters.common_text(*(one.error for one in examples)),
                count=len(calls),
                exact=scan.next_cursor is None,
                first_at=min(one.since for one in calls),
                last_at=calls[0].failed_at,
                last_execution_id=executions[0].execution_id,
                next_try_at=min(one.next_try_at for one in calls),
            )
        )
    return sorted(reasons, key=lambda reason: (reason.count, reason.last_at), reverse=True)


async def count_left_markers(engine: Context, namespace: str) -> int:
    """Return how many of a namespace's oldest markers belong to no failing execution any more."""
    ids = members(await engine.store.read_index(indexes.FAILING, namespace, limit=CHECKED_MAX))
    executions = await load_outlines(engine, ids, namespace, FIELDS_OF_CONDITION["failing"])
    return len(ids) - sum(bool(one.failing) for one in executions.values())
