"""Carrying out bulk actions, round by round.

A round saves which executions it has chosen, acts on each, and saves the counts. The request id of each act
follows from the bulk action's id, so whoever repeats a round after a crash gets the first answers: nothing is
done or counted twice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from flowfabric import errors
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
from flowfabric.contracts.states import PublicState
from flowfabric.core import indexes
from flowfabric.core.commands import SaveBulkArgs
from flowfabric.core.filters import ended_or_created_at
from flowfabric.core.records import Bulk, BulkProgress, Execution, spread_identity
from flowfabric.core.rules.bulk import view_of
from flowfabric.core.state import is_terminal, public_state
from flowfabric.core.vocabulary import BlockerKind
from flowfabric.engine.operations.lists import PLACES_PER_CALL, load_executions, load_one, newest_records
from flowfabric.engine.operations.registry import decide_one, operation
from flowfabric.engine.operations.search import Search, summarize

if TYPE_CHECKING:
    from flowfabric.contracts.base import Command
    from flowfabric.contracts.filters import ExecutionFilter
    from flowfabric.core.work import Envelope
    from flowfabric.engine.context import Context

ROUND: Final = 256
REFUSALS_KEPT: Final = 100
EXAMPLES: Final = 3
PASSES_OVER_OPEN_WORK: Final = 2
"""Open work moves from one index to another while they are read. A second pass finds what has slipped by."""


@operation(PreviewBulkArgs)
async def preview_bulk(engine: Context, args: PreviewBulkArgs, envelope: Envelope) -> BulkPreview:
    """Count what a bulk action would act on."""
    wanted = args.filter.at(await engine.store.now())
    found, children, cursor = await _select(
        engine, envelope.namespace, args.act, wanted, args.cursor, limit=PLACES_PER_CALL
    )
    return BulkPreview(
        count=len(found),
        exact=cursor is None,
        examples=await summarize(engine, found[:EXAMPLES], with_input=True),
        oldest_at=min(map(ended_or_created_at, found), default=None),
        next_cursor=cursor,
        children_left_out=children,
    )


@operation(StartBulkArgs)
async def start_bulk(engine: Context, args: StartBulkArgs, envelope: Envelope) -> BulkView:
    """Record a bulk action and begin it, so that a small one is done when it is answered."""
    started = await decide_one(engine, args, envelope)
    first_rounds = AdvanceBulkArgs(bulk_id=args.bulk_id, rounds=_passes(args.act))
    return await advance_bulk(engine, first_rounds, envelope) or started


@operation(AdvanceBulkArgs)
async def advance_bulk(engine: Context, args: AdvanceBulkArgs, envelope: Envelope) -> BulkView | None:
    """Do rounds of a bulk action until it is over, has to wait, or somebody else is at it."""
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
    """A page of bulk actions, the newest first."""
    bulks, cursor = await newest_records(
        engine, indexes.BULKS, Bulk, envelope.namespace, args.cursor, limit=args.limit
    )
    return ListBulksPage(bulks=tuple(map(view_of, bulks)), next_cursor=cursor)


async def _do_round(engine: Context, bulk: Bulk) -> bool:
    """Do a round, or finish the one that was begun. Returns whether another can follow at once."""
    request, progress, revision = bulk.request, bulk.progress, bulk.revision
    envelope = engine.envelope(f"bulk-{request.bulk_id}", bulk.namespace, bulk.started_by)

    async def save() -> bool:
        is_done = not progress.batch and progress.passes >= _passes(request.act)
        saving = SaveBulkArgs(bulk_id=request.bulk_id, revision=revision, progress=progress, is_done=is_done)
        return await engine.carry_out(saving, envelope) and not is_done

    if bulk.is_over:
        return await save()  # which removes it once it is old
    if not progress.batch:
        progress = await _choose_batch(engine, bulk)
        if not await save():
            return False
        revision += 1
    if progress.batch:
        commands = [(_command(request, *chosen), envelope) for chosen in progress.batch.items()]
        answers = dict(zip(progress.batch, await engine.carry_out_many(commands), strict=True))
        refusals = refusals_among(answers)
        done = [member for member, answer in answers.items() if not isinstance(answer, Exception)]
        progress = replace(
            progress,
            batch={},
            in_flight=(*progress.in_flight, *done) if request.at_once else (),
            done=progress.done + len(done),
            refused=progress.refused + len(refusals),
            refusals=(*progress.refusals, *refusals)[:REFUSALS_KEPT],
        )
        if not await save():
            return False
    return len(progress.in_flight) < (request.at_once or ROUND)


async def _choose_batch(engine: Context, bulk: Bulk) -> BulkProgress:
    request, progress = bulk.request, bulk.progress
    in_flight = tuple(
        execution.execution_id
        for execution in await load_executions(engine, progress.in_flight, bulk.namespace)
        if public_state(execution) in (PublicState.WAITING, PublicState.ACTIVE)
    )
    room = min(ROUND, (request.at_once or ROUND) - len(in_flight))
    if not room:
        return progress
    wanted = request.filter.at(bulk.started_at)
    found, children, cursor = await _select(
        engine, bulk.namespace, request.act, wanted, progress.cursor, limit=room
    )
    until = bulk.started_at if request.as_of is None else min(request.as_of, bulk.started_at)
    batch = {one.execution_id: one.replay_count for one in found if ended_or_created_at(one) <= until}
    passes = progress.passes + (cursor is None)
    return replace(
        progress,
        batch=batch,
        cursor=cursor,
        passes=passes,
        in_flight=in_flight,
        children_left_out=progress.children_left_out + children,
    )


async def _select(
    engine: Context,
    namespace: str | None,
    act: BulkAct,
    wanted: ExecutionFilter,
    cursor: str | None,
    *,
    limit: int,
) -> tuple[list[Execution], int, str | None]:
    """Those of a page that the act would change, how many children it leaves out, and the next cursor.

    Only a parent's handler knows whether it still wants a child, so a replay leaves out the children whose
    parent is kept. A filter that names the parent asks for them on purpose.
    """
    search = await Search.begin(engine, namespace)
    found = await search.page(wanted if act is BulkAct.REPLAY else replace(wanted, open=True), cursor, limit)
    chosen = [execution for execution in found.executions if _would_change(act, execution)]
    if act is not BulkAct.REPLAY or wanted.parent_id is not None:
        return chosen, 0, found.next_cursor
    parents = await load_executions(engine, {one.parent_id for one in chosen if one.parent_id}, namespace)
    kept = {parent.execution_id for parent in parents}
    own = [execution for execution in chosen if execution.parent_id not in kept]
    return own, len(chosen) - len(own), found.next_cursor


def _would_change(act: BulkAct, execution: Execution) -> bool:
    if act is BulkAct.REPLAY:
        return is_terminal(execution)
    if act is BulkAct.CANCEL:
        return not execution.cancelled_by
    is_blocked = any(blocker.kind is BlockerKind.OPERATOR for blocker in execution.blockers)
    return (is_blocked or execution.pause_reason is not None) == (act is BulkAct.UNPAUSE)


def _passes(act: BulkAct) -> int:
    return 1 if act is BulkAct.REPLAY else PASSES_OVER_OPEN_WORK


def _command(request: StartBulkArgs, execution_id: str, generation: int) -> Command[Any]:
    reason = request.reason or f"bulk action {request.bulk_id}"
    match request.act:
        case BulkAct.REPLAY:
            return ReplayExecutionArgs(
                execution_id=execution_id,
                keep_journal=request.keep_journal,
                reason=reason,
                generation=generation,
            )
        case BulkAct.CANCEL:
            return CancelExecutionArgs(execution_id=execution_id, reason=reason)
        case BulkAct.PAUSE:
            return PauseExecutionArgs(execution_id=execution_id, reason=reason)
        case BulkAct.UNPAUSE:
            return UnpauseExecutionArgs(execution_id=execution_id)


def refusals_among(answers: dict[str, Any]) -> list[BulkRefusal]:
    """The final refusals among the answers for some executions.

    Raises:
        FlowFabricError: an answer is a fault that may pass, so the commands have to be repeated.
    """
    refusals = []
    for execution_id, answer in answers.items():
        may_pass = isinstance(answer, (errors.StoreError, errors.Contention, errors.Unavailable))
        if isinstance(answer, errors.StoreCorrupt if may_pass else errors.FlowFabricError):
            refusals.append(BulkRefusal(execution_id=execution_id, code=answer.code, message=str(answer)))
        elif isinstance(answer, Exception):
            raise answer
    return refusals
