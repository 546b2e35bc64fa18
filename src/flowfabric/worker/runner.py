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

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.branching.branches import branching, own_branch
from flowfabric.branching.threads import HandlerThread, run_in_thread
from flowfabric.codec import Undecodable, Unencodable, decode_value, encode_value, require_size
from flowfabric.contracts.executions import (
    CompleteExecutionArgs,
    DelayExecutionArgs,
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
from flowfabric.contracts.states import AttemptType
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
from flowfabric.worker.isolation import GIVEN_BACK_MS, is_suspect, isolation_here
from flowfabric.worker.providers import Providers

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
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

    async def run(self, lease: HeldLease, slot: Slot) -> None:
        """Run what was claimed to its end, its suspension, or the loss of its lease, in a task of its own.

        Args:
            lease: what was claimed.
            slot: is left when the handler has ended, before its outcome is reported.
        """
        bind(**_log_fields(lease.claim), worker_instance_id=self._instance_id)
        if self._tracing is None:
            await self._run(lease, slot)
            return
        with self._tracing.running(lease.claim, self._instance_id) as tell_failed:
            report = await self._run(lease, slot)
            if isinstance(report, FailExecutionArgs):
                tell_failed(report.failure_category)

    async def _run(self, lease: HeldLease, slot: Slot) -> Command[Any] | None:
        lease.run = asyncio.current_task()
        leased = LeasedEngine(self._engine, self._namespace, lease, self._outage)
        try:
            report = await self._outcome(lease, leased, slot)
        finally:
            lease.over = leased.gone = True
            slot.leave()
            if is_suspect(lease):
                isolation_here().end(lease)
        if report is not None:
            await self._report(report, lease)
        if lease.has_compensations and (lease.must_stop or lease.stopped is not None):
            stopped = BeginRollbackArgs(execution_id=lease.claim.execution_id, fence=lease.claim.fence)
            with suppress(errors.FlowFabricError):  # none waits, or it begins when the lease has run out
                await self._engine.execute(stopped, namespace=self._namespace)
        return report

    async def _outcome(self, lease: HeldLease, leased: LeasedEngine, slot: Slot) -> Command[Any] | None:
        """Call the handler and turn what comes of it into a command; None to report nothing."""
        result, error = None, None
        try:
            if lease.stopped is None:
                if is_suspect(lease) and not await isolation_here().begin(lease):
                    return await _given_back_for_a_while(lease.claim, leased)
                await leased.confirm()
                returned = await self._call(lease, leased, slot)
                handler = self._handlers[lease.claim.execution_kind]
                result = _completed(lease.claim, returned, handler.result_type)
        except BaseException as raised:  # noqa: BLE001 - whatever a handler raises must not end the worker
            error = raised
        if isinstance(error, asyncio.CancelledError) and _is_cancelled_from_outside(lease):
            raise error
        if lease.stopped is Stop.LOST or (leased.gone and leased.held_back is None):
            _warn_of_swallowed_interrupt(lease.claim, leased, error)
            return None
        if (reason := leased.held_back or held_back_reason(error)) is not None:
            return replace(_held_back(lease.claim, reason, self._release), has_begun=leased.has_begun)
        if lease.stopped is Stop.GIVE_BACK:
            return result or _given_back(lease.claim)
        if lease.stopped is not None:
            return _expired(lease.claim, ExpireReason(lease.stopped))
        lease.error = error
        if error is None:
            return result
        return await _with_hint(_failed(lease.claim, error, leased.failure_step), error, leased)

    async def _call(self, lease: HeldLease, leased: LeasedEngine, slot: Slot) -> Any:
        claim = lease.claim
        handler = self._handlers.get(claim.execution_kind)
        if handler is None:
            known = ", ".join(sorted(self._handlers)) or "none"
            leased.hold_back(f"no handler for kind {claim.execution_kind!r}; there are: {known}")
        journal = await _journal(claim, leased)
        arguments: list[Any] = []
        if handler.takes_input and not (handler.has_default and claim.input_payload == b"null"):
            try:
                value = decode_value(claim.input_payload, claim.payload_encoding, handler.input_type)
            except Undecodable as error:
                leased.has_begun = bool(journal)
                leased.hold_back(f"the input does not fit the handler's type: {error}")
            arguments.append(value)
        if not handler.dependencies:
            return await self._call_with(leased, slot, journal, arguments, {})
        thread = (
            nullcontext() if handler.is_async else HandlerThread(f"flowfabric-handler {claim.execution_id}")
        )
        with thread as own_thread:
            async with self.providers.opened(handler.dependencies, own_thread) as provided:
                try:
                    return await self._call_with(leased, slot, journal, arguments, provided)
                finally:
                    lease.over = leased.gone  # a lease that was given up must not cut the closing short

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
        stop_s = claim.lease_ttl_ms / 1_000  # a rollback must not overtake a step that still runs
        with branching(slot) as run:
            if not (handler.takes_task or handler.process or claim.rollback):
                return await _invoke(handler.bound(arguments, provided), claim, is_async=handler.is_async)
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
                own = task if handler.is_async else SyncTask(task, asyncio.get_running_loop())
                arguments.insert(0, own)
            call = handler.bound(arguments, provided)
            try:
                if claim.rollback is not None:
                    return await roll_back(task, call, is_async=handler.is_async)
                if handler.process:
                    value = await call_in_process(task, (handler.kind, 0), call)
                else:
                    value = await _invoke(call, claim, is_async=handler.is_async)
            except Interrupt:
                if leased.lease.has_compensations and leased.lease.must_stop:
                    await run.end(stop_s=stop_s)
                raise
            except BaseException as error:
                leased.failure_step = printable_name(task.failed_steps.step_of(error) or "")
                await run.end(stop_s=stop_s if leased.lease.has_compensations else 0.0)
                await task.failed_steps.end_attempt(error)
                raise
            await task.failed_steps.end_run()
            return value

    async def _report(self, command: Command[Any], lease: HeldLease) -> None:
        """Send the outcome, until it is answered or somebody else is known to have the work."""
        execution_id = lease.claim.execution_id
        try:
            answer = await execute_patiently(
                self._engine, command, self._namespace, lambda: lease.stopped is Stop.LOST, self._outage
            )
        except LEASE_LOST as error:
            lease.must_stop = True
            log.warning("the end of %s came too late: %s", execution_id, error)
        except errors.FlowFabricError:
            log.exception("the end of %s is not recorded; it will run again", execution_id)
        else:
            if isinstance(answer, TerminalFailed):
                log.error("%s has failed, and no retry is left", execution_id, exc_info=lease.error)
            elif lease.error is not None:
                log.info("%s has failed and is tried again", execution_id, exc_info=lease.error)


async def _invoke(call: Callable[[], Any], claim: ClaimedWork, *, is_async: bool) -> Any:
    if not is_async:
        return await run_in_thread(own_branch, call, name=f"flowfabric-handler {claim.execution_id}")
    value = call()
    return await value if inspect.isawaitable(value) else value


def _log_fields(claim: ClaimedWork) -> dict[str, str | int]:
    """What every line that is logged in a handler belongs to."""
    return {
        "execution_id": claim.execution_id,
        "execution_kind": claim.execution_kind,
        "attempt_index": claim.attempt_index,
        "lane": claim.lane_id,
    }


async def _journal(claim: ClaimedWork, leased: LeasedEngine) -> tuple[JournalEntry, ...]:
    """What earlier runs of this generation recorded. A first run has nothing to read, but for a fork's."""
    if claim.attempt_type is AttemptType.INITIAL and not claim.resumed and FORKED_FROM_TAG not in claim.tags:
        return ()
    page = await leased.execute(ReadJournalArgs(execution_id=claim.execution_id))
    return page.entries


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


def _failed(claim: ClaimedWork, error: BaseException, step: str) -> FailExecutionArgs:
    return FailExecutionArgs(
        execution_id=claim.execution_id,
        fence=claim.fence,
        attempt_index=claim.attempt_index,
        failure_reason=describe(error),
        failure_category=category_of(error),
        is_final=is_out_of_budget(error),
        failure_step=step,
        failure_traceback=traceback_of(error),
        source=LEASE_HOLDER,
    )


async def _with_hint(
    failure: FailExecutionArgs, error: BaseException, leased: LeasedEngine
) -> FailExecutionArgs:
    """The failure with the time that a ``Retry(after=...)`` names for the next attempt."""
    if retry := timed_retry(error):
        with suppress(Interrupt, errors.FlowFabricError):  # reporting it meets the same, and deals with it
            now_ms = await leased.now()
            return replace(failure, retry_after_ms=wait_ms_of(retry, now_ms))
    return failure


async def _given_back_for_a_while(claim: ClaimedWork, leased: LeasedEngine) -> DelayExecutionArgs:
    log.warning("%s cannot run alone here: others take too long to end", claim.execution_id)
    now_ms = await leased.now()
    return replace(_given_back(claim), delay_until=now_ms + GIVEN_BACK_MS)


def _given_back(claim: ClaimedWork) -> DelayExecutionArgs:
    """The same attempt goes on at once, in another worker."""
    return DelayExecutionArgs(
        execution_id=claim.execution_id,
        fence=claim.fence,
        attempt_index=claim.attempt_index,
        delay_until=0,
        source=LEASE_HOLDER,
    )


def _held_back(claim: ClaimedWork, reason: str, release: str) -> HoldBackExecutionArgs:
    log.warning("%s is held back for a worker with other code: %s", claim.execution_id, reason)
    return HoldBackExecutionArgs(
        execution_id=claim.execution_id,
        fence=claim.fence,
        attempt_index=claim.attempt_index,
        reason=printable(reason),
        release=release,
    )


def _expired(claim: ClaimedWork, reason: ExpireReason) -> ExpireExecutionArgs:
    return ExpireExecutionArgs(execution_id=claim.execution_id, expire_reason=reason)
