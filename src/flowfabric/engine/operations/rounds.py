"""The parts of a restart that read many records: checking the children, and deleting earlier rounds."""

from collections.abc import AsyncIterator
from typing import Final

from flowfabric import errors
from flowfabric.contracts.rounds import RequireEndedChildrenArgs
from flowfabric.core.commands import ForgetRoundRecordsArgs, Settled, SweepRoundsArgs
from flowfabric.core.indexes import JOURNAL, ROUND_RECORDS, index_scope
from flowfabric.core.records import (
    ChildGroup,
    Execution,
    JournalRecord,
    Key,
    PastAttempt,
    Round,
    Signal,
    Suspension,
    Traceback,
    Waitpoint,
    child_id,
    key_for,
)
from flowfabric.core.rules.children import is_needed
from flowfabric.core.state import is_terminal
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.lists import index_pages, load_all, load_executions, load_one, members
from flowfabric.engine.operations.registry import decide_one, operation
from flowfabric.stores.base import Store
lazy from flowfabric.engine.context import Context

PAGE: Final = 256
RECORDS_PER_COMMIT: Final = 32
"""It is low because each record is loaded before it is deleted, and may hold a large value."""


@operation(RequireEndedChildrenArgs)
async def require_ended_children(engine: Context, args: RequireEndedChildrenArgs, envelope: Envelope) -> int:
    """Return the number of children that an execution has ever submitted.

    Raises:
        ExecutionNotFound: the execution does not exist.
        InvalidInput: an attached child of its journal is open, and is not being cancelled.
    """
    parents = await load_executions(engine, [args.execution_id], envelope.namespace)
    if not parents:
        raise errors.ExecutionNotFound(execution_id=args.execution_id)
    [parent] = parents
    for first in range(parent.first_child, parent.next_child, PAGE):
        numbers = range(first, min(first + PAGE, parent.next_child))
        ids = [child_id(parent.execution_id, parent.created_at, number) for number in numbers]
        open_ids = {
            f"{parent.execution_id}/{child.parent.group}": child.execution_id
            for child in await load_all(engine.store, Execution, ids)
            if child.parent
            and child.parent_id
            and not (is_terminal(child) or child.has_full_rollback or child.parent.first_success)
        }
        for group in await load_all(engine.store, ChildGroup, open_ids):
            if is_needed(parent, group):
                raise errors.InvalidInput(
                    f"task.restart was called while the child {open_ids[group.identity]} is open. Wait for "
                    "it, cancel it, or submit it with detach=True.",
                    field="restart",
                )
    return parent.next_child


def sweep_command(member: str) -> SweepRoundsArgs | ForgetRoundRecordsArgs:
    """Return the command for a due row, which has the key of an execution or of one of its records."""
    kind, execution_id, *_ = member.split("/")
    if kind == Execution.KIND:
        return SweepRoundsArgs(execution_id=execution_id)
    return ForgetRoundRecordsArgs(execution_id=execution_id, keys=(member,))


@operation(SweepRoundsArgs)
async def sweep_rounds(engine: Context, args: SweepRoundsArgs, envelope: Envelope) -> Settled:
    """Delete the records of an execution's earlier rounds, in bounded commits."""
    execution = await load_one(engine.store, Execution, args.execution_id)
    if execution is None or execution.round is None or execution.round.sweep_at is None:
        return Settled(action="gone")

    async def forget(keys: list[Key], swept: tuple[int, int] | None = None) -> Settled:
        command = ForgetRoundRecordsArgs(execution_id=args.execution_id, keys=tuple(keys), swept=swept)
        return await decide_one(engine, command, envelope)

    found: list[Key] = []
    async for page in _past_keys(engine.store, execution, execution.round):
        found += page
        while len(found) > RECORDS_PER_COMMIT:
            await forget(found[:RECORDS_PER_COMMIT])
            del found[:RECORDS_PER_COMMIT]
    return await forget(found, (execution.journal_generation, execution.first_attempt))


async def _past_keys(store: Store, execution: Execution, latest: Round) -> AsyncIterator[list[Key]]:
    """Yield pages of the keys of the records that earlier rounds have left since the last sweep."""
    owner = execution.execution_id
    for generation in range(latest.swept_journals, execution.journal_generation):
        async for rows in index_pages(store, JOURNAL, index_scope(owner, str(generation)), PAGE):
            yield [key_for(JournalRecord, identity) for identity in members(rows)]
    for index in range(latest.swept_attempts, latest.first_attempt):
        yield [key_for(kind, f"{owner}/{index}") for kind in (PastAttempt, Traceback)]
    async for rows in index_pages(store, ROUND_RECORDS, owner, PAGE, upto=execution.restart_count - 1):
        yield members(rows)

    # The first round's records are not indexed, so that an execution without restarts pays nothing.
    # The first sweep finds them by the prefix of their keys instead, and later sweeps need not look again.
    is_first_sweep = latest.swept_journals == 0
    if not is_first_sweep:
        return
    for kind in (Signal, Suspension, Waitpoint, ChildGroup):
        after = None
        while keys := await store.list_keys(key_for(kind, f"{owner}/"), after=after, limit=PAGE):
            yield keys
            after = keys[-1]
