"""Running claimed executions: decode the input, call the handler, and report the outcome.

At the end of a run, the worker reports that the execution has completed, failed or expired, or returns it to
the queue. If the handler has suspended or lost its lease, there is nothing to report.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import zlib
from contextlib import nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.client.submissions import Submissions
from flowfabric.codec import Undecodable, Unencodable, encode_result, encode_value, require_size
from flowfabric.contracts.executions import (
    INPUT_MISFIT,
    CompleteExecutionArgs,
    DelayExecutionArgs,
    ExecutionCompleted,
    ExpireExecutionArgs,
    ExpireReason,
    FailExecutionArgs,
    HoldBackExecutionArgs,
    TerminalFailed,
)
from flowfabric.contracts.journal import FORMAT_3, JournalEntry
from flowfabric.contracts.limits import RESULT_BYTES_MAX
from flowfabric.contracts.rollback import BeginRollbackArgs
from flowfabric.core.rules.shared.transitions import SUSPECT_LOSSES
from flowfabric.engine.outages import current_guard
from flowfabric.handlers.carried import CarriedVariables
from flowfabric.observability.logs import bind
from flowfabric.reruns import hooks
from flowfabric.reruns.activity import STEPS_S
from flowfabric.reruns.branches import BranchingRun, call_as_branch_owner
from flowfabric.reruns.interrupts import HeldBackInterrupt, Interrupt
from flowfabric.reruns.threads import HandlerThread, run_in_thread
from flowfabric.task import SyncTask, Task
from flowfabric.task.base import runtime_of
from flowfabric.task.calls.backoff import timed_retry, wait_ms_of
from flowfabric.task.calls.rollback import roll_back
from flowfabric.task.calls.run_calls import JournalledCalls
from flowfabric.task.calls.steps import call_in_process
from flowfabric.task.journal.deployment import Deployment, StepTracing
from flowfabric.task.journal.failures import is_out_of_budget
from flowfabric.task.leases.engine import LEASE_LOST, LeasedEngine
from flowfabric.task.processes import ProcessPool
from flowfabric.worker.cache import RunCache
from flowfabric.worker.dependencies import Providers
from flowfabric.worker.failures import (
    category_of,
    describe,
    held_back_reason,
    printable,
    printable_name,
    traceback_of,
    warn_of_swallowed_interrupt,
)
from flowfabric.worker.heartbeat import HeldLease, Stop
from flowfabric.worker.isolation import GIVEN_BACK_MS, isolation_here
from flowfabric.worker.journals import JournalCopy
from flowfabric.worker.keys import settle_keys
from flowfabric.worker.logs import start_capture, stop_capture
from flowfabric.worker.residents import CacheLimits, Resident, may_reside

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from flowfabric.contracts.base import Command
    from flowfabric.contracts.leases import ClaimedWork
    from flowfabric.engine.interface import AnyEngine
    from flowfabric.handlers import Handler
    from flowfabric.handlers.dependencies import Dependency
    from flowfabric.task.leases.outages import Outage
    from flowfabric.worker.slots import Slot

log = logging.getLogger("flowfabric.worker")

LEASE_HOLDER = "lease_holder"


class RunTracing(StepTracing, Protocol):
    """The tracing interface that opens a span around each run of a handler."""

    def running(
        self, claim: ClaimedWork, worker_instance_id: str
    ) -> AbstractContextManager[Callable[[str], None]]:
        """Open the span of a run.

        It yields a callback to call with the failure category if the attempt fails.
        """

    def for_resident(self) -> Callable[[], None]:
        """Return a function that makes the current span current in a handler that has stayed in memory."""

    def carried(self) -> dict[str, str]:
        """Return the tags that propagate the current trace context to executions submitted now."""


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
        cache_limits: CacheLimits | None = None,
        dependencies: Sequence[Dependency] = (),
        carried: CarriedVariables | None = None,
        store_logs: bool | None = None,
    ) -> None:
        self._store_logs = store_logs
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop.

        It is cached at start-up, because looking it up takes a system call on Python 3.11.
        """
        self.processes = ProcessPool(processes)
        self.providers = Providers({} if dependency_overrides is None else dependency_overrides, dependencies)
        self._carried = carried or CarriedVariables()
        self.cache = RunCache(cache_limits or CacheLimits())
        self._hooks: hooks.LoopHooks | None = None
        self._broken_hooks: tuple[str, ...] = ()
        self._engine = engine
        self._handlers = handlers
        self._namespace = namespace
        self._outage = outage
        self._instance_id = instance_id
        self._release = release
        self._tracing = tracing
        self._submissions = Submissions(
            handlers, namespace, dict if tracing is None else tracing.carried, self._carried
        )

    async def start(self) -> None:
        """Install FlowFabric's asyncio hooks, and check that they work."""
        self.loop = asyncio.get_running_loop()
        self.providers.context = self._carried.context_for({})
        self._hooks = hooks.install(self.loop)
        start_capture(self)
        self._broken_hooks = await hooks.verify()
        if self._broken_hooks:
            log.warning(
                "these asyncio hooks do not work with this Python version or event loop: %s. Handlers "
                "that run calls concurrently or set asyncio timeouts are held back until a worker with "
                "working hooks runs them",
                ", ".join(self._broken_hooks),
            )

    def stop(self) -> None:
        """Empty the cache, shut down the process pool and remove the asyncio hooks."""
        self.cache.close()
        self.processes.close()
        stop_capture(self)
        if self._hooks is not None and self.loop is not None:
            self._hooks = None
            hooks.uninstall(self.loop)

    async def close(self) -> None:
        """Stop the runner, and close the worker-scoped dependencies."""
        self.stop()
        await self.providers.close()

    def run(self, lease: HeldLease, slot: Slot) -> asyncio.Task[object]:
        """Start the asyncio task that runs a claimed execution until it ends, suspends or loses its lease.

        Args:
            lease: the lease of the claimed execution.
            slot: the handler's slot, which is released when the handler ends, before the outcome is reported.
        """
        loop = self.loop or asyncio.get_running_loop()
        run = self._run(lease, slot) if self._tracing is None else self._trace(self._tracing, lease, slot)
        name = f"flowfabric {lease.claim.execution_id}"
        if not self._carried.variables:
            return loop.create_task(run, name=name)
        return self._carried.context_for(lease.claim.tags).run(loop.create_task, run, name=name)

    async def _trace(self, tracing: RunTracing, lease: HeldLease, slot: Slot) -> None:
        with tracing.running(lease.claim, self._instance_id) as mark_failed:
            report = await self._run(lease, slot)
            if isinstance(report, FailExecutionArgs):
                mark_failed(report.failure_category)

    async def _run(self, lease: HeldLease, slot: Slot) -> Command[Any] | None:
        """Call the handler and report its outcome.

        The report is retried until it succeeds or the lease is lost.
        """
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
        current_guard.set(leased)
        try:
            report = await self._call(lease, leased, slot) if lease.stopped is None else None
        except BaseException as error:  # noqa: BLE001 - no exception from a handler may stop the worker
            report = await self._unfinished(lease, leased, None, error)
        else:
            if lease.stopped is not None or leased.gone:
                report = await self._unfinished(lease, leased, report, None)
        finally:
            lease.has_ended = leased.gone = True
            slot.leave()
            if claim.lost_leases:
                isolation_here().end(lease)

        if report is not None:
            await self._report_and_log(lease, leased, report)
        if lease.logs:
            await leased.flush_logs()
        if lease.has_compensations and (lease.must_stop or lease.stopped is not None):
            current_guard.set(None)
            stopped = BeginRollbackArgs(execution_id=claim.execution_id, fence=claim.fence)
            # An error from this command can be ignored: either no rollback is pending, or the rollback starts
            # when the lease expires.
            with suppress(errors.FlowFabricError):
                await self._engine.execute(stopped, namespace=self._namespace)
        return report

    async def _report_and_log(self, lease: HeldLease, leased: LeasedEngine, report: Command[Any]) -> None:
        """Report the handler's outcome, and log a failure of the handler or of the report."""
        claim = lease.claim
        try:
            result = await self._report(lease, leased, report)
        except LEASE_LOST as error:
            lease.must_stop = True
            log.warning("the outcome of %s came too late to be stored: %s", claim.execution_id, error)
        except (Exception, HeldBackInterrupt):
            log.exception(
                "the outcome of %s could not be recorded, so the execution will run again",
                claim.execution_id,
            )
        else:
            if lease.error is not None:
                _log_failure(claim, lease.error, is_final=isinstance(result, TerminalFailed))
            elif type(result) is ExecutionCompleted and result.unread_signals:
                unread = "%s has completed without reading the signals that it accepted: %s"
                log.warning(unread, claim.execution_id, ", ".join(result.unread_signals))

    async def _report(self, lease: HeldLease, leased: LeasedEngine, report: Command[Any]) -> Any:
        """Report the handler's outcome.

        If the store cannot accept that outcome, the execution is held back instead: it waits, without
        failing, and is run again later.
        """
        try:
            if lease.threads and lease.claim.lock:
                lease.is_outlived = True
                await leased.report(lease.stop_report(has_stopped=False), lambda: lease.stopped is Stop.LOST)
            return await leased.report(report, lambda: lease.stopped is Stop.LOST)
        except HeldBackInterrupt as refused:
            lease.error, instead = None, self._held_back(lease.claim, refused.reason, has_begun=True)
        return await leased.report(instead, lambda: lease.stopped is Stop.LOST)

    def _held_back(self, claim: ClaimedWork, reason: str, *, has_begun: bool) -> HoldBackExecutionArgs:
        log.warning("%s is held back and will be tried again later: %s", claim.execution_id, reason)
        return HoldBackExecutionArgs(
            execution_id=claim.execution_id,
            fence=claim.fence,
            attempt_index=claim.attempt_index,
            reason=printable(reason),
            release=self._release,
            has_begun=has_begun,
        )

    async def _call(self, lease: HeldLease, leased: LeasedEngine, slot: Slot) -> Command[Any]:
        """Call the handler, and return the command that reports its outcome.

        A handler that has stayed in memory is continued instead, if possible.
        """
        claim = lease.claim
        if claim.lost_leases >= SUSPECT_LOSSES and not await isolation_here().begin(lease):
            log.warning(
                "%s cannot run alone on this worker, because other handlers are taking too long to "
                "finish; returning it to the queue",
                claim.execution_id,
            )
            return _given_back(claim, await leased.now() + GIVEN_BACK_MS)
        await leased.confirm()
        handler = self._handlers.get(claim.execution_kind)
        if handler is None:
            known = ", ".join(sorted(self._handlers)) or "none"
            leased.hold_back(f"no handler for kind {claim.execution_kind!r}; there are: {known}")
        if (handler.lock is not None and claim.lock is None) or claim.stale_quota_key is not None:
            await settle_keys(handler, leased)
        if self._hooks is not None:
            self._hooks.keep_factory()
        resident = self.cache.take_resident(claim.execution_id)
        if resident is not None and await self._resume(resident, lease, leased, slot):
            return await resident.follow(leased)
        journal, copy = await self.cache.read_journal(leased)
        lease.is_cached = copy is not None
        limits = self.cache.limits
        keeps_handlers = limits.residents and limits.journal_bytes and not self._broken_hooks
        if not (keeps_handlers and may_reside(handler, claim, self.providers)):
            return await self._start(handler, lease, leased, slot, journal)
        copy = copy or JournalCopy(claim.generation, journal)
        own = LeasedEngine(self._engine, self._namespace, lease, self._outage)
        resident = Resident(
            handler, lease, own, copy, providers=self.providers, limits=limits, admit=self.cache.admit
        )
        resident.start(partial(self._start, handler, lease, own, slot, journal, resident=resident))
        return await resident.follow(leased)

    async def _resume(self, resident: Resident, lease: HeldLease, leased: LeasedEngine, slot: Slot) -> bool:
        """Continue a paused handler under a new lease, or else evict it. Return whether it continues."""
        claim, has_resumed = lease.claim, False
        try:
            is_same_code = resident.handler is self._handlers[claim.execution_kind]
            if is_same_code and resident.is_continued_by(claim, self._instance_id):
                enter_span = None if self._tracing is None else self._tracing.for_resident()
                has_resumed = await resident.resume(lease, leased, slot, enter_span)
        finally:
            if not has_resumed:
                self.cache.evict(resident)
        return has_resumed

    async def _start(
        self,
        handler: Handler[..., Any],
        lease: HeldLease,
        leased: LeasedEngine,
        slot: Slot,
        journal: Sequence[JournalEntry],
        *,
        resident: Resident | None = None,
    ) -> Command[Any]:
        """Decode the input, open the dependencies, and run the handler from the top.

        A resident handler may end under a later lease than ``lease``. ``leased`` always has the current one.
        """
        claim = lease.claim
        wanted = self._store_logs if handler.store_logs is None else handler.store_logs
        leased.stores_logs = not leased.hides_values if wanted is None else wanted
        try:
            arguments, named = arguments_of(handler, claim, has_begun=bool(journal))
        except Undecodable as error:
            leased.has_begun = bool(journal)
            leased.hold_back(f"{INPUT_MISFIT}: {error}")
        has_dependencies = handler.dependencies or self.providers.common
        if handler.is_async and not (
            handler.takes_task or has_dependencies or handler.process or claim.rollback
        ):
            with BranchingRun(slot, lease.run, lease.threads):
                value = handler.function(*arguments, **named)
                value = await value if inspect.isawaitable(value) else value
        elif not has_dependencies:
            value = await self._call_with(
                lease, leased, slot, journal, arguments, provided=named, resident=resident
            )
        else:
            name = f"flowfabric-handler {claim.execution_id}"
            with nullcontext() if handler.is_async else HandlerThread(name) as thread:
                async with self.providers.opened(handler.dependencies, claim, thread) as provided:
                    try:
                        value = await self._call_with(
                            lease,
                            leased,
                            slot,
                            journal,
                            arguments,
                            provided=named | provided,
                            resident=resident,
                        )
                    finally:
                        # If the handler has given up its lease, mark it as ended, so that the worker does not
                        # cancel this task while the dependencies are being closed.
                        leased.lease.has_ended = leased.gone
        if lease.is_cached and not leased.gone:
            self.cache.discard(claim.execution_id)
        completed = _completed(leased.lease.claim, value, handler.result_type, leased.unreached_steps)
        if leased.new_state is not None and claim.rollback is None:
            data, encoding = leased.new_state
            completed = replace(completed, writes_state=True, state_payload=data, state_encoding=encoding)
        if leased.has_codecs:
            completed = await _coded(leased, completed)
        require_size(completed.result_payload or b"", RESULT_BYTES_MAX, "the result")
        return completed

    async def _call_with(
        self,
        lease: HeldLease,
        leased: LeasedEngine,
        slot: Slot,
        entries: Sequence[JournalEntry],
        arguments: list[Any],
        *,
        provided: Mapping[str, Any],
        resident: Resident | None,
    ) -> Any:
        claim = lease.claim
        handler = self._handlers[claim.execution_kind]
        with BranchingRun(slot, asyncio.current_task(self.loop), lease.threads) as run:
            if not (handler.takes_task or handler.process or claim.rollback):
                return await _invoke(handler, arguments, provided, claim)
            run.package = str(getattr(handler.function, "__module__", "")).partition(".")[0]
            run.salt = zlib.crc32(claim.execution_id.encode()) & 0xFFF
            run.has_old_names = claim.journal_format < FORMAT_3
            code = Deployment(self._release, handler.version, self._broken_hooks, self._tracing)
            task = Task(
                leased,
                claim,
                entries,
                run=run,
                deployment=code,
                submissions=self._submissions,
                processes=self.processes,
            )
            runtime = runtime_of(task)
            if handler.takes_task:
                arguments.insert(0, task if handler.is_async else SyncTask(task))
                run.run_calls = JournalledCalls(runtime)
            if resident is not None:
                resident.attach(runtime)
            try:
                if claim.rollback is not None:
                    await roll_back(runtime, handler.bound(arguments, provided), is_async=handler.is_async)
                    return None
                if handler.process:
                    function = handler.bound(arguments, provided)
                    value = await call_in_process(runtime, (handler.kind, 0), function, None, is_step=False)
                else:
                    value = await _invoke(handler, arguments, provided, claim)
            except BaseException as error:
                lease = lease if resident is None else resident.lease
                if isinstance(error, Interrupt) and not (lease.has_compensations and lease.must_stop):
                    raise
                # Wait for running steps, so that a rollback does not start before they end. If the handler
                # was stopped, its lease is no longer renewed, so wait for at most one lease TTL.
                is_stopped = lease.must_stop or lease.is_stopped
                threads_s = claim.lease_ttl_ms / 1_000 if is_stopped else STEPS_S
                await run.end(threads_s=threads_s if lease.has_compensations else 0.0)
                if not isinstance(error, Interrupt) and runtime.has("journal"):
                    journal = runtime.journal
                    leased.failure_step = printable_name(journal.step_of(error))
                    await journal.end_attempt(journal.root_log, error)
                raise
            # Stop recording calls in the journal, because a re-run does not repeat the calls of asyncio tasks
            # that outlive the handler.
            run.run_calls = None
            if runtime.has("journal"):
                await runtime.journal.end_run()
                leased.unreached_steps = printable(runtime.journal.guard.unreached_steps())
            return value

    async def _unfinished(
        self, lease: HeldLease, leased: LeasedEngine, result: Command[Any] | None, error: BaseException | None
    ) -> Command[Any] | None:
        """Return the command that reports the outcome of a handler that raised an exception or was stopped.

        Returns None if there is nothing to report, because the handler has suspended or lost its lease.
        """
        claim = lease.claim
        if isinstance(error, asyncio.CancelledError) and _is_cancelled_from_outside(lease):
            raise error
        if lease.stopped is Stop.LOST or (leased.gone and leased.held_back is None):
            if leased.gone:
                warn_of_swallowed_interrupt(claim, error)
            return None
        if (reason := leased.held_back or held_back_reason(error)) is not None:
            return self._held_back(claim, reason, has_begun=leased.has_begun)
        if lease.stopped is Stop.GIVE_BACK:
            return result or _given_back(claim, 0)
        if lease.stopped is not None:
            return ExpireExecutionArgs(
                execution_id=claim.execution_id, expire_reason=ExpireReason(lease.stopped)
            )
        assert error is not None
        lease.error, retry_after_ms = error, None
        if retry := timed_retry(error):
            # Ignore an error from reading the store's clock. Reporting the failure will hit the same error
            # and handle it.
            with suppress(Interrupt, errors.FlowFabricError):
                retry_after_ms = wait_ms_of(retry, await leased.now())
        return FailExecutionArgs(
            execution_id=claim.execution_id,
            fence=claim.fence,
            attempt_index=claim.attempt_index,
            failure_reason=describe(error),
            failure_category=category_of(error, claim.policy, self._handlers.get(claim.execution_kind)),
            is_final=is_out_of_budget(error),
            failure_step=leased.failure_step,
            failure_traceback=traceback_of(error),
            retry_after_ms=retry_after_ms,
            source=LEASE_HOLDER,
        )


def arguments_of(
    handler: Handler[..., Any], claim: ClaimedWork, *, has_begun: bool
) -> tuple[list[Any], dict[str, Any]]:
    """Decode a claim's input into positional and keyword arguments.

    Raises:
        Undecodable: the input does not fit the handler's parameters.
    """
    parameters = handler.parameters
    if has_begun and claim.journal_format < FORMAT_3 and not (parameters.single or parameters.required):
        # An earlier release began this run, and gave such a handler no arguments.
        return [], {}
    values = parameters.decode(claim.input_payload, claim.payload_encoding, has_begun=has_begun)
    return parameters.arranged(values)


async def _invoke(
    handler: Handler[..., Any], arguments: list[Any], provided: Mapping[str, Any], claim: ClaimedWork
) -> Any:
    if not handler.is_async:
        name = f"flowfabric-handler {claim.execution_id}"
        return await run_in_thread(call_as_branch_owner, handler.bound(arguments, provided), name=name)
    value = handler.bound(arguments, provided)() if provided else handler.function(*arguments)
    return await value if inspect.isawaitable(value) else value


def _log_failure(claim: ClaimedWork, error: BaseException, *, is_final: bool) -> None:
    if is_final:
        log.error("%s has failed and will not be retried", claim.execution_id, exc_info=error)
    else:
        log.info("%s has failed and will be retried", claim.execution_id, exc_info=error)


def _is_cancelled_from_outside(lease: HeldLease) -> bool:
    """Return whether the handler's asyncio task was cancelled by code other than this worker.

    A handler may also raise ``CancelledError`` itself, for example by awaiting a cancelled task of its own.
    That counts as an ordinary failure.
    """
    assert lease.run is not None
    return lease.run.cancelling() > (0 if lease.stopped is None else 1)


def _completed(claim: ClaimedWork, result: Any, expected: Any, unreached_steps: str) -> CompleteExecutionArgs:
    """Build the command that completes an execution with the handler's result.

    A result that does not match the handler's return annotation is still stored, provided that it can be
    encoded.
    """
    data: bytes | None = None
    encoding: str | None = None
    if result is not None:
        try:
            data, encoding = encode_result(result, expected, claim.execution_id)
        except (Undecodable, Unencodable) as error:
            data, encoding = encode_value(result)
            log.warning(
                "the result of %s does not match its annotation, so reading it as the annotated type "
                "will give a different value: %s",
                claim.execution_id,
                error,
            )
    if unreached_steps:
        log.warning(
            "%s is completing without having reached these recorded steps: %s. Their effects are "
            "not undone. To undo a step only when the execution fails permanently, use "
            "task.on_rollback",
            claim.execution_id,
            unreached_steps,
        )
    return CompleteExecutionArgs(
        execution_id=claim.execution_id,
        fence=claim.fence,
        attempt_index=claim.attempt_index,
        result_payload=data,
        result_encoding=encoding,
        unreached_steps=unreached_steps,
        source=LEASE_HOLDER,
    )


async def _coded(leased: LeasedEngine, completed: CompleteExecutionArgs) -> CompleteExecutionArgs:
    """Apply the app's codecs to a result and to a new state."""
    if completed.result_payload is not None:
        data, encoding = await leased.encode(completed.result_payload, completed.result_encoding)
        completed = replace(completed, result_payload=data, result_encoding=encoding)
    if completed.state_payload is not None:
        data, encoding = await leased.encode(completed.state_payload, completed.state_encoding)
        require_size(data, RESULT_BYTES_MAX, "the state")
        completed = replace(completed, state_payload=data, state_encoding=encoding)
    return completed


def _given_back(claim: ClaimedWork, until: int) -> DelayExecutionArgs:
    """Build the command that returns an execution to the queue.

    Any worker can claim the execution at or after the time ``until``, and will continue the same attempt.
    """
    return DelayExecutionArgs(
        execution_id=claim.execution_id,
        fence=claim.fence,
        attempt_index=claim.attempt_index,
        delay_until=until,
        source=LEASE_HOLDER,
    )
