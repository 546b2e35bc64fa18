"""Runs claimed executions: decodes the input, calls the handler, reports what came of it.

Whatever a handler does, one of these follows: it is completed, failed, given back or expired, or
nothing is reported, because the handler has suspended or its lease is lost.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any, Protocol

from flowfabric import errors
from flowfabric.branching.branches import BranchingRun, own_branch
from flowfabric.branching.threads import HandlerThread, run_in_thread
from flowfabric.codec import Undecodable, Unencodable, decode_value, encode_value, require_size
from flowfabric.contracts.executions import (
    CompleteExecutionArgs,
    DelayExecutionArgs,
    ExecutionCompleted,
    ExpireExecutionArgs,
    ExpireReason,
    FailExecutionArgs,
    HoldBackExecutionArgs,
    TerminalFailed,
)
from flowfabric.contracts.forks import FORKED_FROM_TAG
from flowfabric.contracts.journal import JournalEntry, ReadJournalArgs
from flowfabric.contracts.limits import RESULT_BYTES_MAX
from flowfabric.contracts.rollback import BeginRollbackArgs
from flowfabric.core.rules.transitions import SUSPECT_LOSSES
from flowfabric.interrupts import Interrupt
from flowfabric.leased import LEASE_LOST, LeasedEngine
from flowfabric.observability.logs import bind
from flowfabric.outages import execute_patiently
from flowfabric.submissions import Submissions
from flowfabric.task import SyncTask, Task
from flowfabric.task.processes import ProcessPool
from flowfabric.task.retries import call_in_process, timed_retry, wait_ms_of
from flowfabric.task.rollback import roll_back
from flowfabric.worker.failures import (
    category_of,
    describe,
    held_back_reason,
    is_out_of_budget,
    printable,
    printable_name,
    traceback_of,
)
from flowfabric.worker.heartbeat import HeldLease, Stop
from flowfabric.worker.isolation import GIVEN_BACK_MS, isolation_here
from flowfabric.worker.providers import Providers

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Mapping
    from contextlib import AbstractContextManager

    from flowfabric.contracts.base import Command
    from flowfabric.contracts.leases import ClaimedWork
    from flowfabric.engine.interface import AnyEngine
    from flowfabric.handlers import Handler
    from flowfabric.outages import Outage
    from flowfabric.worker.slots import Slot

log = logging.getLogger("flowfabric.worker")

LEASE_HOLDER = "lease_holder"


class RunTracing(Protocol):
    """What opens a span around each run of a handler."""

    def running(
        self, claim: ClaimedWork, worker_instance_id: str
    ) -> AbstractContextManager[Callable[[str], None]]:
        """The span of a run. Yields what to call with a category if the attempt fails."""

    def carried(self) -> dict[str, str]:
        """The tags in which the current trace goes on in what is submitted now."""


class Runner:
    """Runs handlers for one worker."""

    def __init__(
        self,
        engine: AnyEngine,
        handlers: Mapping[str, Handler[..., Any]],
        namespace: str,
        outage: Outage,
        *,
        instance_id: str,
        release: str,
        tracing: RunTracing | None = None,
        processes: int | None = None,
        dependency_overrides: Mapping[Any, Any] | None = None,
    ) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        """Where it works, once that is known: on Python 3.11 finding out takes a system call."""
        self.processes = ProcessPool(processes)
        self.providers = Providers({} if dependency_overrides is None else dependency_overrides)
        self._engine = engine
        self._handlers = handlers
        self._namespace = namespace
        self._outage = outage
        self._instance_id = instance_id
        self._release = release
        self._tracing = tracing
        self._submissions = Submissions(handlers, namespace, dict if tracing is None else tracing.carried)

    async def close(self) -> None:
        """End the processes, and close what all handlers have shared."""
        self.processes.close()
        await self.providers.close()

    def run(self, lease: HeldLease, slot: Slot) -> Coroutine[Any, Any, object]:
        """Run what was claimed to its end, its suspension, or the loss of its lease, in a task of its own.

        Args:
            lease: what was claimed.
            slot: is left when the handler has ended, before its outcome is reported.
        """
        return self._run(lease, slot) if self._tracing is None else self._trace(self._tracing, lease, slot)

    async def _trace(self, tracing: RunTracing, lease: HeldLease, slot: Slot) -> None:
        with tracing.running(lease.claim, self._instance_id) as tell_failed:
            report = await self._run(lease, slot)
            if isinstance(report, FailExecutionArgs):
                tell_failed(report.failure_category)

    async def _run(self, lease: HeldLease, slot: Slot) -> Command[Any] | None:
        """Call the handler, and send its outcome until that is answered or somebody else has the work."""
        claim = lease.claim
        bind(
            execution_id=claim.execution_id,
            execution_kind=claim.execution_kind,
            attempt_index=claim.attempt_index,
            lane=claim.lane_id,
            worker_instance_id=self._instance_id,
        )
        lease.run = asyncio.current_task(self.loop)
        leased = LeasedEngine(self._engine, self._namespace, lease, self._outage)
        try:
            report = await self._call(lease, leased, slot) if lease.stopped is None else None
        except BaseException as error:  # noqa: BLE001 - whatever a handler raises must not end the worker
            report = await self._unfinished(lease, leased, None, error)
        else:
            if lease.stopped is not None or leased.gone:
                report = await self._unfinished(lease, leased, report, None)
        finally:
            lease.over = leased.gone = True
            slot.leave()
            if claim.lost_leases:
                isolation_here().end(lease)

        if report is not None:
            try:
                answer = await execute_patiently(
                    self._engine, report, self._namespace, lambda: lease.stopped is Stop.LOST, self._outage
                )
            except LEASE_LOST as error:
                lease.must_stop = True
                log.warning("the end of %s came too late: %s", claim.execution_id, error)
            except errors.FlowFabricError:
                log.exception("the end of %s is not recorded; it will run again", claim.execution_id)
            else:
                if lease.error is not None:
                    _log_failure(claim, lease.error, is_final=isinstance(answer, TerminalFailed))
                elif type(answer) is ExecutionCompleted and answer.unread_signals:
                    unread = "%s has completed without reading the signals that it accepted: %s"
                    log.warning(unread, claim.execution_id, ", ".join(answer.unread_signals))
        if lease.has_compensations and (lease.must_stop or lease.stopped is not None):
            stopped = BeginRollbackArgs(execution_id=claim.execution_id, fence=claim.fence)
            with suppress(errors.FlowFabricError):  # none waits, or it begins when the lease has run out
                await self._engine.execute(stopped, namespace=self._namespace)
        return report

    async def _call(self, lease: HeldLease, leased: LeasedEngine, slot: Slot) -> Command[Any]:
        """Gather journal, input and dependencies, call the handler, and return what is to be reported."""
        claim = lease.claim
        if claim.lost_leases >= SUSPECT_LOSSES and not await isolation_here().begin(lease):
            log.warning("%s cannot run alone here: others take too long to end", claim.execution_id)
            return _given_back(claim, await leased.now() + GIVEN_BACK_MS)
        await leased.confirm()
        handler = self._handlers.get(claim.execution_kind)
        if handler is None:
            known = ", ".join(sorted(self._handlers)) or "none"
            leased.hold_back(f"no handler for kind {claim.execution_kind!r}; there are: {known}")
        journal = claim.journal or ()
        if claim.journal is None and (claim.resumed or claim.attempt_index or FORKED_FROM_TAG in claim.tags):
            journal = (await leased.execute(ReadJournalArgs(execution_id=claim.execution_id))).entries
        arguments: list[Any] = []
        if handler.takes_input and not (handler.has_default and claim.input_payload == b"null"):
            try:
                arguments.append(
                    decode_value(claim.input_payload, claim.payload_encoding, handler.input_type)
                )
            except Undecodable as error:
                leased.has_begun = bool(journal)
                leased.hold_back(f"the input does not fit the handler's type: {error}")
        if handler.is_async and not (
            handler.takes_task or handler.dependencies or handler.process or claim.rollback
        ):
            with BranchingRun(slot, lease.run):
                value = handler.function(*arguments)
                value = await value if inspect.isawaitable(value) else value
        elif not handler.dependencies:
            value = await self._call_with(leased, slot, journal, arguments, {})
        else:
            name = f"flowfabric-handler {claim.execution_id}"
            with nullcontext() if handler.is_async else HandlerThread(name) as thread:
                async with self.providers.opened(handler.dependencies, thread) as provided:
                    try:
                        value = await self._call_with(leased, slot, journal, arguments, provided)
                    finally:
                        lease.over = leased.gone  # a lease that was given up must not cut the closing short
        return _completed(claim, value, handler.result_type)

    async def _call_with(
        self,
        leased: LeasedEngine,
        slot: Slot,
        journal: tuple[JournalEntry, ...],
        arguments: list[Any],
        provided: Mapping[str, Any],
    ) -> Any:
        claim = leased.lease.claim
        handler = self._handlers[claim.execution_kind]
        with BranchingRun(slot, asyncio.current_task(self.loop)) as run:
            if not (handler.takes_task or handler.process or claim.rollback):
                return await _invoke(handler, arguments, provided, claim)
            task = Task(
                leased,
                claim,
                journal,
                run,
                self._submissions,
                is_versioned=bool(handler.version),
                processes=self.processes,
            )
            if handler.takes_task:
                arguments.insert(0, task if handler.is_async else SyncTask(task, run.loop))
            stop_s = claim.lease_ttl_ms / 1_000  # a rollback must not overtake a step that still runs
            try:
                if claim.rollback is not None:
                    return await roll_back(
                        task, handler.bound(arguments, provided), is_async=handler.is_async
                    )
                if handler.process:
                    value = await call_in_process(task, (handler.kind, 0), handler.bound(arguments, provided))
                else:
                    value = await _invoke(handler, arguments, provided, claim)
            except Interrupt:
                if leased.lease.has_compensations and leased.lease.must_stop:
                    await run.end(stop_s=stop_s)
                raise
            except BaseException as error:
                leased.failure_step = printable_name(task.failed_steps.step_of(error) or "")
                await run.end(stop_s=stop_s if leased.lease.has_compensations else 0.0)
                await task.failed_steps.end_attempt(error)
                raise
            if run.moves:  # or else no step was called
                await task.failed_steps.end_run()
            return value

    async def _unfinished(
        self, lease: HeldLease, leased: LeasedEngine, result: Command[Any] | None, error: BaseException | None
    ) -> Command[Any] | None:
        """What to report of a handler that raised, was stopped or has no lease any more; None for nothing."""
        claim = lease.claim
        if isinstance(error, asyncio.CancelledError) and _is_cancelled_from_outside(lease):
            raise error
        if lease.stopped is Stop.LOST or (leased.gone and leased.held_back is None):
            _warn_of_swallowed_interrupt(claim, leased, error)
            return None
        if (reason := leased.held_back or held_back_reason(error)) is not None:
            log.warning("%s is held back for a worker with other code: %s", claim.execution_id, reason)
            return HoldBackExecutionArgs(
                execution_id=claim.execution_id,
                fence=claim.fence,
                attempt_index=claim.attempt_index,
                reason=printable(reason),
                release=self._release,
                has_begun=leased.has_begun,
            )
        if lease.stopped is Stop.GIVE_BACK:
            return result or _given_back(claim, 0)
        if lease.stopped is not None:
            return ExpireExecutionArgs(
                execution_id=claim.execution_id, expire_reason=ExpireReason(lease.stopped)
            )
        assert error is not None
        lease.error, retry_after_ms = error, None
        if retry := timed_retry(error):
            with suppress(Interrupt, errors.FlowFabricError):  # the report meets the same, and deals with it
                retry_after_ms = wait_ms_of(retry, await leased.now())
        return FailExecutionArgs(
            execution_id=claim.execution_id,
            fence=claim.fence,
            attempt_index=claim.attempt_index,
            failure_reason=describe(error),
            failure_category=category_of(error),
            is_final=is_out_of_budget(error),
            failure_step=leased.failure_step,
            failure_traceback=traceback_of(error),
            retry_after_ms=retry_after_ms,
            source=LEASE_HOLDER,
        )


async def _invoke(
    handler: Handler[..., Any], arguments: list[Any], provided: Mapping[str, Any], claim: ClaimedWork
) -> Any:
    if not handler.is_async:
        name = f"flowfabric-handler {claim.execution_id}"
        return await run_in_thread(own_branch, handler.bound(arguments, provided), name=name)
    value = handler.bound(arguments, provided)() if provided else handler.function(*arguments)
    return await value if inspect.isawaitable(value) else value


def _log_failure(claim: ClaimedWork, error: BaseException, *, is_final: bool) -> None:
    if is_final:
        log.error("%s has failed, and no retry is left", claim.execution_id, exc_info=error)
    else:
        log.info("%s has failed and is tried again", claim.execution_id, exc_info=error)


def _is_cancelled_from_outside(lease: HeldLease) -> bool:
    """Whether someone else than this worker's own rules has cancelled the handler's asyncio task.

    A handler may also raise ``CancelledError`` itself, for example out of a task of its own that
    was cancelled; that is a failure like any other.
    """
    assert lease.run is not None
    return lease.run.cancelling() > (0 if lease.stopped is None else 1)


def _warn_of_swallowed_interrupt(
    claim: ClaimedWork, leased: LeasedEngine, error: BaseException | None
) -> None:
    if leased.gone and isinstance(error, Exception):
        log.warning("the handler of %s has left, and its cleanup failed", claim.execution_id, exc_info=error)
    if leased.gone and error is None:
        log.warning(
            "the handler of %s went on after its lease was given up or lost, and returned; "
            "its result is not used. Let interrupts pass: catch Exception, not BaseException",
            claim.execution_id,
        )


def _completed(claim: ClaimedWork, result: Any, expected: Any) -> CompleteExecutionArgs:
    """The work is done, so its result is kept as long as it has a form, whatever its type was to be."""
    data: bytes | None = None
    encoding: str | None = None
    if result is not None:
        try:
            data, encoding = encode_value(result, expected)
        except (Undecodable, Unencodable) as error:
            data, encoding = encode_value(result)
            log.warning(
                "who reads the result of %s by its annotation gets another one: %s", claim.execution_id, error
            )
    require_size(data or b"", RESULT_BYTES_MAX, "the result")
    return CompleteExecutionArgs(
        execution_id=claim.execution_id,
        fence=claim.fence,
        attempt_index=claim.attempt_index,
        result_payload=data,
        result_encoding=encoding,
        source=LEASE_HOLDER,
    )


def _given_back(claim: ClaimedWork, until: int) -> DelayExecutionArgs:
    """The same attempt goes on at that instant, in any worker."""
    return DelayExecutionArgs(
        execution_id=claim.execution_id,
        fence=claim.fence,
        attempt_index=claim.attempt_index,
        delay_until=until,
        source=LEASE_HOLDER,
    )
