"""``approvals``: the inbox, and taking somebody out of an approval."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from flowfabric.approvals import open_approvals
from flowfabric.cli.exits import OK
from flowfabric.cli.output import print_json, print_note, print_result, print_table, printable
from flowfabric.cli.session import execute, open_engine
from flowfabric.contracts.questions import RevokeAnswerArgs

if TYPE_CHECKING:
    from argparse import Namespace


async def list_approvals(arguments: Namespace) -> int:
    """Carry out ``approvals``."""
    async with open_engine(arguments) as engine:
        found = [one async for one in open_approvals(lambda: engine, arguments.namespace, arguments.of)]
    if arguments.json:
        for approval in found:
            print_json(msgspec.to_builtins(approval))
    elif found:
        rows = (
            [
                one.execution_id,
                one.name,
                f"{len(one.answers)} of {one.quorum}",
                ", ".join(one.missing) if one.of else "anybody",
                "" if one.deadline is None else f"{one.deadline:%Y-%m-%d %H:%M} UTC",
                one.question,
            ]
            for one in found
        )
        print_table(["EXECUTION", "NAME", "APPROVED", "MISSING", "DEADLINE", "QUESTION"], rows, flexible=5)
    else:
        print_note("no approval waits for an answer")
    return OK


async def revoke(arguments: Namespace) -> int:
    """Carry out ``approvals revoke``."""
    named = {"execution_id": arguments.execution_id, "name": arguments.name, "person": arguments.person}
    await execute(arguments, RevokeAnswerArgs(**named, reason=arguments.reason or ""))
    return print_result(
        arguments, named, printable(f"{arguments.person} has no more say in {arguments.name!r}")
    )
