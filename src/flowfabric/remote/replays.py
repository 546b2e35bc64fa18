"""Replays through a server of a release up to 0.2.0, which must be told what to do with the journal.

Without a choice, such a server would run every step again.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.bulk import PreviewBulkArgs, StartBulkArgs
from flowfabric.contracts.executions import JOURNAL_CHOICE, ReplayExecutionArgs
from flowfabric.contracts.flows import ReplayFlowArgs
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.contracts.states import PublicState
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

type Send = Callable[[Command[Any]], Awaitable[Any]]

log = logging.getLogger("flowfabric.remote")


async def send_with_journal_choice(command: Command[Any], send: Send, read: Send) -> Any:
    """Send a command, after making the choices that it leaves to the engine. ``read`` executes a query."""
    match command:
        case ReplayExecutionArgs():
            keep_journal = command.trust_journal or command.keep_journal
            if keep_journal is None:
                keep_journal = await _keeps_journal(command, read)
            replayed = await send(replace(command, keep_journal=keep_journal))
            return replace(replayed, keeps_journal=keep_journal)
        case ReplayFlowArgs(keep_journal=None):
            command = replace(command, keep_journal=True)
        case PreviewBulkArgs(skips_completed=True) if command.filter.state is None:
            command = replace(command, filter=replace(command.filter, state=PublicState.FAILED))
        case StartBulkArgs():
            if command.preview().skips_completed:
                problem = (
                    "the server cannot leave completed runs out of a replay, so it takes only failed ones"
                )
                warn(log, Code.VERSION_OUTDATED, problem, "Upgrade the server, or give the filter a state")
            command = command.for_earlier_releases()
    return await send(command)


async def _keeps_journal(replay: ReplayExecutionArgs, read: Send) -> bool:
    """Return the default of ``core.rules.replays``, as far as the server's reads show it."""
    run = await read(ReadRunArgs(execution_id=replay.execution_id))
    is_completed, rollback = run.public_state == PublicState.COMPLETED, run.rollback
    if rollback is not None and not is_completed and run.failure_category != "rollback_failed":
        journal = await read(ReadJournalArgs(execution_id=replay.execution_id))
        is_finished = rollback.done + rollback.left >= rollback.total
        if is_finished and sum(entry.is_on_end for entry in journal.entries) < rollback.total:
            return False
    if replay.input_payload is None:
        return not is_completed
    if (await read(ReadJournalArgs(execution_id=replay.execution_id))).entries:
        raise errors.ReplayNotAllowed(JOURNAL_CHOICE, execution_id=replay.execution_id)
    return False
