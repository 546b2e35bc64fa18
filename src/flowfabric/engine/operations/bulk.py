"""Executing bulk actions in rounds.

A round selects some executions, saves the selection, acts on each execution, and saves the resulting counts.
Request ids are derived from the bulk action's id, so a round that is repeated after a crash gets the stored
results, and nothing is done or counted twice.

A question about at most 1,000 runs remembers which they were. Without that, times decide: a run that has left
its ``state`` and returned is skipped, and a tag that was set since goes unnoticed.
"""

from collections import Counter
from typing import Any, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.blocking import PauseExecutionArgs, UnpauseExecutionArgs
from flowfabric.contracts.bulk import (
    AdvanceBulkArgs,
    BulkAct,
    BulkPreview,
    BulkRefusal,
    BulkView,
    ListBulksArgs,
    ListBulksPage,
    PreviewBulkArgs,
    StartBulkArgs,
)
from flowfabric.contracts.executions import CancelExecutionArgs, ReplayExecutionArgs
from flowfabric.contracts.failing import RunNowArgs, RunNowResult
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.states import PublicState, TerminalOutcome
from flowfabric.contracts.waivers import WaiveExecutionArgs, WaiverEffect
from flowfabric.core import indexes
from flowfabric.core.commands import SaveBulkArgs
from flowfabric.core.filters import ended_or_created_at, matching_since
from flowfabric.core.outlines import MATCHING_SINCE_FIELDS, Outline
from flowfabric.core.records import Bulk, BulkProgress, spread_identity
from flowfabric.core.rules.bulk import view_of
from flowfabric.core.rules.shared.debounce import submission_order
from flowfabric.core.state import is_paused, is_terminal, public_state
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.deletions import delete_executions
from flowfabric.engine.operations.lists import (
    EXAMINED_PER_CALL,
    load_executions,
    load_one,
    load_outlines,
    newest_records,
)
from flowfabric.engine.operations.registry import decide_one, operation
from flowfabric.engine.operations.replay_order import in_replay_order
from flowfabric.engine.operations.search import Search, summarize
lazy from flowfabric.engine.context import Context

ROUND: Final = 256
REFUSALS_KEPT: Final = 100
EXAMPLES: Final = 3
EFFECTS_MAX: Final = 20
ENDED_LATER: Final = (
    "The run ended after the deletion was requested, so it was kept. Delete again to remove it."
)
PREVIEWED_FIELDS: Final = (
    f"{MATCHING_SINCE_FIELDS} overlap outcome blockers cancelled_by pause_reason hold_back"
)
ON_ENDED: Final = (BulkAct.REPLAY, BulkAct.DELETE)
PASSES_OVER_OPEN_WORK: Final = 2
"""The number of scans that a bulk action makes over unfinished executions.

The first follows the queues, so it is quick, but can miss an execution that moves. The second is a complete
search, which misses none. ``run_now`` makes only the second: a run that has failed again would match again,
and use up its tries.
"""


@operation(PreviewBulkArgs)
async def preview_bulk(engine: Context, args: PreviewBulkArgs, envelope: Envelope) -> BulkPreview:
    """Count the executions that a bulk action would affect."""
    criteria = args.filter.at(await engine.store.now())
    search = await Search.begin(engine, envelope.namespace)
    scan = await search.scan(_candidates(args.act, criteria), args.cursor, EXAMINED_PER_CALL)
    ids, times, children, merged, completed, later, paused = list[str](), list[int](), 0, 0, 0, 0, 0
    effects = Counter[str]()
    async for matches in scan.batches(PREVIEWED_FIELDS):
        candidates = _unless_completed(matches) if args.skips_completed and not criteria.state else matches
        completed += len(matches) - len(candidates)
        selected, skipped = await _select(search, args.act, criteria, candidates)
        later += len(selected)
        selected = _asked_about(args, criteria, selected)
        later -= len(selected)
        ids += [one.execution_id for one in selected]
        times += map(ended_or_created_at, selected)
        children += skipped
        paused += sum(map(is_paused, selected))
        merged += sum(one.overlap.submissions > 1 for one in selected if one.overlap is not None)
        if args.act is BulkAct.WAIVE:
            effects.update(one.if_waived for one in selected)
    examples = await search.load(ids[:EXAMPLES])
    return BulkPreview(
        count=len(times),
        exact=scan.next_cursor is None,
        examples=await summarize(engine, examples, with_input=True),
        oldest_at=min(times, default=None),
        next_cursor=scan.next_cursor,
        children_left_out=children,
        completed_left_out=completed,
        later_left_out=later,
        merged=merged,
        paused=paused,
        execution_ids=tuple(ids) if args.with_ids else (),
        effects=tuple(
            WaiverEffect(if_waived=text, count=count) for text, count in effects.most_common(EFFECTS_MAX)
        ),
    )


@operation(StartBulkArgs)
async def start_bulk(engine: Context, args: StartBulkArgs, envelope: Envelope) -> BulkView:
    """Store a bulk action and run its first rounds, which are enough to finish a small action."""
    started = await decide_one(engine, args, envelope)
    first_rounds = AdvanceBulkArgs(bulk_id=args.bulk_id, rounds=_passes(args.act))
    return await advance_bulk(engine, first_rounds, envelope) or started


@operation(AdvanceBulkArgs)
async def advance_bulk(engine: Context, args: AdvanceBulkArgs, envelope: Envelope) -> BulkView | None:
    """Run up to ``args.rounds`` rounds of a bulk action.

    Stop early if the action finishes, if it has to wait, or if another process is already running it.
    """
    rounds = args.rounds
    while True:
        bulk = await load_one(engine.store, Bulk, spread_identity(args.bulk_id))
        if bulk is None or envelope.namespace not in (None, bulk.namespace):
            return None
        if not rounds:
            return view_of(bulk)
        rounds = rounds - 1 if await _do_round(engine, bulk) else 0


@operation(ListBulksArgs)
async def list_bulks(engine: Context, args: ListBulksArgs, envelope: Envelope) -> ListBulksPage:
    """Return a page of bulk actions, newest first."""
    bulks, cursor = await newest_records(
        engine, indexes.BULKS, Bulk, envelope.namespace, args.cursor, limit=args.limit
    )
    return ListBulksPage(bulks=tuple(map(view_of, bulks)), next_cursor=cursor)


async def _do_round(engine: Context, bulk: Bulk) -> bool:
    """Run a round, or finish an interrupted one. Return whether another round can follow immediately."""
    request, progress, revision = bulk.action, bulk.progress, bulk.revision
    envelope = engine.envelope(f"bulk-{request.bulk_id}", bulk.namespace, bulk.started_by)
    envelope = replace(envelope, bulk_id=request.bulk_id)

    async def save() -> bool:
        is_done = not progress.batch and progress.passes >= _passes(request.act)
        saving = SaveBulkArgs(bulk_id=request.bulk_id, revision=revision, progress=progress, is_done=is_done)
        return await engine.execute_direct(saving, envelope) and not is_done

    if bulk.is_over:
        # Saving a finished bulk action deletes its record once the record is old enough.
        return await save()
    if not progress.batch:
        progress = await _choose_batch(engine, bulk)
        if not await save():
            return False
        revision += 1
    if progress.batch:
        results = dict(
            zip(progress.batch, await _act(engine, request, progress.batch, envelope), strict=True)
        )
        refusals = refusals_among(results)
        answers = {member: result for member, result in results.items() if isinstance(result, RunNowResult)}
        unchanged = {member for member, answer in answers.items() if not answer.changed}
        done = [
            member
            for member, result in results.items()
            if not isinstance(result, Exception) and member not in unchanged
        ]
        progress = replace(
            progress,
            batch={},
            in_flight=(*progress.in_flight, *done) if request.at_once else (),
            done=progress.done + len(done),
            paused=progress.paused + sum(answer.paused for answer in answers.values()),
            without_delay=progress.without_delay + sum(not answers[member].paused for member in unchanged),
            refused=progress.refused + len(refusals),
            refusals=(*progress.refusals, *refusals)[:REFUSALS_KEPT],
        )
        if not await save():
            return False
    return len(progress.in_flight) < (request.at_once or ROUND)


async def _act(
    engine: Context, request: StartBulkArgs, batch: dict[str, int], envelope: Envelope
) -> list[Any]:
    """Apply a bulk action to a batch, and return each execution's outcome or error."""
    if request.act is not BulkAct.DELETE:
        return await engine.execute_many_direct(
            [(_command(request, *one), envelope) for one in batch.items()]
        )
    results = await delete_executions(engine, list(batch), _reason(request), envelope)
    # An execution that is gone was deleted by an interrupted round, or along with another execution.
    return [0 if isinstance(result, errors.ExecutionNotFound) else result for result in results]


async def _choose_batch(engine: Context, bulk: Bulk) -> BulkProgress:
    request, progress = bulk.action, bulk.progress
    in_flight = tuple(
        execution.execution_id
        for execution in await load_executions(engine, progress.in_flight, bulk.namespace)
        if public_state(execution) in (PublicState.WAITING, PublicState.ACTIVE)
    )
    room = min(ROUND, (request.at_once or ROUND) - len(in_flight))
    if room <= 0:
        return progress
    criteria = request.filter.at(bulk.started_at)
    search = await Search.begin(engine, bulk.namespace)
    cursor = progress.cursor or progress.full_cursor
    # Runs that share a lock must start in their order, or the oldest input would have the last word.
    starts_runs = request.act in (BulkAct.REPLAY, BulkAct.RUN_NOW)
    is_oldest_first = starts_runs and (cursor is None or progress.is_oldest_first)
    matches, cursor, *_ = await search.page(
        _candidates(request.act, criteria),
        cursor,
        room,
        oldest_until=bulk.started_at if is_oldest_first else None,
        is_complete=progress.passes > 0 or request.act is BulkAct.RUN_NOW,
    )
    if request.act is BulkAct.RUN_NOW:
        matches.sort(key=lambda one: submission_order(one.created_at, one.execution_id))
    elif is_oldest_first:
        matches = await in_replay_order(engine, bulk, matches)
    selected, children = await _select(search, request.act, criteria, matches)
    until = bulk.started_at if request.as_of is None else min(request.as_of, bulk.started_at)
    asked_about = _asked_about(replace(request.preview(), as_of=until), criteria, selected)
    batch = {execution.execution_id: execution.replay_count for execution in asked_about}
    # A deletion must not pass over an execution in silence because it has ended a moment ago.
    late = [
        BulkRefusal(execution_id=one.execution_id, code=errors.ExecutionNotEligible.code, message=ENDED_LATER)
        for one in (selected if request.act is BulkAct.DELETE else ())
        if one.created_at <= until < ended_or_created_at(one)
    ]
    passes = progress.passes + (cursor is None)
    return replace(
        progress,
        batch=batch,
        cursor=cursor,
        full_cursor=None,
        is_oldest_first=is_oldest_first,
        passes=passes,
        in_flight=in_flight,
        children_left_out=progress.children_left_out + children,
        refused=progress.refused + len(late),
        refusals=(*progress.refusals, *late)[:REFUSALS_KEPT],
    )


def _asked_about(
    request: PreviewBulkArgs, criteria: ExecutionFilter, matches: list[Outline]
) -> list[Outline]:
    """Leave out the executions that have begun to match after the action was asked about."""
    until, act = request.as_of, request.act
    if request.only_ids is not None:
        shown = set(request.only_ids)
        matches = [one for one in matches if one.execution_id in shown]
    if until is None:
        return matches
    # A deletion must list each unfinished execution as a refusal.
    if request.only_ids is not None or act is BulkAct.DELETE:
        return [one for one in matches if ended_or_created_at(one) <= until]
    if act is BulkAct.UNPAUSE:  # A pause is a transition.
        matches = [one for one in matches if one.last_transition_at <= until]
    searched = _candidates(act, criteria)
    return [one for one in matches if matching_since(one, searched) <= until]


def _unless_completed(executions: list[Outline]) -> list[Outline]:
    return [execution for execution in executions if execution.outcome is not TerminalOutcome.SUCCESS]


def _candidates(act: BulkAct, criteria: ExecutionFilter) -> ExecutionFilter:
    """Return the filter with which a bulk action searches."""
    if act is BulkAct.WAIVE:
        return replace(criteria, held_back=True)
    return criteria if act in ON_ENDED else replace(criteria, open=True)


async def _select(
    search: Search, act: BulkAct, criteria: ExecutionFilter, matches: list[Outline]
) -> tuple[list[Outline], int]:
    """Select the search results that a bulk action would change.

    A bulk replay skips child executions whose parent still exists, because only the parent's handler can
    decide whether it still needs a child. If the filter names the parent, the children were chosen
    deliberately and are not skipped.

    Returns:
        The selected executions, and the number of skipped children.
    """
    if act is BulkAct.DELETE:
        return await search.topmost(matches, criteria), 0
    chosen = [execution for execution in matches if _would_change(act, execution)]
    if act is not BulkAct.REPLAY or criteria.parent_id is not None:
        return chosen, 0
    parent_ids = {child.parent_id for child in chosen if child.parent_id}
    kept = await load_outlines(search.engine, parent_ids, search.namespace, "")
    selected = [execution for execution in chosen if execution.parent_id not in kept] if kept else chosen
    return selected, len(chosen) - len(selected)


def _would_change(act: BulkAct, execution: Outline) -> bool:
    if act is BulkAct.REPLAY:
        return is_terminal(execution)
    if act is BulkAct.CANCEL:
        return not execution.cancelled_by
    if act is BulkAct.WAIVE:
        return bool(execution.if_waived)
    if act is BulkAct.RUN_NOW:
        return public_state(execution) is not PublicState.ACTIVE
    return is_paused(execution) == (act is BulkAct.UNPAUSE)


def _passes(act: BulkAct) -> int:
    return 1 if act in ON_ENDED or act is BulkAct.RUN_NOW else PASSES_OVER_OPEN_WORK


def _reason(request: StartBulkArgs) -> str:
    return request.reason or f"bulk action {request.bulk_id}"


def _command(request: StartBulkArgs, execution_id: str, generation: int) -> Command[Any]:
    """Return the command with which a bulk action, other than a deletion, changes one execution."""
    reason = _reason(request)
    match request.act:
        case BulkAct.REPLAY:
            return ReplayExecutionArgs(
                execution_id=execution_id,
                keep_journal=request.keep_journal,
                trust_journal=request.trust_journal,
                reason=reason,
                generation=generation,
            )
        case BulkAct.CANCEL:
            return CancelExecutionArgs(execution_id=execution_id, reason=reason)
        case BulkAct.PAUSE:
            return PauseExecutionArgs(execution_id=execution_id, reason=reason)
        case BulkAct.WAIVE:
            return WaiveExecutionArgs(execution_id=execution_id, reason=reason)
        case BulkAct.RUN_NOW:
            return RunNowArgs(execution_id=execution_id, skip_sleep=request.skip_sleep, reason=reason)
    return UnpauseExecutionArgs(execution_id=execution_id)


def refusals_among(results: dict[str, Any]) -> list[BulkRefusal]:
    """Return the permanent errors among command results that are keyed by execution id.

    Raises:
        FlowFabricError: one of the results is a transient error, so the commands must be repeated.
    """
    refusals = []
    for execution_id, result in results.items():
        is_transient = isinstance(result, (errors.StoreError, errors.Contention, errors.Unavailable))
        if isinstance(result, errors.StoreCorrupt if is_transient else errors.FlowFabricError):
            refusals.append(BulkRefusal(execution_id=execution_id, code=result.code, message=str(result)))
        elif isinstance(result, Exception):
            raise result
    return refusals
