"""The ``steps`` and ``logs`` subcommands."""

from argparse import Namespace
from collections.abc import Iterable
from typing import Final

import msgspec

from flowfabric.cli.exits import OK
from flowfabric.cli.output import (
    marked_lines,
    print_note,
    print_page,
    print_result,
    printable,
    shown_payload,
    table,
)
from flowfabric.cli.session import execute, open_engine, pages
from flowfabric.client.documents import step_list
from flowfabric.contracts.logs import LogRecord, ReadLogsArgs
from flowfabric.contracts.steps import ReadStepsArgs, RecordedStep, StepOrder
from flowfabric.core.instants import shown_time
from flowfabric.util.json_text import exact_builtins

RESULT_CHARS: Final = 100


async def list_steps(arguments: Namespace) -> int:
    """Run ``flowfabric steps``."""
    read = ReadStepsArgs(
        execution_id=arguments.execution_id,
        order=StepOrder.SLOWEST if arguments.slowest else StepOrder.RECORDED,
        cursor=arguments.cursor,
        limit=arguments.limit,
        with_plumbing=arguments.all,
    )
    page = await execute(arguments, read)
    if not (page.steps or arguments.json):
        print_note("no step has returned yet; 'show' lists the steps that are running")
    lines = step_lines(page.steps) if page.steps else []
    return print_page(arguments, exact_builtins(step_list(page)), lines, page.next_cursor)


def step_lines(steps: Iterable[RecordedStep]) -> list[str]:
    """Format steps as a table."""
    rows = [
        [
            step.number,
            " > ".join(filter(None, (step.branch, step.name))),
            shown_time(step.started_at),
            "" if step.duration_ms is None else f"{step.duration_ms / 1_000:.3f} s",
            shown_payload(step.result, RESULT_CHARS),
        ]
        for step in steps
    ]
    return table(["#", "STEP", "STARTED", "TOOK", "RESULT"], rows)


async def print_logs(arguments: Namespace) -> int:
    """Run ``flowfabric logs``."""
    read = ReadLogsArgs(execution_id=arguments.execution_id, level=arguments.level, cursor=arguments.cursor)
    if arguments.json:
        return print_result(arguments, msgspec.to_builtins(await execute(arguments, read)))
    count = 0
    async with open_engine(arguments) as engine:
        async for page in pages(engine, read):
            count += len(page.logs)
            print_result(arguments, None, *(line for record in page.logs for line in _lines_of(record)))
    if page.dropped:
        print_note(f"{page.dropped} earlier records were dropped; each attempt keeps its newest 1,000")
    elif not (count or arguments.level):
        print_note("no log records are stored; a worker stores those of INFO and above from enabled loggers")
    return OK


def _lines_of(record: LogRecord) -> list[str]:
    """Format a record. Its further lines are marked, so that a message cannot pose as another record."""
    first, has_more, rest = record.message.partition("\n")
    where = f"attempt {record.attempt + 1}" + ("" if record.step is None else f", step {record.step}")
    head = f"{shown_time(record.at)} {record.level} {record.logger} [{where}] {first}"
    return [printable(head), *(marked_lines(rest) if has_more else ())]
