"""Actions that a client applies to the matching runs one page at a time, without a stored bulk action.

Processes of earlier releases cannot read a bulk action that has ``run_now`` or a newer condition.
The pages are in submission order, so no run is visited twice, although it may fail again meanwhile.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.bulk import BulkAct, BulkRefusal, StartBulkArgs
from flowfabric.contracts.failing import RunNowArgs, RunNowResult
from flowfabric.contracts.filters import ExecutionFilter, refuse_contains
from flowfabric.contracts.reads import ExecutionSummary, ListExecutionSummariesArgs
from flowfabric.contracts.states import PublicState
lazy from flowfabric.engine.operations.bulk import REFUSALS_KEPT, bulk_command, refusals_among

PAGE_RUNS: Final = 256


class Executor(Protocol):
    """An engine, or another object that sends commands to one."""

    def execute(self, command: Command[Any], /) -> Awaitable[Any]:
        """Execute one command."""

    def execute_many(self, commands: Sequence[Command[Any]], /) -> Awaitable[list[Any]]:
        """Execute commands, and return a result or an exception for each."""


class Progress(msgspec.Struct):
    """The numbers of the runs that an action has changed and has been refused for, and the first refusals."""

    done: int = 0
    refused: int = 0
    refusals: tuple[BulkRefusal, ...] = ()
    paused: int = 0
    """For ``run_now``, the number of runs that do not start because they are paused."""
    without_delay: int = 0
    """For ``run_now``, the number of other runs that had no delay to end."""


class RunNowRequest(msgspec.Struct, frozen=True, kw_only=True):
    """``run_now`` for the runs that have matched a filter since the time ``as_of`` or earlier.

    Raises:
        InvalidInput: the filter has ``contains``, or ``skip_sleep`` is set and the filter names no handler.
    """

    filter: ExecutionFilter
    as_of: int
    skip_sleep: bool = False
    reason: str = ""
    only_ids: tuple[str, ...] | None = None
    """As in ``StartBulkArgs``."""

    def __post_init__(self) -> None:
        refuse_contains(self.filter)
        if self.skip_sleep and self.filter.kind is None:
            raise errors.InvalidInput(
                "Skipping sleeps also ends a sleep that is a race's time limit, so the filter must name a "
                "handler. Add its name, or give the ids of the runs.",
                field="kind",
                rule="a handler's name, if sleeps are skipped",
            )


async def waiting_runs(engine: Executor, request: RunNowRequest) -> AsyncGenerator[list[ExecutionSummary]]:
    """Yield the matching runs that have not ended and are not running, by page and oldest first in each."""
    selection, cursor = request.filter.at(request.as_of), None
    until = request.as_of + 1 if selection.until is None else min(int(selection.until), request.as_of + 1)
    # A state's list is in the order of its queue, in which a run moves, so the state is compared here.
    listed = replace(selection, state=None, open=True, until=until)
    states = {one for one in PublicState if selection.state in (None, one)} - {PublicState.ACTIVE}
    shown, as_of = (None, request.as_of) if request.only_ids is None else (set(request.only_ids), None)

    def was_asked_about(row: ExecutionSummary) -> bool:
        if shown is not None:
            return row.execution_id in shown
        return selection.state is None or (row.changed_at or 0) <= request.as_of

    while True:
        page = await engine.execute(
            ListExecutionSummariesArgs(filter=listed, cursor=cursor, limit=PAGE_RUNS, as_of=as_of)
        )
        yield [
            row for row in reversed(page.executions) if row.public_state in states and was_asked_about(row)
        ]
        if (cursor := page.next_cursor) is None:
            return


async def run_all_now(
    engine: Executor, request: RunNowRequest, on_progress: Callable[[Progress], None] = lambda _: None
) -> Progress:
    """End the delay of each matching run."""
    progress = Progress()
    async for rows in waiting_runs(engine, request):
        commands = [
            RunNowArgs(execution_id=row.execution_id, skip_sleep=request.skip_sleep, reason=request.reason)
            for row in rows
        ]
        await _execute_page(engine, commands, progress)
        on_progress(progress)
    return progress


def is_paged(request: StartBulkArgs) -> bool:
    """Return whether the client must apply a bulk action itself. None of those runs can be deleted."""
    return bool(request.filter.unstorable) and request.act is not BulkAct.DELETE


async def act_on_each(
    engine: Executor, request: StartBulkArgs, on_progress: Callable[[Progress], None] = lambda _: None
) -> Progress:
    """Apply a bulk action to each run that its preview selects. The filter's times must be resolved."""
    progress = Progress()
    preview = replace(request.preview(), with_ids=True)
    while True:
        page = await engine.execute(preview)
        for first in range(0, len(page.execution_ids), PAGE_RUNS):
            ids = page.execution_ids[first : first + PAGE_RUNS]
            await _execute_page(engine, [bulk_command(request, one, 0) for one in ids], progress)
            on_progress(progress)
        if page.next_cursor is None:
            return progress
        preview = replace(preview, cursor=page.next_cursor)


async def _execute_page(engine: Executor, commands: Sequence[Any], progress: Progress) -> None:
    answers = await engine.execute_many(commands) if commands else []
    results = {
        command.execution_id: answer
        for command, answer in zip(commands, answers, strict=True)
        # A run that has ended since it was listed no longer matches.
        if not isinstance(answer, (errors.ExecutionNotActive, errors.ExecutionNotFound))
        and not (isinstance(answer, RunNowResult) and not answer.changed)
    }
    ran_now = [answer for answer in answers if isinstance(answer, RunNowResult)]
    progress.paused += sum(answer.paused for answer in ran_now)
    progress.without_delay += sum(not (answer.changed or answer.paused) for answer in ran_now)
    refusals = refusals_among(results)
    progress.done += len(results) - len(refusals)
    progress.refused += len(refusals)
    progress.refusals = (*progress.refusals, *refusals)[:REFUSALS_KEPT]
