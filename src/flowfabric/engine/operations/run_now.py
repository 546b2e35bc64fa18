"""``run_now``: finding the journal entries whose time an execution waits for, so that its rule ends them.

The journal is read instead of ``Execution.failing``, which lacks sleeps and the tries that earlier releases
have recorded. To save a read, a claim keeps a prefetched journal that has a waiting sleep, so ``skip_sleep``
can miss a sleep of an execution that is being claimed at that moment.
"""

from contextlib import suppress
from typing import Final

from flowfabric import errors
from flowfabric.contracts.failing import RunNowArgs, RunNowResult
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.core.commands import EndDelaysArgs
from flowfabric.core.indexes import JOURNAL, index_scope
from flowfabric.core.journal.roles import (
    SUFFIXES,
    JournalKey,
    Role,
    is_digest,
    is_order_name,
    owner_of,
    role_of,
)
from flowfabric.core.records import Execution, JournalRecord, key_for
from flowfabric.core.vocabulary import Continuation
from flowfabric.engine.operations.journal import PAGE_ENTRIES, name_and_ordinal
from flowfabric.engine.operations.lists import index_pages, load_all, members
from flowfabric.engine.operations.registry import decide_one, operation
lazy from flowfabric.core.journal.order import cancellations
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

READINGS_MAX: Final = 5
"""How often the journal is read if a handler keeps running in between. Then ``Contention`` is raised."""


@operation(RunNowArgs)
async def run_now(engine: Context, args: RunNowArgs, envelope: Envelope) -> RunNowResult:
    """End the delay before an execution's start or its next try.

    Raises:
        ExecutionNotFound: the execution does not exist.
    """
    for _ in range(READINGS_MAX - 1):
        with suppress(errors.Contention):
            return await decide_one(engine, await _command(engine, args, envelope), envelope)
    return await decide_one(engine, await _command(engine, args, envelope), envelope)


async def _command(engine: Context, args: RunNowArgs, envelope: Envelope) -> EndDelaysArgs:
    loaded = await engine.store.load([key_for(Execution, args.execution_id)])
    execution = loaded.rows[0][2]
    if not isinstance(execution, Execution) or envelope.namespace not in (None, execution.namespace):
        raise errors.ExecutionNotFound(execution_id=args.execution_id)
    is_waiting = execution.phase in (LifecyclePhase.RUNNABLE, LifecyclePhase.SUSPENDED)
    is_resuming = execution.continuation is Continuation.RESUME
    delays: dict[str, JournalKey | None] = {}
    cancelled = set[JournalKey]()
    if is_waiting and execution.attempt is not None:
        delays, order = await _read_delays(
            engine, execution, loaded.now, with_sleeps=args.skip_sleep and is_resuming
        )
        # A new attempt comes back to the calls that the failure of the last has cancelled.
        cancelled = await _cancelled_calls(engine, order) if is_resuming else cancelled
    return EndDelaysArgs(
        execution_id=args.execution_id,
        listed_at=(execution.lease_epoch, execution.journal_generation) if is_waiting else None,
        entries=tuple(identity for identity, call in delays.items() if call not in cancelled),
        cancelled_entries=tuple(identity for identity, call in delays.items() if call in cancelled),
        skip_sleep=args.skip_sleep,
        reason=args.reason,
    )


async def _read_delays(
    engine: Context, execution: Execution, now: int, *, with_sleeps: bool
) -> tuple[dict[str, JournalKey | None], list[str]]:
    """Return the entries whose time has not come, each with its call, and the entries of the order."""
    scope = index_scope(execution.execution_id, str(execution.journal_generation))
    roles = (Role.TRY, Role.SLEEP) if with_sleeps else (Role.TRY,)
    # A rollback waits for none of the delays at which it has stopped the handler.
    start = None if execution.rollback is None else (execution.rollback.requested_at, "")
    delays: dict[str, JournalKey | None] = {}
    order: list[str] = []
    async for rows in index_pages(engine.store, JOURNAL, scope, PAGE_ENTRIES, after=start):
        names = {identity: name_and_ordinal(identity)[0] for identity in members(rows)}
        order += (identity for identity, name in names.items() if is_order_name(name))
        wanted = [
            identity
            for identity, name in names.items()
            if (with_sleeps and not is_order_name(name))
            or name.endswith(SUFFIXES[Role.TRY])
            or is_digest(name)
        ]
        for entry in await load_all(engine.store, JournalRecord, wanted):
            if (entry.wake_at or 0) > now and (role := role_of(entry)) in roles:
                delays[entry.identity] = (
                    owner_of(entry.name) if role is Role.TRY else (entry.name, entry.ordinal)
                )
        if len(rows) < PAGE_ENTRIES:
            break
    return delays, order if delays else []


async def _cancelled_calls(engine: Context, order: list[str]) -> set[JournalKey]:
    """Return the calls whose latest event in the stored order is their cancellation."""
    latest: dict[JournalKey, bool] = {}
    order = sorted(order, key=name_and_ordinal)
    for first in range(0, len(order), PAGE_ENTRIES):
        for entry in await load_all(engine.store, JournalRecord, order[first : first + PAGE_ENTRIES]):
            latest.update(cancellations(entry.value))
    return {call for call, is_cancelled in latest.items() if is_cancelled}
