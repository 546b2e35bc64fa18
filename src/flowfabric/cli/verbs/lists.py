"""The ``list`` subcommand, and the execution filter that it shares with the bulk subcommands."""

from argparse import Namespace

from msgspec.structs import replace

from flowfabric.cli.output import iso_times, print_note, print_page, shown_age, table
from flowfabric.cli.session import open_engine
from flowfabric.cli.unknown_names import warn_of_unmatched
from flowfabric.cli.words import plain
from flowfabric.client.text_search import unreadable_note
from flowfabric.contracts.failing import FailingTry
from flowfabric.contracts.filters import ExecutionFilter, state_condition
from flowfabric.contracts.reads import ExecutionSummary, ListExecutionsResult, ListExecutionSummariesArgs
from flowfabric.contracts.states import PublicState, state_word
from flowfabric.contracts.tenants import TENANT_TAG, tags_to_match
from flowfabric.contracts.wire import to_wire
from flowfabric.core.instants import shown_time
from flowfabric.util import platform


async def list_executions(arguments: Namespace) -> int:
    """Run ``flowfabric list``."""
    selection, cursor, rows = filter_of(arguments), arguments.cursor, list[ExecutionSummary]()
    searched, unreadable, reached = 0, list[str](), None
    async with open_engine(arguments) as engine:
        now = await engine.now()
        # Each query scans only a limited number of rows, and may return an empty page although later rows
        # match. Keep reading, so that an empty list means that no execution matches.
        while len(rows) < arguments.limit:
            page = await engine.execute(
                ListExecutionSummariesArgs(
                    filter=selection.at(now), cursor=cursor, limit=arguments.limit - len(rows)
                )
            )
            rows += page.executions
            if selection.contains is not None:
                searched, reached = searched + page.searched, page.looked_back_to
                unreadable += page.unreadable
            if (cursor := page.next_cursor) is None:
                break
        if not rows:
            await warn_of_unmatched(engine, arguments.namespace, selection)
    if selection.contains is not None:
        extent = "" if reached is None else f", back to {shown_time(reached)}"
        print_note(f"Runs examined: {searched:,}{extent}.")
    if unreadable:
        print_note(unreadable_note(len(unreadable)))
    page = ListExecutionsResult(
        executions=tuple(rows),
        total_returned=len(rows),
        next_cursor=cursor,
        looked_back_to=reached,
        searched=searched,
        unreadable=tuple(unreadable),
    )
    documents = [to_wire(row) | iso_times(row, "changed_at", "started_at", "ended_at") for row in rows]
    cells = [
        [
            entry.execution_id,
            plain(entry.public_state),
            entry.execution_kind,
            entry.lane_id,
            str(entry.priority),
            shown_age(entry.created_at, now),
            shown_age(entry.ended_at, now),
            _why(entry),
        ]
        for entry in rows
    ]
    lines = table(["RUN", "STATE", "HANDLER", "LANE", "PRIORITY", "CREATED", "ENDED", "WHY"], cells)
    document = to_wire(page) | {"executions": documents}
    if selection.contains is None:
        del document["searched"], document["unreadable"]
    return print_page(arguments, document, lines, cursor)


def _why(entry: ExecutionSummary) -> str:
    if (failing := entry.failing) is None:
        left = f"not undone: {', '.join(entry.steps_not_undone)}" if entry.steps_not_undone else ""
        return "; ".join(filter(None, (left, entry.blocking_detail, entry.reason)))
    blocked = "" if entry.public_state is PublicState.DELAYED else entry.blocking_detail
    return "; ".join(filter(None, (blocked, shown_try(failing))))


def shown_try(failing: FailingTry) -> str:
    """Format a failing run's next try, step and error."""
    step = f" of {failing.step}" if failing.step else ""
    when = "once unpaused" if failing.paused else f"at {shown_time(failing.next_try_at)}"
    return f"next try{step} {when}; {failing.error}"


def filter_of(arguments: Namespace) -> ExecutionFilter:
    """Build an execution filter from the command line's filter options."""
    selection = ExecutionFilter(
        kind=arguments.kind,
        lane=arguments.lane,
        reason=arguments.failure,
        tags=tags_to_match(dict(arguments.tag), arguments.tenant),
        since=arguments.since,
        until=arguments.until,
        contains=getattr(arguments, "contains", None),
        schedule=arguments.schedule,
        version=arguments.handler_version,
        parent_id=arguments.parent,
        idempotency_key=arguments.key,
        open=arguments.open,
        retrying=arguments.retrying,
        held_back=arguments.held_back,
        failing=arguments.failing,
    )
    return selection if arguments.state is None else replace(selection, **state_condition(arguments.state))


def shown_filter(selection: ExecutionFilter) -> str:
    """Format a filter whose times are resolved as the options that list the same runs."""
    options = [
        ("--kind", selection.kind),
        ("--state", selection.state and state_word(selection.state)),
        ("--lane", selection.lane),
        ("--failure", selection.reason),
        *(
            ("--tenant", value) if key == TENANT_TAG and value else ("--tag", f"{key}={value}")
            for key, value in selection.tags.items()
        ),
        ("--since", None if selection.since is None else shown_time(int(selection.since))),
        ("--until", None if selection.until is None else shown_time(int(selection.until))),
        ("--key", selection.idempotency_key),
        ("--handler-version", selection.version),
        ("--parent", selection.parent_id),
        ("--schedule", selection.schedule),
    ]
    words = [word for flag, value in options if value is not None for word in (flag, str(value))]
    switches = {
        "--open": selection.open,
        "--retrying": selection.retrying,
        "--held-back": selection.held_back,
        "--failing": selection.failing,
    }
    return " ".join(map(platform.quote, words + [flag for flag, is_set in switches.items() if is_set]))
