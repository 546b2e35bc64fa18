"""Dry runs: a handler goes over the journal of an execution, and stops before anything new.

The runner is a worker's, over an engine that answers reads and never answers a write. The lease has always
run out, so each new step first tries to renew it, and stops there before its function is called.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from flowfabric.codec import Undecodable
from flowfabric.contracts.executions import (
    CompleteExecutionArgs,
    FailExecutionArgs,
    HoldBackExecutionArgs,
    UpdateProgressArgs,
)
from flowfabric.contracts.journal import JournalPage, ReadJournalArgs
from flowfabric.contracts.leases import ReadNextClaimArgs, RenewLeaseArgs
from flowfabric.contracts.streams import AppendFrameArgs
from flowfabric.errors import StaleLease
from flowfabric.handlers.activity import HandlerRun
from flowfabric.handlers.awaits import Join
from flowfabric.handlers.branches import current_branch
from flowfabric.task.outages import Outage
from flowfabric.worker.heartbeat import HeldLease
from flowfabric.worker.runner import Runner
from flowfabric.worker.slots import Slots

if TYPE_CHECKING:
    from collections.abc import Mapping

    from flowfabric.contracts.base import Command
    from flowfabric.engine.interface import AnyEngine
    from flowfabric.handlers import Handler

READS: Final = ("Describe", "Get", "List", "Observe", "Read", "ServerTime")
"""How the names of the commands begin that change nothing."""
PATIENCE_S: Final = 30.0
"""How long the code outside of steps may take."""
GRACE_S: Final = 1.0
"""How long other branches may take once one has stopped."""
LOOK_S: Final = 0.005


class Finding(NamedTuple):
    """Why an execution would wait for other code or, if it is not ``held_back``, could not be checked."""

    reason: str
    held_back: bool


async def dry_run(
    engine: AnyEngine, handlers: Mapping[str, Handler[..., Any]], namespace: str, execution_id: str
) -> Finding | None:
    """What keeps these handlers from going on with an execution of one of their kinds; None if nothing does.

    Raises:
        ExecutionNotFound: there is no such execution.
    """
    claim = await engine.execute(ReadNextClaimArgs(execution_id=execution_id), namespace=namespace)
    handler = handlers[claim.execution_kind]
    if claim.version > (handler.version or 1):
        return Finding(
            f"it began with version {claim.version}, and this is {handler.version or 1}", held_back=True
        )
    journal = await engine.execute(
        ReadJournalArgs(execution_id=execution_id, with_order=True), namespace=namespace
    )
    try:
        handler.decode_input(claim.input_payload, claim.payload_encoding, has_begun=bool(journal.entries))
    except Undecodable as error:
        return Finding(f"the input does not fit the handler's type: {error}", held_back=True)
    if claim.rollback or not (claim.version and journal.entries and handler.takes_task):
        return None  # nothing to compare, and calling a handler without steps would do its work

    read_only, lease = _ReadOnlyEngine(engine, journal), _LapsedLease(claim, time.monotonic())
    runner = Runner(
        cast("AnyEngine", read_only),
        handlers,
        namespace,
        Outage(),
        instance_id="check",
        release="",
    )
    await runner.start()
    running = asyncio.create_task(runner.run(lease, Slots(1, lambda: None).take()))
    try:
        until = time.monotonic() + PATIENCE_S
        while not running.done() and time.monotonic() < until:
            await asyncio.wait([running], timeout=LOOK_S)
            if (run := read_only.stopped_in) is not None:
                until = min(until, time.monotonic() + GRACE_S)
                await run.settle()
                if not (run.steps_at_work() or run.others_at_work()):
                    break
        is_too_slow = not running.done() and read_only.stopped_in is None
    finally:
        read_only.close()
        await asyncio.wait([running], timeout=GRACE_S)
        running.cancel()
        await runner.close()
    if is_too_slow:
        return Finding(f"its code outside of steps took more than {PATIENCE_S:g} s", held_back=False)
    return read_only.finding


class _LapsedLease(HeldLease):
    def has_run_out(self) -> bool:
        return True


class _ReadOnlyEngine:
    """As much of an engine as a runner uses.

    Attributes:
        finding: what the runner has reported.
        stopped_in: the run of the handler, once a branch of it has tried to write.
    """

    def __init__(self, engine: AnyEngine, journal: JournalPage) -> None:
        self.notifier = engine.notifier
        self.finding: Finding | None = None
        self.stopped_in: HandlerRun | None = None
        self._engine = engine
        self._journal = journal
        self._has_begun = self._is_closed = False
        self._stopped: list[Join] = []

    async def execute(self, command: Command[Any], **options: Any) -> Any:
        match command:
            case ReadJournalArgs():
                self._has_begun = True
                return self._journal
            case RenewLeaseArgs() if not self._has_begun:
                pass
            case HoldBackExecutionArgs():
                self.finding = Finding(command.reason, held_back=True)
            case FailExecutionArgs():
                self.finding = Finding(f"the handler raised {command.failure_reason}", held_back=False)
            case CompleteExecutionArgs() | AppendFrameArgs() | UpdateProgressArgs():
                pass
            case _ if type(command).__name__.startswith(READS):
                return await self._engine.execute(command, **options)
            case _:
                if not self._is_closed and (branch := current_branch()) is not None:
                    self.stopped_in = branch.run
                    self._stopped.append(Join())
                    await self._stopped[-1]
                raise StaleLease("This is a dry run.")
        return None

    def close(self) -> None:
        """Have every branch leave the handler, as after the loss of a lease."""
        self._is_closed = True
        for stopped in self._stopped:
            stopped.wake()
