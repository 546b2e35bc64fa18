"""Finding the run that ``--key`` names.

A key can be used again after its window, so several retained runs may have it. Whichever is chosen, the
command says so, and a change is refused unless only one run can be meant.
"""

from argparse import Namespace
from contextlib import aclosing
from typing import Final

from flowfabric import errors
from flowfabric.cli.base_parser import KeyChoice
from flowfabric.cli.exits import UsageError
from flowfabric.cli.output import print_note
from flowfabric.cli.session import open_engine, pages
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.reads import ExecutionSummary, ListExecutionSummariesArgs
from flowfabric.contracts.runs import FindRunArgs
from flowfabric.contracts.states import state_word
lazy from flowfabric.engine.interface import AnyEngine

RUNS_NAMED: Final = 5


async def run_with_key(arguments: Namespace, choice: KeyChoice) -> str:
    """Return the id of the run that the command line's ``--key`` names.

    Raises:
        ExecutionNotFound: no retained run has the key.
        UsageError: the key names several runs, and ``choice`` does not decide between them.
    """
    key = arguments.key
    async with open_engine(arguments) as engine:
        try:
            runs = await _newest(engine, ExecutionFilter(idempotency_key=key))
        except errors.Unauthorized:
            # A token that may only send signals cannot list runs. It reaches the run for which the key is in
            # effect, of which there is at most one.
            return await engine.execute(FindRunArgs(namespace=arguments.namespace, idempotency_key=key))
        if not runs:
            raise errors.ExecutionNotFound(idempotency_key=key)
        if len(runs) == 1:
            return runs[0].execution_id
        which = "the newest"
        if choice == "open":
            # If all have ended, the command can change none of them, and the newest gives the refusal.
            still_open = await _newest(engine, ExecutionFilter(idempotency_key=key, open=True))
            runs, which = (still_open, "the only open one") if still_open else (runs[:1], which)
    if len(runs) > 1 and choice != "newest":
        named = ", ".join(f"{run.execution_id} ({state_word(run.public_state)})" for run in runs[:RUNS_NAMED])
        more = " and more" if len(runs) > RUNS_NAMED else ""
        raise UsageError(
            f"several runs have the key {key!r}, newest first: {named}{more}. "
            "Give the id of one instead of --key. Nothing was changed."
        )
    print_note(f"several runs have the key {key!r}; using {which}, {runs[0].execution_id}")
    return runs[0].execution_id


async def _newest(engine: AnyEngine, selection: ExecutionFilter) -> list[ExecutionSummary]:
    runs: list[ExecutionSummary] = []
    search = ListExecutionSummariesArgs(filter=selection, limit=RUNS_NAMED + 1)
    async with aclosing(pages(engine, search)) as found:
        async for page in found:
            runs += page.executions
            if len(runs) > RUNS_NAMED:
                break
    return runs
