"""Reading the journal of an execution."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, Final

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
from flowfabric.core.indexes import JOURNAL, index_scope
from flowfabric.core.journal.roles import is_order_name, unescape
from flowfabric.core.records import Execution, JournalRecord, Record, key_for
from flowfabric.core.rules.journal import journal_entry
from flowfabric.core.state import is_eligible
from flowfabric.core.vocabulary import Continuation
from flowfabric.engine.operations.cursors import format_cursor, parse_cursor
from flowfabric.engine.operations.lists import load_executions
from flowfabric.engine.operations.registry import operation
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

PAGE_ENTRIES: Final = 256
READ_AHEAD_ENTRIES: Final = 16
"""The size, in entries, of the largest journal that is fetched together with a claim.

Fetching a longer journal would delay the claim, so the worker reads such a journal when it starts the
handler.
"""

Journals = dict[tuple[str, str, int], asyncio.Task[dict[str, Any]]]
"""Journal reads in progress, keyed by the execution id, attempt id and lease epoch of the matching claim.

Each returns the fields to set in that claim.
"""


@operation(ReadJournalArgs)
async def read_journal(engine: Context, args: ReadJournalArgs, envelope: Envelope) -> JournalPage:
    """Return the entries of an execution's current journal, in the order in which they were recorded.

    Raises:
        ExecutionNotFound: the execution does not exist.
    """
    # The journal generation is known only once the execution is loaded. It is nearly always 0, so read the
    # journal of generation 0 concurrently with that load.
    first, start = index_scope(args.execution_id, "0"), (args.since, "") if args.since else None
    loaded, rows = await asyncio.gather(
        engine.store.load([key_for(Execution, args.execution_id)]),
        engine.store.read_index(JOURNAL, first, after=start, limit=PAGE_ENTRIES),
    )
    execution = loaded.rows[0][2]
    if not isinstance(execution, Execution) or envelope.namespace not in (None, execution.namespace):
        raise errors.ExecutionNotFound(execution_id=args.execution_id)
    scope = index_scope(execution.execution_id, str(execution.journal_generation))
    if scope != first:
        rows = await engine.store.read_index(JOURNAL, scope, after=start, limit=PAGE_ENTRIES)
    entries: list[JournalEntry] = []
    while rows:
        wanted = (
            rows
            if args.with_order
            else [row for row in rows if not is_order_name(name_and_ordinal(row[1])[0])]
        )
        entries += await _entries(engine, wanted, {})
        if len(rows) < PAGE_ENTRIES:
            break
        rows = await engine.store.read_index(JOURNAL, scope, after=rows[-1], limit=PAGE_ENTRIES)
    # Count last, so that an entry added meanwhile cannot make up for one that the caller lacks.
    total = await engine.store.count_index(JOURNAL, scope) if args.with_total else None
    return JournalPage(entries=tuple(entries), generation=execution.journal_generation, total=total)


@operation(ListStepsArgs)
async def list_steps(engine: Context, args: ListStepsArgs, envelope: Envelope) -> StepsPage:
    """Return a page of journal entries, using only the index.

    Raises:
        ExecutionNotFound: the execution does not exist.
    """
    executions = await load_executions(engine, [args.execution_id], envelope.namespace)
    if not executions:
        raise errors.ExecutionNotFound(execution_id=args.execution_id)
    scope = index_scope(args.execution_id, str(executions[0].journal_generation))
    after = parse_cursor(args.cursor) or (args.since, args.execution_id)
    rows = await engine.store.read_index(JOURNAL, scope, after=after, limit=PAGE_ENTRIES)
    steps = []
    for recorded_at, identity in rows:
        name, ordinal = name_and_ordinal(identity)
        if not is_order_name(name):
            steps.append(StepInfo(name=unescape(name), ordinal=ordinal, recorded_at=recorded_at))
    return StepsPage(
        steps=tuple(steps), next_cursor=format_cursor(rows[-1]) if len(rows) == PAGE_ENTRIES else None
    )


def name_and_ordinal(identity: str) -> tuple[str, int]:
    """Split a journal entry's identity into the step name and the call number for that name."""
    _, _, ordinal, name = identity.split("/", 3)
    return name, int(ordinal)


def read_ahead(engine: Context, execution_ids: Iterable[str], worker_instance_id: str) -> Journals:
    """Start reading the journals of executions that are about to be claimed and resumed.

    Only cached executions that have no lease are considered. If the claim then gets the next lease epoch, no
    other worker has held a lease in between, so the journal that was read is complete. Child executions and
    answers to waitpoints can add journal entries without a lease, so executions that expect either are
    skipped. A journal that a worker caches is long, so only the entry that has ended its wait is read.
    """
    journals: Journals = {}
    for execution_id in execution_ids:
        _, execution = engine.cache.recall(key_for(Execution, execution_id)) or (0, None)
        if not isinstance(execution, Execution) or execution.attempt is None:
            continue
        if execution.continuation is not Continuation.RESUME or not is_eligible(execution):
            continue
        claim = execution_id, execution.attempt.attempt_id, execution.lease_epoch + 1
        if execution.cached_by:
            has_waited = execution.attempt.suspension_id == execution.resumed_suspension_id
            if execution.cached_by == worker_instance_id and has_waited and execution.resumed_entry:
                journals[claim] = asyncio.create_task(_wait_entry(engine, execution))
            continue
        # In journal format 1, the claim itself writes the entry that records the resumption.
        is_left_to_claim = execution.resumed_suspension_id and not execution.resumption_journalled
        if not (execution.next_child or execution.open_waitpoint_ids or is_left_to_claim):
            journals[claim] = asyncio.create_task(_short_journal(engine, execution))
    return journals


async def with_journal(claim: ClaimedWork, journals: Journals) -> ClaimedWork:
    """Return the claim with its prefetched journal attached, if there is one."""
    reading = journals.get((claim.execution_id, claim.attempt_id, claim.lease_epoch))
    if reading is None:
        return claim
    fields, claimed_at = await reading, claim.lease_expires_at - claim.lease_ttl_ms
    # ``run_now`` needs no lease, so it may have ended the delay of a try since the journal was read.
    is_current = not any(one.failed_try and one.wake_at > claimed_at for one in fields.get("journal", ()))
    return replace(claim, **fields) if is_current else claim


async def _wait_entry(engine: Context, execution: Execution) -> dict[str, Any]:
    """Read the entry that has ended an execution's wait, unless it cannot be read."""
    try:
        [(_, _, record)] = (await engine.store.load([_resumed_key(execution)])).rows
    except Exception:  # noqa: BLE001 - the claim is still valid; its run reads again and handles the error
        return {}
    return {"wait_entry": journal_entry(record)} if isinstance(record, JournalRecord) else {}


def _resumed_key(execution: Execution) -> str:
    return key_for(JournalRecord, f"{execution.journal_id}/{execution.resumed_entry}")


async def _short_journal(engine: Context, execution: Execution) -> dict[str, Any]:
    """Read an execution's journal, unless it is too long or cannot be read.

    This takes one round trip if all entries are cached, apart from the entry that resumes the execution.
    Otherwise it takes two.
    """
    owner = execution.execution_id, str(execution.journal_generation)
    try:
        rows, loaded = await asyncio.gather(
            engine.store.read_index(JOURNAL, index_scope(*owner), limit=READ_AHEAD_ENTRIES + 1),
            engine.store.load([_resumed_key(execution)] if execution.resumed_entry else []),
        )
        known = {key: record for key, _, record in loaded.rows}
        return {} if len(rows) > READ_AHEAD_ENTRIES else {"journal": (*await _entries(engine, rows, known),)}
    except Exception:  # noqa: BLE001 - the claim is still valid; its run reads again and handles the error
        return {}


async def _entries(
    engine: Context, rows: Sequence[tuple[int, str]], known: dict[str, Record | None]
) -> list[JournalEntry]:
    """Load the journal entries that these index rows refer to.

    An entry that is replaced gets a new time, so a cached entry is used if its timestamp matches the row's.
    """
    records: dict[str, Record | None] = {}
    for recorded_at, identity in rows:
        key = key_for(JournalRecord, identity)
        cached = known.get(key) or (engine.cache.recall(key) or (0, None))[1]
        records[key] = (
            cached if isinstance(cached, JournalRecord) and cached.recorded_at == recorded_at else None
        )
    if wanted := [key for key, record in records.items() if record is None]:
        records.update((key, record) for key, _, record in (await engine.store.load(wanted)).rows)
    return [journal_entry(record) for record in records.values() if isinstance(record, JournalRecord)]
