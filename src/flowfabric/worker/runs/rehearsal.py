"""Rehearsing a failed attempt before its retry; see ``task.matching.leftovers.rehearsal``.

The handler is re-run under a lease of its own, which admits no call, with an engine that only reads. It is
stopped at its last leftover, or at the first call without a record, as if it were suspended there. So
providers see no exception. Its log records are dropped, and its time is added to the attempt's timeout.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NoReturn, cast

from msgspec.structs import replace

from flowfabric.contracts.base import Command
from flowfabric.contracts.executions import UpdateProgressArgs
from flowfabric.contracts.flows import FixParentResultsArgs
from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.streams import AppendFrameArgs
from flowfabric.engine.outages import current_guard
from flowfabric.handlers import Handler
from flowfabric.reruns.branches import UNORDERED, current_branch
from flowfabric.reruns.interrupts import ExecutionSuspendedInterrupt, is_interrupt
from flowfabric.task.leases.engine import LeasedEngine
from flowfabric.task.leases.lease import Lease, Stop
from flowfabric.task.leases.outages import Outage
from flowfabric.task.matching.leftovers.rehearsal import Rehearsal
from flowfabric.util.user_warnings import MUTED, origin
from flowfabric.worker.runs.invocation import Invocation, WorkerContext
from flowfabric.worker.runs.outcomes import Failed, Outcome
from flowfabric.worker.slots import Slot

READS: Final = ("Describe", "Get", "List", "Observe", "Read", "ServerTime")
"""The name prefixes of read-only commands."""
REHEARSAL_S: Final = 300.0
"""How long a rehearsal may take, unless the attempt's timeout is shorter. After that it has failed."""
UNWIND_S: Final = 5.0
"""How long a rehearsal that was stopped may take to close its dependencies, before the retry begins."""


async def rehearse(
    rehearsal: Rehearsal,
    worker: WorkerContext,
    handler: Handler[..., Any],
    leased: LeasedEngine,
    *,
    slot: Slot,
    outage: Outage,
    entries: Sequence[JournalEntry],
) -> Failed | None:
    """Re-run a failed attempt from its journal, without starting any call.

    Returns:
        The failure of a dependency that could not be opened. It ends the retry, as it would have without a
        rehearsal, and the next attempt rehearses instead.
    """
    logging.getLogger("asyncio").addFilter(_reports_no_interrupt)
    real, lease = leased.lease, _RehearsalLease(leased.lease, rehearsal)
    engine = RehearsalEngine(leased.engine, leased.namespace, lease, outage)
    invocation = _RehearsedInvocation(
        worker, handler, engine, slot, rehearsal.journal_of(entries), rehearsal=rehearsal
    )

    async def run() -> Outcome:
        lease.task = asyncio.current_task()
        current_guard.set(engine)
        origin.set(MUTED)
        return await invocation.run()

    limit_s, wait = min(REHEARSAL_S, real.timed_out_at - time.monotonic()), real.pool_wait
    if wait is not None:
        wait.count(1, 0)
    running = asyncio.create_task(run(), name=f"flowfabric rehearsal {real.claim.execution_id}")
    try:
        has_ended, _ = await asyncio.wait([running], timeout=limit_s)
    finally:
        lease.suspend()
        if running.cancel():
            await asyncio.wait([running], timeout=UNWIND_S)
        engine.mutes_logs = False  # A task that it has started may serve the whole process.
        if wait is not None:
            wait.count(-1, 0)
    await leased.report_pool_wait()
    outcome = running.result() if has_ended and not rehearsal.has_begun else None
    return outcome if isinstance(outcome, Failed) else None


def _reports_no_interrupt(record: logging.LogRecord) -> bool:
    """Drop the report of a ``gather`` or ``shield`` that was interrupted before the handler awaited it."""
    error = record.exc_info[1] if record.exc_info else None
    return not (error is not None and is_interrupt(error) and "never retrieved" in str(record.msg))


class _RehearsalLease(Lease):
    is_rehearsal = precedes_retry = True

    def __init__(self, real: Lease, rehearsal: Rehearsal) -> None:
        attempt = self._attempt = rehearsal.attempt
        claim = replace(
            real.claim,
            attempt_index=attempt.attempt_index,
            replay_count=attempt.replay_count,
            retry_count=attempt.retry_count,
            resumed=True,
        )
        super().__init__(claim, real.asked_at)
        self.threads, self.hides_values = real.threads, real.hides_values

    def require_call(self) -> NoReturn:
        branch = current_branch()
        if self.is_open and (branch is None or branch.caller is UNORDERED):
            raise asyncio.CancelledError  # A pool may start an item that it had not reached in the attempt.
        if self.is_open and self._attempt.has_timed_out:
            if self.task is asyncio.current_task():
                self.note_stop(Stop.ATTEMPT_TIMEOUT)
            else:
                self.stop(Stop.ATTEMPT_TIMEOUT)
            raise asyncio.CancelledError
        self.end_rehearsal()


class RehearsalEngine(LeasedEngine):
    """An engine that only reads. A write ends the rehearsal."""

    mutes_logs = True

    async def execute[R](self, command: Command[R], *, is_finished_work: bool = False) -> R:
        self.lease.require_write(is_finished_work=is_finished_work)
        if isinstance(command, (AppendFrameArgs, UpdateProgressArgs)):
            return cast("R", None)
        # The failed attempt has fixed a flow member's inputs, so that command only reads them now.
        if not (type(command).__name__.startswith(READS) or isinstance(command, FixParentResultsArgs)):
            self.lease.end_rehearsal()
        return await super().execute(command)

    async def execute_unfenced[R](self, command: Command[R]) -> R:
        return await self.execute(command)

    async def encode(self, data: bytes, encoding: str | None, **_options: bool) -> tuple[bytes, str | None]:
        return data, encoding  # A codec may write blobs.

    def persist[R](self, send: Callable[[str], Awaitable[R]], request_id: str | None = None) -> Awaitable[R]:
        branch = current_branch()
        if branch is None or not branch.run.is_over:
            self.lease.end_rehearsal()
        return super().persist(send, request_id)


class _RehearsedInvocation(Invocation):
    async def _call(self, arguments: list[Any], named: dict[str, Any]) -> NoReturn:
        try:
            await super()._call(arguments, named)
        finally:
            raise ExecutionSuspendedInterrupt from None

    async def _invoke(self, arguments: list[Any], named: dict[str, Any]) -> NoReturn:
        try:
            await super()._invoke(arguments, named)
        finally:
            self.leased.lease.end_rehearsal()
