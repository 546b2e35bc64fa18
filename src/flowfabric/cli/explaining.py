"""``explain``: the one reason why an execution does not run."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric import errors
from flowfabric.cli.exits import OK
from flowfabric.cli.output import print_json, printable
from flowfabric.cli.session import execute
from flowfabric.contracts.explaining import ExplainExecutionArgs

if TYPE_CHECKING:
    from argparse import Namespace


async def explain(arguments: Namespace) -> int:
    """Carry out ``explain``."""
    found = await execute(arguments, ExplainExecutionArgs(execution_id=arguments.execution_id))
    if found is None:
        raise errors.ExecutionNotFound(arguments.execution_id)
    if arguments.json:
        print_json(found)
    else:
        print(printable(found.sentence))
        if found.would_change_it:
            print(f"What would change it: {printable(found.would_change_it)}")
    return OK
