"""Reading the journal of an execution."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.journal import (
    JournalEntry,
    JournalPage,
    ListStepsArgs,
    ReadJournalArgs,
    StepInfo,
    StepsPage,
)
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.core.indexes import JOURNAL, scope_of
from flowfabric.core.order import is_order_entry
from flowfabric.core.records import Execution, JournalRecord, key_for
from flowfabric.core.rules.journal import journal_entry
from flowfabric.core.state import is_eligible
from flowfabric.core.vocabulary import Continuation
from flowfabric.engine.operations.cursors import format_cursor, parse_cursor
from flowfabric.engine.operations.lists import load_executions
from flowfabric.engine.operations.registry import operation

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from flowfabric.core.records import Record
    from flowfabric.core.work import Envelope
    from flowfabric.engine.context import Context

PAGE_ENTRIES: Final = 256
READ_AHEAD_ENTRIES: Final = 16
"""Longer journals are left to their runs, so that they do not delay the claims beside them."""

Journals = dict[tuple[str, str, int], asyncio.Task[tuple[JournalEntry, ...] | None]]
"""Journals that are being read, by execution, attempt id and lease epoch of the claim that may use each."""


@operation(ReadJournalArgs)
async def read_journal(engine: Context, args: ReadJournalArgs, envelope: Envelope) -> JournalPage:
    """All entries of the current generation, in the order in which they were recorded.

    Raises:
        ExecutionNotFound: there is no such execution.
    """
    # The generation stands in the execution. Nearly always it is the first one.
    first = scope_of(args.execution_id, "0")
    loaded, rows = await asyncio.gather(
        engine.store.load([key_for(Execution, args.execution_id)]),
        engine.store.read_index(JOURNAL, first, limit=PAGE_ENTRIES),
    )
    execution = loaded.rows[0][2]
    if not isinstance(execution, Execution) or envelope.namespace not in (None, execution.namespace):
        raise errors.ExecutionNotFound(execution_id=args.execution_id)
    scope = scope_of(execution.execution_id, str(execution.journal_generation))
    if scope != first:
        rows = await engine.store.read_index(JOURNAL, scope, limit=PAGE_ENTRIES)
    entries: list[JournalEntry] = []
    while rows:
        wanted = rows if args.with_order else [row for row in rows if not is_order_entry(_place(row[1])[0])]
        entries += await _entries(engine, wanted, {})
        if len(rows) < PAGE_ENTRIES:
            break
        rows = await engine.store.read_index(JOURNAL, scope, after=rows[-1], limit=PAGE_ENTRIES)
    return JournalPage(entries=tuple(entries), generation=execution.journal_generation)


@operation(ListStepsArgs)
async def list_steps(engine: Context, args: ListStepsArgs, envelope: Envelope) -> StepsPage:
    """A page of entries, read from the index alone.

    Raises:
        ExecutionNotFound: there is no such execution.
    """
    found = await load_executions(engine, [args.execution_id], envelope.namespace)
    if not found:
        raise errors.ExecutionNotFound(execution_id=args.execution_id)
    scope = scope_of(args.execution_id, str(found[0].journal_generation))
    after = parse_cursor(args.cursor) or (args.since, args.execution_id)
    rows = await engine.store.read_index(JOURNAL, scope, after=after, limit=PAGE_ENTRIES)
    steps = []
    for recorded_at, identity in rows:
        name, ordinal = _place(identity)
        if not is_order_entry(name):
            steps.append(StepInfo(name=name, ordinal=ordinal, recorded_at=recorded_at))
    return StepsPage(
        steps=tuple(steps), next_cursor=format_cursor(rows[-1]) if len(rows) == PAGE_ENTRIES else None
    )


def _place(identity: str) -> tuple[str, int]:
    """The name and the ordinal in the identity of an entry."""
    _, _, ordinal, name = identity.split("/", 3)
    return name, int(ordinal)


def read_ahead(engine: Context, execution_ids: Iterable[str]) -> Journals:
    """Begin to read the journals of cached executions that wait to be resumed, beside their claims.

    Such an execution had no lease before the read began. If the claim gets the next epoch, nobody has had one
    since, so no entry is missing. Children and answers write entries without a lease: such work is left out.
    """
    journals: Journals = {}
    for execution_id in execution_ids:
        _, found = engine.cache.recall(key_for(Execution, execution_id)) or (0, None)
        if not isinstance(found, Execution) or found.attempt is None:
            continue
        is_left_to_claim = found.resumed_suspension_id and not found.resumption_journalled  # by format 1
        has_other_writers = found.next_child or found.open_waitpoint_ids or is_left_to_claim
        if found.continuation is Continuation.RESUME and is_eligible(found) and not has_other_writers:
            reading = asyncio.create_task(_short_journal(engine, found))
            journals[execution_id, found.attempt.attempt_id, found.lease_epoch + 1] = reading
    return journals


async def with_journal(claim: ClaimedWork, journals: Journals) -> ClaimedWork:
    """The claim with the journal that was read for it, if one was."""
    reading = journals.get((claim.execution_id, claim.attempt_id, claim.lease_epoch))
    return claim if reading is None else replace(claim, journal=await reading)


async def _short_journal(engine: Context, execution: Execution) -> tuple[JournalEntry, ...] | None:
    """One round trip if all entries are cached but the one that has ended the wait, else two."""
    owner = execution.execution_id, str(execution.journal_generation)
    latest = key_for(JournalRecord, "/".join((*owner, execution.resumed_entry)))
    try:
        rows, loaded = await asyncio.gather(
            engine.store.read_index(JOURNAL, scope_of(*owner), limit=READ_AHEAD_ENTRIES + 1),
            engine.store.load([latest] if execution.resumed_entry else []),
        )
        known = {key: record for key, _, record in loaded.rows}
        return None if len(rows) > READ_AHEAD_ENTRIES else tuple(await _entries(engine, rows, known))
    except Exception:  # noqa: BLE001 - the claim stands; its run reads again, and deals with the fault
        return None


async def _entries(
    engine: Context, rows: Sequence[tuple[int, str]], known: dict[str, Record | None]
) -> list[JournalEntry]:
    """The entries that rows of the index lead to. Each is written once, so a copy of that instant is true."""
    records: dict[str, Record | None] = {}
    for recorded_at, identity in rows:
        key = key_for(JournalRecord, identity)
        found = known.get(key) or (engine.cache.recall(key) or (0, None))[1]
        records[key] = (
            found if isinstance(found, JournalRecord) and found.recorded_at == recorded_at else None
        )
    if wanted := [key for key, record in records.items() if record is None]:
        records.update((key, record) for key, _, record in (await engine.store.load(wanted)).rows)
    return [journal_entry(record) for record in records.values() if isinstance(record, JournalRecord)]
