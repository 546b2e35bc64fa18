"""``list``: a page of executions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from flowfabric.cli.exits import OK
from flowfabric.cli.filters import filter_of
from flowfabric.cli.output import print_json, print_note, print_table, shown_age
from flowfabric.cli.session import open_engine
from flowfabric.contracts.reads import ExecutionSummary, ListExecutionsResult, ListExecutionSummariesArgs
from flowfabric.contracts.wire import to_wire
from flowfabric.core.instants import shown_time

if TYPE_CHECKING:
    from argparse import Namespace


async def list_executions(arguments: Namespace) -> int:
    """Carry out ``list``."""
    wanted, cursor, rows = filter_of(arguments), arguments.cursor, list[ExecutionSummary]()
    async with open_engine(arguments) as engine:
        now = await engine.now()
        # One call looks only so far, and an empty list has to mean that nothing fits.
        while len(rows) < arguments.limit:
            page = await engine.execute(
                ListExecutionSummariesArgs(
                    filter=wanted.at(now), cursor=cursor, limit=arguments.limit - len(rows)
                )
            )
            rows += page.executions
            if (cursor := page.next_cursor) is None:
                break
    page = ListExecutionsResult(executions=tuple(rows), total_returned=len(rows), next_cursor=cursor)
    if arguments.json:
        print_json(to_wire(page) | {"executions": [_row_to_wire(row) for row in rows]})
    else:
        _print_page(page, now)
    return OK


def _row_to_wire(row: ExecutionSummary) -> dict[str, Any]:
    instants = {"changed_at": row.changed_at, "started_at": row.started_at, "ended_at": row.ended_at}
    return {
        **to_wire(row),
        **{name: shown_time(at).replace(" ", "T") or None for name, at in instants.items()},
    }


def _print_page(page: ListExecutionsResult, now: int) -> None:
    rows = [
        [
            entry.execution_id,
            entry.public_state,
            entry.execution_kind,
            entry.lane_id,
            str(entry.priority),
            shown_age(entry.created_at, now),
            "" if entry.ended_at is None else shown_age(entry.ended_at, now),
            "; ".join(filter(None, (entry.blocking_detail, entry.reason))),
        ]
        for entry in page.executions
    ]
    print_table(
        ["EXECUTION", "STATE", "KIND", "LANE", "PRIORITY", "CREATED", "ENDED", "WHY"], rows, flexible=7
    )
    if page.next_cursor is not None:
        print_note(f"there is more: add --cursor '{page.next_cursor}'")
