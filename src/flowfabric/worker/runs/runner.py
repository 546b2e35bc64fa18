"""Running claimed executions: each gets an asyncio task that calls its handler and reports the outcome."""

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from copy import copy as shallow_copy
from functools import partial
from typing import Any, Protocol

from flowfabric import errors
from flowfabric.client.submissions import Submissions
from flowfabric.contracts.executions import (
    CompleteExecutionArgs,
)
from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.core.rules.shared.transitions import SUSPECT_LOSSES
from flowfabric.engine.outages import current_guard
from flowfabric.frameworks.sentry import SENTRY, fork_scopes
from flowfabric.handlers import Handler
from flowfabric.handlers.carried import CarriedVariables
from flowfabric.handlers.dependencies import Dependency
from flowfabric.observability.log_policy import LogPolicy
from flowfabric.observability.logs import bind
from flowfabric.reruns.interrupts import HeldBackInterrupt
from flowfabric.reruns.loop import hook_checks, hooks
from flowfabric.task.journal.deployment import StepTracing
from flowfabric.task.leases.engine import LeasedEngine
from flowfabric.task.leases.lease import Lease
from flowfabric.task.leases.outages import Outage
from flowfabric.task.matching.leftovers.rehearsal import Rehearsal
from flowfabric.task.process_failures import LoadFailures
from flowfabric.task.process_places import ProcessPlaces
from flowfabric.util.user_warnings import current_log, origin, warn
from flowfabric.util.warning_codes import Code
from flowfabric.worker.isolation import GIVEN_BACK_MS, isolation_here
from flowfabric.worker.logs import start_capture, stop_capture
from flowfabric.worker.runs.cache import RunCache
from flowfabric.worker.runs.dependencies import Providers
from flowfabric.worker.runs.final_rerun import FinalReruns
from flowfabric.worker.runs.invocation import Invocation, WorkerContext, with_current_binding
from flowfabric.worker.runs.journals import JournalCopy
from flowfabric.worker.runs.keys import settle_keys
from flowfabric.worker.runs.outcomes import (
    Failed,
    HandedOver,
    HeldBack,
    Outcome,
    hand_back,
    outcome_of,
    report,
    report_stop,
)
from flowfabric.worker.runs.rehearsal import rehearse
from flowfabric.worker.runs.residents import CacheLimits, Resident, may_reside
from flowfabric.worker.slots import Slot
lazy from flowfabric.engine.interface import AnyEngine
lazy from flowfabric.task.processes import ProcessPool

log = logging.getLogger("flowfabric.worker")

type Ended = Callable[[asyncio.Task[Any]], None]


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
        processes: ProcessPlaces | None = None,
        max_process_runs: int | None = None,
        load_failures: LoadFailures | None = None,
        dependency_overrides: Mapping[Any, Any] | None = None,
        cache_limits: CacheLimits | None = None,
        dependencies: Sequence[Dependency] = (),
        carried: CarriedVariables | None = None,
        store_logs: bool | None = None,
        log_policy: LogPolicy | None = None,
        source_digest: str = "",
        strict: bool | None = None,
        holds_misfits: bool = False,
    ) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop, once the worker has started."""
        self.hold_result: Callable[[Lease], Awaitable[None] | None] = lambda _: None
        """A function that may delay the report of a run's result."""
        self.warnings = current_log()
        self._carried = carried or CarriedVariables()
        self.cache = RunCache(cache_limits or CacheLimits())
        self._hooks: hooks.LoopHooks | None = None
        self._final_reruns: FinalReruns | None = None
        self._engine = engine
        self._handlers = handlers
        self._namespace = namespace
        self._outage = outage
        self._instance_id = instance_id
        self._tracing = tracing
        self._pool: ProcessPool | None = None
        self._pool_limits = processes, max_process_runs, load_failures
        self._worker = WorkerContext(
            Providers({} if dependency_overrides is None else dependency_overrides, dependencies),
            self._process_pool,
            Submissions(handlers, namespace, dict if tracing is None else tracing.carried, self._carried),
            release,
            tracing,
            store_logs,
            log_policy or LogPolicy(handlers.values()),
            source_digest,
            strict,
            holds_misfits,
        )

    def with_engine(self, engine: AnyEngine) -> Runner:
        """Return a runner that uses another engine, and shares everything else with this started one."""
        twin = shallow_copy(self)
        twin._engine = engine  # noqa: SLF001
        return twin

    def rerun_at_end(self) -> FinalReruns:
        """Make the app strict, and re-run each handler at its end; see ``final_rerun``."""
        self._worker = self._worker._replace(strict=True, reruns_at_end=True)
        self._final_reruns = FinalReruns(self._handlers, self._outage)
        return self._final_reruns

    def change_code(self, release: str, source_digest: str) -> None:
        """Use other digests from now on, because a handler has been replaced."""
        self._worker = self._worker._replace(release=release, source_digest=source_digest)

    def _process_pool(self) -> ProcessPool:
        if self._pool is None:
            self._pool = ProcessPool(*self._pool_limits)
        return self._pool

    async def start(self) -> None:
        """Install FlowFabric's asyncio hooks, and check that they work."""
        self.loop = asyncio.get_running_loop()
        if self._engine.codecs is not None:
            self._engine.codecs.workers.add(self._instance_id)
        self._worker.providers.context = self._carried.context_for({})
        self._hooks = hooks.install(self.loop)
        start_capture(self)
        try:
            broken_hooks = await hook_checks.verify(self._hooks)
        except BaseException:
            self.stop()
            raise
        if broken_hooks:
            self._worker = self._worker._replace(broken_hooks=broken_hooks)
            warn(
                log,
                Code.PLATFORM_UNSUPPORTED,
                "these asyncio hooks do not work with this Python version or event loop: "
                f"{', '.join(broken_hooks)}",
                "Handlers that run calls concurrently or set asyncio timeouts are held back until a worker "
                "with working hooks runs them",
            )

    def stop(self) -> None:
        """Empty the cache, shut down the process pool and remove the asyncio hooks."""
        self.cache.close()
        if self._engine.codecs is not None:
            self._engine.codecs.workers.discard(self._instance_id)
        if self._pool is not None:
            self._pool.close()
        stop_capture(self)
        if self._hooks is not None and self.loop is not None:
            self._hooks = None
            hooks.uninstall(self.loop)

    async def close(self) -> None:
        """Stop the runner, and close the worker-scoped dependencies."""
        self.stop()
        await self._worker.providers.close()

    def run(self, lease: Lease, slot: Slot, ended: Ended | None = None) -> asyncio.Task[object]:
        """Start the asyncio task that runs a claimed execution until it ends, suspends or loses its lease.

        Args:
            lease: the lease of the claimed execution.
            slot: the handler's slot, which is released when the handler ends, before the outcome is reported.
            ended: a function that the task calls last, unless it is cancelled or has an internal error.
        """
        loop = self.loop or asyncio.get_running_loop()
        tracing = self._tracing
        run = self._run(lease, slot, ended) if tracing is None else self._trace(tracing, lease, slot, ended)
        name = f"flowfabric {lease.claim.execution_id}"
        if not self._carried.variables:
            return loop.create_task(run, name=name)
        return self._carried.context_for(lease.claim.tags).run(loop.create_task, run, name=name)

    async def _trace(self, tracing: RunTracing, lease: Lease, slot: Slot, ended: Ended | None) -> None:
        with tracing.running(lease.claim, self._instance_id) as mark_failed:
            if isinstance(outcome := await self._run(lease, slot, ended), Failed):
                mark_failed(outcome.category)

    async def _run(self, lease: Lease, slot: Slot, ended: Ended | None) -> Outcome:
        """Run the handler, report its outcome, and let a pending rollback begin."""
        claim = lease.claim
        if SENTRY in sys.modules:
            fork_scopes()  # here, so that the report of a failure has what the handler has set
        bind(
            execution_id=claim.execution_id,
            execution_kind=claim.execution_kind,
            attempt_index=claim.attempt_index,
            lane=claim.lane_id,
            worker_instance_id=self._instance_id,
        )
        task = lease.task = asyncio.current_task(self.loop)
        leased = LeasedEngine(self._engine, self._namespace, lease, self._outage)
        current_guard.set(leased)
        origin.set((self.warnings, claim.execution_kind, claim.execution_id))
        try:
            if self._final_reruns is None:
                outcome = await self._outcome(lease, leased, slot)
            else:
                run = partial(self._outcome, lease, leased, slot)
                outcome = await self._final_reruns.judge(run, self._worker, leased, slot)
        except BaseException as error:  # noqa: BLE001 - no error of one run may stop the worker
            outcome = outcome_of(lease, error)
        finally:
            lease.end()
            slot.leave()

        try:
            if type(outcome) is CompleteExecutionArgs and (held := self.hold_result(lease)) is not None:
                await held
            if lease.left_steps is not None:
                # The list only serves a warning, and the report meets the same error.
                with suppress(errors.FlowFabricError, HeldBackInterrupt):
                    await lease.left_steps.save(is_over=True)
            await report(leased, outcome, self._worker.release)
        finally:
            # The next suspect may kill the process, so it waits until this outcome is stored.
            if claim.lost_leases:
                isolation_here().end(lease)
        if lease.has_lost_writes:
            await hand_back(leased, self._worker.release)
        if lease.logs:
            await leased.flush_logs()
        if lease.stop_reason is not None:
            current_guard.set(None)
            await report_stop(leased, outcome)
        if ended is not None and task is not None:
            ended(task)
        return outcome

    async def _outcome(self, lease: Lease, leased: LeasedEngine, slot: Slot) -> Outcome:
        """Call the handler, or continue it if it has stayed in memory, and return the run's outcome."""
        claim = lease.claim
        if lease.stop_reason is not None:
            raise asyncio.CancelledError  # It was stopped before this task had started.
        if claim.lost_leases >= SUSPECT_LOSSES and not await isolation_here().begin(lease):
            log.warning(
                "%s cannot run alone on this worker, because other handlers are taking too long to "
                "finish; returning it to the queue",
                claim.execution_id,
            )
            return HandedOver(await leased.now() + GIVEN_BACK_MS)
        if (codecs := self._engine.codecs) is not None:
            lease.hides_values = codecs.hides
            try:
                lease.claim = claim = await codecs.decode_result(claim)
            except errors.CodecUnavailable as error:
                entries = claim.journal or (await self.cache.read_journal(leased))[0]
                return HeldBack(error.message, has_begun=bool(entries))
        await leased.confirm()
        handler = self._handlers.get(claim.execution_kind)
        if handler is None:
            known = ", ".join(sorted(self._handlers)) or "none"
            return HeldBack(f"no handler named {claim.execution_kind!r}; there are: {known}")
        if claim.input_name or claim.input_binding != handler.parameters.binding:
            lease.claim = claim = with_current_binding(handler, claim)
        needs_lock = claim.lock is None and (handler.lock is not None or claim.journal_lock is not None)
        needs_keys = (needs_lock or claim.stale_quota_key is not None) and lease.observer is None
        if needs_keys and (outcome := await settle_keys(handler, leased)) is not None:
            return outcome
        if self._hooks is not None:
            self._hooks.keep_factory()
            if not self._hooks.has_anyio and "anyio" in sys.modules:
                await hook_checks.verify_anyio(self._hooks)
        resident = self.cache.take_resident(claim.execution_id)
        if resident is None or not await self._resume(resident, lease, leased, slot):
            entries, copy = await self.cache.read_journal(leased)
            lease.is_cached = copy is not None
            # A handler needs a task of its own to stay in memory. Most first runs never wait or stay short,
            # so only later runs get one, and a run that grows long under its first lease is re-run once.
            is_candidate = entries or handler.resident or not self.cache.limits.min_entries
            outcome = await (
                self._rerun(handler, leased, slot, entries, copy)
                if is_candidate
                else Invocation(self._worker, handler, leased, slot, entries).run()
            )
        else:
            outcome = await resident.follow()
        if lease.is_cached:
            self.cache.note_end(lease, has_completed=isinstance(outcome, CompleteExecutionArgs))
        return outcome

    async def _rerun(
        self,
        handler: Handler[..., Any],
        leased: LeasedEngine,
        slot: Slot,
        entries: Sequence[JournalEntry],
        copy: JournalCopy | None,
    ) -> Outcome:
        """Call the handler after any rehearsal that is due, in a task of its own if it may stay in memory."""
        worker, lease = self._worker, leased.lease
        rehearsal = Rehearsal.due(entries, lease.claim) if handler.takes_task else None
        if rehearsal is not None:
            failed = await rehearse(
                rehearsal, worker, handler, leased, slot=slot, outage=self._outage, entries=entries
            )
            if failed is not None:
                return failed
        limits = self.cache.limits
        keeps_handlers = limits.residents and limits.journal_bytes and not worker.broken_hooks
        is_too_early = lease.claim.lease_epoch < limits.first_lease
        if is_too_early or not (keeps_handlers and may_reside(handler, lease, worker.providers)):
            return await Invocation(worker, handler, leased, slot, entries, rehearsal=rehearsal).run()
        own = LeasedEngine(self._engine, self._namespace, lease, self._outage)
        return await Resident(
            Invocation(worker, handler, own, slot, entries, rehearsal=rehearsal),
            copy or JournalCopy(lease.claim.generation, entries),
            providers=worker.providers,
            limits=limits,
            admit=self.cache.admit,
        ).follow()

    async def _resume(self, resident: Resident, lease: Lease, leased: LeasedEngine, slot: Slot) -> bool:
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
