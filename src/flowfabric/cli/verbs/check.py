"""The ``check`` subcommand, which finds unfinished executions whose journals do not match an app's code.

A worker with that code would hold them back or, without strictness and versions, repeat their steps.
"""

import asyncio
import sys
from argparse import Namespace
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, redirect_stdout
from typing import Final

from flowfabric.app import FlowFabric
from flowfabric.cli.exits import OK, REFUSED
from flowfabric.cli.output import print_note, print_result, printable
from flowfabric.cli.session import open_engine, pages, run, use_store_of
from flowfabric.cli.verbs.worker import load_app
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.reads import ExecutionSummary, ListExecutionSummariesArgs
from flowfabric.contracts.states import PublicState
from flowfabric.engine.duties import without_duties
from flowfabric.errors import ExecutionNotFound
from flowfabric.stores.formats import only_reading
from flowfabric.worker.release import source_digest_of
from flowfabric.worker.runs.dry_run import DryRunner, Finding, reading_from, unlogged_outcomes
lazy from flowfabric.engine.interface import AnyEngine

CONCURRENCY: Final = 16


def check(arguments: Namespace) -> int:
    """Run ``flowfabric check``. The app is not started, because starting it writes to the store."""
    with only_reading(), without_duties(until_exit=arguments.owns_process):
        app = load_app(arguments.app)
        use_store_of(app, arguments)
        arguments.namespace = arguments.namespace_given or app.namespace
        kinds = app._kinds_of_extensions()  # noqa: SLF001
        return run(_check_all(app, arguments, kinds), runs_handlers=True)


async def _check_all(app: FlowFabric, arguments: Namespace, unjournalled: set[str]) -> int:
    checked = held_back = unchecked = 0
    other_kinds: Counter[str] = Counter()
    permits = asyncio.Semaphore(CONCURRENCY)

    async def check_one(runner: DryRunner, row: ExecutionSummary) -> Finding | None:
        try:
            async with permits:
                return await runner.check(
                    row.execution_id, is_waiting=row.public_state is PublicState.SUSPENDED
                )
        except ExecutionNotFound:  # The execution was deleted after it was listed.
            return None

    async with (
        open_engine(arguments, layers=[*filter(None, [app._codecs])]) as engine,  # noqa: SLF001
        _dry_runner(app, engine, arguments) as runner,
    ):
        open_filter = ExecutionFilter(open=True, kind=arguments.kind)
        async for page in pages(engine, ListExecutionSummariesArgs(filter=open_filter)):
            rows = [row for row in page.executions if row.execution_kind in app.handlers]
            other_kinds.update(
                row.execution_kind for row in page.executions if row.execution_kind not in app.handlers
            )
            with redirect_stdout(sys.stderr):
                findings = await asyncio.gather(*(check_one(runner, row) for row in rows))
            for row, finding in zip(rows, findings, strict=True):
                checked += finding is None or finding.held_back
                if finding is None:
                    continue
                held_back += finding.held_back
                unchecked += not finding.held_back
                line = printable(f"{row.execution_id}  {row.execution_kind}: {finding.reason}")
                if finding.held_back:
                    document = {"execution_id": row.execution_id, "kind": row.execution_kind}
                    print_result(arguments, document | {"reason": finding.reason}, line)
                else:
                    print_note(f"not checked: {line}")
    for kind, count in sorted(other_kinds.items()):
        if kind not in unjournalled:
            print_note(f"not checked: {count} of the handler {kind!r}, which this app does not have")
            unchecked += count
    summary = f"{checked} unfinished runs checked, {held_back} would be held back or go wrong"
    print_note(f"{summary}, and {unchecked} could not be checked" if unchecked else summary)
    return REFUSED if held_back else OK


@asynccontextmanager
async def _dry_runner(app: FlowFabric, engine: AnyEngine, arguments: Namespace) -> AsyncIterator[DryRunner]:
    runner = DryRunner(
        engine,
        app.handlers,
        arguments.namespace,
        dependencies=app._dependencies,  # noqa: SLF001
        carried=app._carried,  # noqa: SLF001
        source_digest=source_digest_of(app.handlers),
        strict=arguments.strict or app._strict,  # noqa: SLF001
    )
    with unlogged_outcomes(), reading_from(engine, app._engines), ExitStack() as closing:  # noqa: SLF001
        async with runner:
            yield runner
            closing.enter_context(redirect_stdout(sys.stderr))  # A dependency may print while it is closed.
