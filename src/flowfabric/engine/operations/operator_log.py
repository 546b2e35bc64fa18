"""Reading the operator log, newest first, with one entry for each bulk action."""

from collections import deque
from typing import Final

from flowfabric.contracts.events import (
    FROM_NOW,
    BulkResult,
    HistoryEvent,
    OperatorAction,
    OperatorLogPage,
    ReadOperatorLogArgs,
)
from flowfabric.core.events import Family, StoredEvent, is_part_of_bulk
from flowfabric.core.records import Bulk, spread_identity
from flowfabric.engine.operations.events import position_of, typed_event
from flowfabric.engine.operations.lists import ROWS_PER_READ, load_all, load_executions
from flowfabric.engine.operations.registry import operation
from flowfabric.stores.base import Store
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

BULK_STARTED: Final = "bulk_started"


@operation(ReadOperatorLogArgs)
async def read_operator_log(
    engine: Context, args: ReadOperatorLogArgs, envelope: Envelope
) -> OperatorLogPage:
    """Return a page of operator actions, with the kinds of their runs and the results of bulk actions.

    Raises:
        InvalidEventCursor: a cursor is malformed or belongs to another store.
    """
    after = await position_of(engine, args.after, envelope, spared=True)
    before = await position_of(engine, args.cursor or FROM_NOW, envelope, spared=True) + (not args.cursor)
    latest = await _latest(
        engine.store, max(1, before), envelope.namespace, args.execution_id, args.limit + 1
    )
    found = [typed_event(stored, envelope) for stored in latest if stored.sequence > after]
    events = [event for event in found[: args.limit] if isinstance(event, HistoryEvent)]

    ids = {event.execution_id for event in events if event.execution_id}
    executions = {one.execution_id: one for one in await load_executions(engine, ids, envelope.namespace)}
    bulk_ids = {str(event.data["bulk_id"]) for event in events if event.name == BULK_STARTED}
    bulks = {
        bulk.request.bulk_id: bulk
        for bulk in await load_all(engine.store, Bulk, map(spread_identity, bulk_ids))
    }
    actions = []
    for event in events:
        # An id can be used again once its record is gone, so the record must be as old as the event.
        execution, bulk = executions.get(event.execution_id), bulks.get(str(event.data.get("bulk_id")))
        is_same_run = execution is not None and execution.created_at <= event.at_ms
        result = None
        if bulk is not None and event.name == BULK_STARTED and bulk.started_at == event.at_ms:
            result = BulkResult(state=bulk.state, done=bulk.progress.done, refused=bulk.progress.refused)
        kind = execution.execution_kind if execution is not None and is_same_run else ""
        actions.append(OperatorAction(event=event, execution_kind=kind, bulk=result))
    next_cursor = events[-1].cursor if len(found) > args.limit else None
    return OperatorLogPage(actions=tuple(actions), next_cursor=next_cursor)


async def _latest(
    store: Store, before: int, namespace: str | None, execution_id: str | None, limit: int
) -> list[StoredEvent]:
    """Return the latest entries before a sequence number, newest first."""
    if execution_id is None and (read := getattr(store, "read_operator_log", None)):
        return list(await read(before, namespace=namespace, limit=limit))
    latest: deque[StoredEvent] = deque(maxlen=limit)
    position = 0
    while page := await store.read_events(
        position,
        families=frozenset({Family.OPERATOR}),
        namespace=namespace,
        execution_id=execution_id,
        limit=ROWS_PER_READ,
    ):
        latest.extendleft(
            stored
            for stored in page
            if stored.sequence < before and (execution_id is not None or not is_part_of_bulk(stored.event))
        )
        position = page[-1].sequence
        if len(page) < ROWS_PER_READ or position >= before:
            break
    return list(latest)
