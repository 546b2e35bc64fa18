"""Applying the overlap policies of submissions; see ``core.rules.overlap``.

A submission by name learns of its policy only when its rule reads the handler declaration. Every submission
therefore goes to the ordinary rule first, which raises ``NeedsOverlap``.
"""

from collections.abc import Sequence
from typing import Any, Final

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.executions import CancelExecutionArgs, CreateExecutionArgs
from flowfabric.contracts.overlap import OverlapAction
from flowfabric.core.commands import Overlapped, SubmitOverlappingArgs
from flowfabric.core.filters import OVERLAP
from flowfabric.core.indexes import LOCKED, locked_scope
from flowfabric.core.rules.overlap import superseded_by
from flowfabric.core.rules.submissions import NeedsOverlap
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.lists import members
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
    found: dict[tuple[str, OverlapAction], tuple[str, ...]] = {}
    commands = []
    try:
        for index in waiting:
            submission = results[index].submission
            scope = locked_scope(submission.namespace, submission.lock, submission.execution_kind)
            if (scope, submission.overlap.action) not in found:
                found[scope, submission.overlap.action] = await _open_ids(store, scope, submission)
            open_ids = found[scope, submission.overlap.action]
            commands.append(
                (SubmitOverlappingArgs(submission=submission, open_ids=open_ids), requests[index][1])
            )
    except errors.StoreError as error:
        return [error if type(result) is NeedsOverlap else result for result in results]
    for index, outcome in zip(waiting, await engine.decide(commands), strict=True):
        is_refused = isinstance(outcome, Exception)
        results[index] = outcome if is_refused else await _cancel_rest(engine, outcome, requests[index][1])
    return results


async def _open_ids(store: Store | Borrowed, scope: str, submission: CreateExecutionArgs) -> tuple[str, ...]:
    assert submission.overlap is not None
    if submission.overlap.action in (OverlapAction.SKIP, OverlapAction.DEBOUNCE):
        return tuple(members(await store.read_index(LOCKED, scope, limit=NEWEST_ROWS, descending=True)))
    rows: list[tuple[int, str]] = []
    has_more = submission.overlap.action is OverlapAction.CANCEL
    while has_more:
        page = await store.read_index(LOCKED, scope, after=rows[-1] if rows else None, limit=PAGE)
        rows += page
        has_more = len(page) == PAGE
    return tuple(members(rows))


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
