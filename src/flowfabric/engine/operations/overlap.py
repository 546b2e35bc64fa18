"""Applying the overlap policies of submissions; see ``core.rules.overlap``.

A submission by name learns of its policy only when its rule reads the handler declaration. Every submission
therefore goes to the ordinary rule first, which raises ``NeedsOverlap``.
"""

from collections.abc import Sequence
from itertools import count
from typing import Any, Final

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.executions import CancelExecutionArgs
from flowfabric.contracts.overlap import OverlapAction
from flowfabric.contracts.tenants import tenant_of
from flowfabric.core.commands import Overlapped, SubmitOverlappingArgs
from flowfabric.core.filters import OVERLAP
from flowfabric.core.indexes import LOCKED, locked_scope
from flowfabric.core.records import Execution
from flowfabric.core.rules.overlap import superseded_by
from flowfabric.core.rules.submissions import NeedsOverlap
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.lists import load_all, members
from flowfabric.stores.base import Borrowed, Store
lazy from flowfabric.engine.operations.submissions import Decider

NEWEST_ROWS: Final = 8
"""The number of open executions that ``skip`` and ``Debounce`` consider, from the newest one."""
PAGE: Final = 500


async def with_overlaps(
    engine: Decider,
    store: Store | Borrowed,
    requests: Sequence[tuple[Command[Any], Envelope]],
    results: list[Any],
) -> list[Any]:
    """Replace each ``NeedsOverlap`` among the results of some requests by the submission's outcome."""
    waiting = [index for index, result in enumerate(results) if type(result) is NeedsOverlap]
    if not waiting:
        return results
    found: dict[tuple[str, OverlapAction, str | None], tuple[str, ...]] = {}
    commands = []
    try:
        for index in waiting:
            submission = results[index].submission
            scope = locked_scope(submission.namespace, submission.lock, submission.execution_kind)
            search = scope, submission.overlap.action, tenant_of(submission.tags)
            if search not in found:
                found[search] = await _open_ids(store, *search)
            open_ids = found[search]
            commands.append(
                (SubmitOverlappingArgs(submission=submission, open_ids=open_ids), requests[index][1])
            )
    except errors.StoreError as error:
        return [error if type(result) is NeedsOverlap else result for result in results]
    for index, outcome in zip(waiting, await engine.decide(commands), strict=True):
        is_refused = isinstance(outcome, Exception)
        results[index] = outcome if is_refused else await _cancel_rest(engine, outcome, requests[index][1])
    return results


async def _open_ids(
    store: Store | Borrowed, scope: str, action: OverlapAction, tenant: str | None
) -> tuple[str, ...]:
    """Return the open executions of a lock and kind that the rule looks at, besides those in ``NewestRun``.

    ``cancel`` needs all of its tenant's. ``skip`` needs the newest of them, and looks through one page for
    those; beyond it, a run that was submitted without an overlap policy is not found.
    """
    if action is OverlapAction.BATCH:
        return ()
    rows = await store.read_index(LOCKED, scope, limit=NEWEST_ROWS, descending=True)
    if action is OverlapAction.DEBOUNCE or len(rows) < NEWEST_ROWS:
        return tuple(members(rows))
    # Other tenants' runs are left out here, or each of their transitions would conflict with the rule.
    own: list[str] = []
    for pages in count():
        executions = await load_all(store, Execution, members(rows))
        own += [execution.execution_id for execution in executions if tenant_of(execution.tags) == tenant]
        if action is OverlapAction.SKIP and (pages or len(own) == NEWEST_ROWS):
            return tuple(own[:NEWEST_ROWS])
        rows = await store.read_index(LOCKED, scope, after=rows[-1], limit=PAGE, descending=True)
        if not rows:
            break
    return tuple(own)


async def _cancel_rest(engine: Decider, outcome: Overlapped, envelope: Envelope) -> Any:
    """Cancel the executions that a submission's commit has left, and return its result or the first error."""
    if not outcome.to_cancel:
        return outcome.result
    reason = superseded_by(outcome.result.execution_id)
    cancellations = [
        (CancelExecutionArgs(execution_id=execution_id, reason=reason, source=OVERLAP), envelope)
        for execution_id in outcome.to_cancel
    ]
    has_ended = errors.ExecutionNotActive, errors.ExecutionNotFound
    failures = (
        result
        for result in await engine.decide(cancellations)
        if isinstance(result, Exception) and not isinstance(result, has_ended)
    )
    return next(failures, outcome.result)
