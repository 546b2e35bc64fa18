"""The worker's main loop, which claims as many executions as it has free slots and processes for.

The worker is woken when it is its turn to try new work, and polls only as a fallback. On shutdown it stops
claiming, gives running handlers time to finish, and returns the remaining executions to the queue, so that
another worker can continue them immediately.
"""

import asyncio
import logging
import os
import socket
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, suppress
from contextvars import copy_context
from functools import partial
from types import TracebackType
from typing import Annotated, Any, Final, Protocol, Self

import msgspec
from msgspec import Meta

from flowfabric import errors
from flowfabric.client.declared_settings import Declaration
from flowfabric.contracts.check import check
from flowfabric.contracts.journal import EDITION
from flowfabric.contracts.leases import ClaimBatchArgs, LeaseTtlMs
from flowfabric.contracts.limits import CLAIM_BATCH_MAX, WORKER_TTL_MS
from flowfabric.contracts.workers import RegisterWorkerArgs
from flowfabric.core.journal.journal_formats import ALL_FORMATS
from flowfabric.core.payloads.coded_payloads import CODED
from flowfabric.core.payloads.payload_marks import ARGUMENTS
from flowfabric.core.topics import execution_topic
from flowfabric.engine.claims.queue_names import QueueMatcher
from flowfabric.engine.event_loop import running_loop
from flowfabric.engine.ids import new_uuid4
from flowfabric.engine.notifications.topics import claimable_topic
from flowfabric.engine.outages import OUTDATED
from flowfabric.handlers import Handler
from flowfabric.handlers.carried import CarriedVariables
from flowfabric.handlers.dependencies import Dependency
from flowfabric.observability.log_policy import LogPolicy
from flowfabric.reruns.lifetimes.unwinding import AWAITED_S
from flowfabric.settings import address
from flowfabric.task.leases.lease import Lease, Stop
from flowfabric.task.leases.outages import Outage
from flowfabric.task.leases.stay import Stay, may_stay
from flowfabric.task.process_failures import LoadFailures
from flowfabric.task.process_places import ProcessPlaces
from flowfabric.util import constants
from flowfabric.util.forks import default_signals_in_children
from flowfabric.util.preloading import preload_modules
from flowfabric.worker.claims import STUCK, ClaimState, EmptyQueues
from flowfabric.worker.deadline import ShutdownDeadline
from flowfabric.worker.earlier_workers import listed_in_session, warn_of_earlier_worker
from flowfabric.worker.executor import install_executor
from flowfabric.worker.extensions import WorkerParts, WorkerService
from flowfabric.worker.handler_slots import HandlerSlots
from flowfabric.worker.heartbeat import Heartbeat
from flowfabric.worker.held_results import HeldResults
from flowfabric.worker.isolation import isolation_here
from flowfabric.worker.lifetime import IdleWatch, stop_at_time
from flowfabric.worker.limits import Limits
from flowfabric.worker.prefetch import Prefetch, Starter, prefetches_for
from flowfabric.worker.registration import Registration
from flowfabric.worker.release import release_of, source_digest_of, with_revisions
from flowfabric.worker.runs.residents import CacheLimits
from flowfabric.worker.runs.runner import Runner, RunTracing
from flowfabric.worker.slots import Slot, Slots
from flowfabric.worker.stopped import report_when_stopped
from flowfabric.worker.watchdog import OpenEngine, Watchdog
lazy from flowfabric.engine.blob_sweeps import sweep_daily
lazy from flowfabric.engine.interface import AnyEngine
lazy from flowfabric.engine.notifications.notifier import Subscription
lazy from flowfabric.worker.health import Health

log = logging.getLogger("flowfabric.worker")

SAFETY_POLL_MS: Final = 1_000
RUNS_PER_SLOT: Final = 2
"""The maximum number of claimed executions per slot.

One execution can be running its handler while the outcome of the previous execution is being committed.
"""
SLOT_CHECKS_PER_LEASE: Final = 10
FIRST_PAUSE_MS: Final = 100
PAUSE_MS_MAX: Final = 5_000
NO_KINDS: Final = frozenset({" "})
"""The set of handler kinds that a worker asks for if it has no handlers.

The set holds a placeholder that matches no kind, because an empty set would match every kind.
"""
HAND_OVER_S: Final = 1.0
"""How long stopped handlers may take to exit before the worker abandons them."""


class WorkerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of a worker."""

    lanes: tuple[str, ...] = (constants.DEFAULT_LANE,)
    concurrency: Annotated[int, Meta(ge=1)] = constants.DEFAULT_CONCURRENCY
    """The maximum number of handlers that run at the same time."""
    capabilities: frozenset[str] = frozenset()
    worker_id: str = constants.DEFAULT_WORKER_ID
    """The worker's logical name.

    A run that is reserved for a worker can be claimed by any worker with the same name.
    """
    lease_ttl_ms: LeaseTtlMs = constants.DEFAULT_LEASE_TTL_S * 1_000
    drain_timeout_s: Annotated[float, Meta(ge=0)] = float(constants.DEFAULT_DRAIN_TIMEOUT_S)
    """How long running handlers may take to finish once shutdown has begun."""
    processes: Annotated[int, Meta(ge=1)] | None = None
    """The size of the process pool for work with ``process=True``. Defaults to one process per core."""
    release: str = ""
    """An identifier of this deployment's code. If empty, a digest of the program's files is used."""
    journal_cache_mb: Annotated[int, Meta(ge=0)] = constants.DEFAULT_JOURNAL_CACHE_MB
    """The memory, in MiB, for the journals of long runs. 0 turns off this cache and resident handlers."""
    journal_cache_min_entries: Annotated[int, Meta(ge=0)] = constants.DEFAULT_JOURNAL_CACHE_MIN_ENTRIES
    """The number of journal entries from which a run counts as long."""
    resident_runs: Annotated[int, Meta(ge=0)] = constants.DEFAULT_RESIDENT_RUNS
    """The maximum number of long runs whose handlers stay in memory while they wait. 0 re-runs them all."""
    resident_idle_s: Annotated[float, Meta(ge=0)] = float(constants.DEFAULT_RESIDENT_IDLE_S)
    """How long a waiting handler stays in memory."""
    health_listen: str | None = None
    """The ``host:port`` at which to answer ``GET /healthz`` and ``GET /readyz``."""
    max_runs: Annotated[int, Meta(ge=1)] | None = None
    """The number of claims after which the worker drains and stops. A run counts again after a wait."""
    max_memory_bytes: Annotated[int, Meta(ge=1)] | None = None
    """The resident size of this process above which the worker drains and stops."""
    max_process_runs: Annotated[int, Meta(ge=1)] | None = None
    """The number of calls after which a process of the pool is replaced."""
    max_idle_s: Annotated[float, Meta(ge=0)] | None = None
    """How long the worker may have no run before it stops. It first works off everything that is due."""
    max_time_s: Annotated[float, Meta(gt=0)] | None = None
    """How long after its start the worker drains and stops. The drain comes on top of this time."""

    def __post_init__(self) -> None:
        try:
            if self.health_listen is not None:
                address(str(self.health_listen))
        except ValueError as error:
            raise errors.InvalidInput(field="health_listen", rule=f"must be {error}") from error


class WorkerObserver(Protocol):
    """A receiver of worker events that are not visible as engine commands."""

    def at_capacity(self) -> None:
        """Record that a claim has filled the worker's last free slot or process."""


class Worker:
    """A worker that claims and handles runs from its lanes until it is stopped. It can be run only once.

    ``async with ff.worker():`` runs the worker in the background. Leaving the block drains it; an exception
    in the block returns its runs to the queue immediately. An app of ``flowfabric.sync`` uses ``with``.

    Args:
        engine: the engine to claim from and report to.
        handlers: the handlers to run, by name.
        namespace: the namespace to serve.
        options: the worker's configuration.
        observer: a receiver of worker events, such as reaching capacity.
        tracing: opens a span each time a handler starts or is re-run.
        open_engine: opens a second engine on the same store, to renew leases while a handler blocks the
            event loop.
        dependency_overrides: replacement dependency providers, keyed by the provider that they replace.
        dependencies: the dependencies that are opened around every handler.
        carried: the context variables that are set from each run's tags.
        sweeps_blobs: whether to remove the unreferenced blobs of the engine's ``Offload`` codec once a day.
        store_logs: whether handlers' log records are stored. By default they are, unless a codec encrypts.
        log_policy: the rules for stored log records, if the app has its own.
        strict: whether a run is held back if its handler breaks the contract. Defaults to True.
        follows_lanes: whether to serve the lane of a handler that an interactive session defines, too.
        services: what the app's integrations run beside this worker.

    Raises:
        InvalidInput: an option is invalid.
    """

    _prefetch_of: Mapping[str, Prefetch] = frozendict()
    _prefetches: frozenset[Prefetch] = frozenset()
    _changes: Subscription | None = None

    def __init__(
        self,
        engine: AnyEngine,
        handlers: Mapping[str, Handler[..., Any]],
        *,
        namespace: str,
        options: WorkerOptions | None = None,
        observer: WorkerObserver | None = None,
        tracing: RunTracing | None = None,
        open_engine: OpenEngine | None = None,
        dependency_overrides: Mapping[Any, Any] | None = None,
        declarations: Iterable[Declaration] = (),
        dependencies: Sequence[Dependency] = (),
        carried: CarriedVariables | None = None,
        sweeps_blobs: bool = False,
        store_logs: bool | None = None,
        log_policy: LogPolicy | None = None,
        strict: bool | None = None,
        follows_lanes: bool = False,
        services: Sequence[WorkerService] = (),
    ) -> None:
        self._services = services
        self._started_services: AsyncExitStack | None = None
        self._sweeps_blobs = sweeps_blobs
        self.options = _validated(options or WorkerOptions())
        self.instance_id = f"{socket.gethostname()}-{os.getpid()}-{new_uuid4()[:8]}"
        self._engine, self._namespace, self._observer = engine, namespace, observer
        self._handlers = handlers
        self._served = dict(handlers)
        """The handlers that the claims and the registration describe."""
        self._stays = _stays_of(handlers)
        self._follows_lanes = follows_lanes
        self._kinds = frozenset(handlers) or NO_KINDS
        self._watches_timeouts = True
        self._claim_args = self._make_claim_args()
        self._release, source_digest = self._digests()
        self._outage = Outage()
        self._heartbeat = Heartbeat(engine, namespace, self.options.lease_ttl_ms, self._outage)
        self._watchdog = Watchdog(self._heartbeat, namespace, open_engine)
        self._registration = Registration(
            engine,
            self._make_registration(),
            handlers,
            declarations,
            () if carried is None else carried.compared,
        )
        self._processes = ProcessPlaces(self.options.processes, self._process_freed)
        self._processes_left = 0
        """The number of processes that the latest claim has offered and not filled."""
        self._load_failures = LoadFailures(self._handler_slot_freed)
        self._runner = Runner(
            engine,
            handlers,
            namespace,
            self._outage,
            instance_id=self.instance_id,
            release=self._release,
            tracing=tracing,
            processes=self._processes,
            max_process_runs=self.options.max_process_runs,
            load_failures=self._load_failures,
            dependency_overrides=dependency_overrides,
            dependencies=dependencies,
            carried=carried,
            store_logs=store_logs,
            log_policy=log_policy,
            strict=strict,
            source_digest=source_digest,
            cache_limits=CacheLimits(
                journal_bytes=self.options.journal_cache_mb << 20,
                min_entries=self.options.journal_cache_min_entries,
                residents=self.options.resident_runs,
                idle_s=self.options.resident_idle_s,
            ),
        )
        self._running: dict[asyncio.Task[Any], tuple[Lease, Slot]] = {}
        self._reporting: set[asyncio.Task[None]] = set()
        """The asyncio tasks that release stopped handlers' quota slots once their threads have ended."""
        self._slots = Slots(self.options.concurrency, self._wake_up)
        """The pool of slots for running handlers.

        A slot is freed as soon as its handler ends, before the handler's outcome is committed.
        """
        self._handler_slots = HandlerSlots(self._handler_slot_freed)
        self._handler_slots.serve(handlers)
        self._results, self._empty = HeldResults(), EmptyQueues()
        self._has_ended_early = False
        """Whether the latest claim has ended at the limit of a handler, and so may have left other work."""
        self._wake = asyncio.Event()
        self._stopping = asyncio.Event()
        self.deadline = ShutdownDeadline(self.options.drain_timeout_s)
        """The deadline of the worker's shutdown."""
        self._queues_empty = False
        self._claims = ClaimState()
        self._probes: ExitStack | None = None
        self._limits = Limits(self.options.max_runs, self.options.max_memory_bytes)
        self.reached_limit: str | None = None
        """Which of ``max_runs`` and ``max_memory_bytes`` has stopped the worker, in words, or None."""
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that the worker runs in, once started."""
        self._sync_block: AbstractContextManager[None] | None = None
        """For a sync app's worker, the block that runs it in the app's event loop."""
        self._session_source: object = None
        """In an interactive session, the store and namespace, which other apps' workers may share."""

    def __enter__(self) -> Self:
        if self._sync_block is None:
            raise TypeError("This worker belongs to an async app. Use `async with`, or flowfabric.sync.")
        self._sync_block.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._sync_block is not None
        self._sync_block.__exit__(kind, error, trace)

    async def __aenter__(self) -> Self:
        # Publish the handler declarations before the `async with` block starts. If the block submits an
        # execution by name, that execution then gets the handler's options.
        async with AsyncExitStack() as undo:
            undo.push_async_exit(await self._start_services())
            await self._registration.publish()
            self._serve_probes()
            undo.pop_all()
        self._background = asyncio.create_task(self._run_in_background(), name="flowfabric worker")
        return self

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self.stop(at_once=error_type is not None)
        await self._background

    async def _run_in_background(self) -> None:
        try:
            await self.run()
        except Exception:
            # Log the error now, because it is raised only when the `async with` block ends, which may be days
            # later.
            log.exception("worker %s has stopped", self.instance_id)
            raise

    def stop(self, *, at_once: bool = False) -> None:
        """Stop claiming, and make ``run`` return once running handlers have finished.

        This method is thread-safe.

        Args:
            at_once: return the worker's runs to the queue instead of waiting for their handlers.
        """
        self.deadline.begin(at_once=at_once)
        self._claims.has_ended = True
        if self._loop is None or self._loop is running_loop():
            self._begin_shutdown()
        else:
            with suppress(RuntimeError):  # The loop is closed, so the worker has already stopped.
                self._loop.call_soon_threadsafe(self._begin_shutdown)

    @property
    def leases(self) -> list[Lease]:
        """The leases that the worker currently holds."""
        return self._heartbeat.held()

    @property
    def is_busy(self) -> bool:
        """Whether any handler is running, not counting those that sleep or are waiting for other runs."""
        idle = self._slots.lingering
        if self._stays:
            running = list(self._running.values())
            idle += sum(slot.is_in_use for lease, slot in running if lease.stay and lease.stay.is_asleep)
        return self._slots.taken > idle

    @property
    def lingering_threads(self) -> int:
        """The number of slots held only by threads whose handlers have already exited."""
        return self._slots.lingering

    def abandon(self) -> None:
        """Stop the worker as a process crash would, without notifying the store.

        This is for simulations, which freeze the worker's tasks themselves.
        """
        self._watchdog.stop()
        self._runner.stop()
        for lease in self.leases:
            lease.note_stop(Stop.CRASH)
            self._heartbeat.let_go(lease)
            isolation_here().end(lease)

    def _begin_shutdown(self) -> None:
        self.deadline.apply()
        self._stopping.set()
        self._wake.set()
        self._end_stays()
        for prefetch in self._prefetches:
            prefetch.close()

    async def run(self) -> None:
        """Claim and handle runs until ``stop`` is called or a limit is reached, then drain.

        It returns at most 15 seconds after the drain timeout, even if the store does not answer. If this call
        is cancelled, the worker's runs are returned to the queue immediately.

        Raises:
            InvalidInput: ``health_listen`` cannot be bound.
            StoreReplaced: the store was replaced, or upgraded by a newer version.
        """
        self._loop = asyncio.get_running_loop()
        with (
            self._serve_probes(),
            default_signals_in_children(),
            self._runner.warnings.applied(),
            listed_in_session(self._session_source, self._handlers, self._claims),
        ):
            preload_modules()
            install_executor()
            async with await self._start_services():
                await self._work()

    async def _start_services(self) -> AsyncExitStack:
        """Start the integrations' services, unless that has been done. Closing the result stops them."""
        if self._started_services is None:
            parts = WorkerParts(self.deadline, self._load_failures)
            async with AsyncExitStack() as stack:
                for service in self._services:
                    stack.push_async_callback(service.stop)
                    await service.start(parts)
                self._started_services = stack.pop_all()
        return self._started_services

    def _serve_probes(self) -> ExitStack:
        """Start health probes, if they are configured and not started yet. Closing the result ends them."""
        if self._probes is None:
            probes = ExitStack()
            if self.options.health_listen is not None:
                lease_s = self.options.lease_ttl_ms / 1_000
                write = self._registration.test_store
                health = Health(self._engine, self._claims, lease_s, write, self._claim_obstacle)
                probes.enter_context(health.served_at(self.options.health_listen))
            self._probes = probes
        return self._probes

    async def _work(self) -> None:
        started_at = time.monotonic()
        await self._runner.start()  # A worker registers only once it can run handlers.
        self._plan_prefetches()
        if self._watches_timeouts:
            self._runner.hold_result = self._hold_result
        deadline = self.deadline
        heartbeat = asyncio.create_task(self._heartbeat.run(), name="flowfabric heartbeat")
        registration = asyncio.create_task(self._registration.run(), name="flowfabric registration")
        chores = [asyncio.create_task(self._watch_slots(), name="flowfabric slots")]
        chores.append(
            asyncio.create_task(self._heartbeat.watch_stops(self.instance_id), name="flowfabric stops")
        )
        chores += self._watch_lifetime(started_at)
        if self._sweeps_blobs and self._engine.codecs is not None:
            chores.append(asyncio.create_task(sweep_daily(self._engine)))
        self._watchdog.start()
        isolation_here().workers.add(self._slots)
        try:
            await self._registration.publish()
            await self._serve()
        finally:
            if not self._stopping.is_set():
                self.stop(at_once=True)
            deadline.is_handing_over = True
            try:
                async with deadline.limit(lambda: deadline.ends_at, "handing work over"):
                    await self._hand_over()
                    registration.cancel()
                    if not self._engine.is_outdated:
                        await self._registration.leave()
            finally:
                self._watchdog.stop()
                self._load_failures.close()
                registration.cancel()
                heartbeat.cancel()
                for task in (*self._running, *self._reporting, *self._runner.cache.evicted, *chores):
                    task.cancel()
                async with deadline.limit(lambda: deadline.ends_at, "closing dependencies"):
                    await self._runner.close()

    async def _serve(self) -> None:
        """Claim until the worker is stopped, then drain. Subscribe again whenever a lane is added."""
        deadline = self.deadline
        while True:
            lanes = self.options.lanes
            topics = [claimable_topic(self._namespace, lane) for lane in lanes]
            # Subscribe to new work of every kind, since handlers may be added while the worker waits.
            serves = QueueMatcher(self._namespace, lanes, self.options.capabilities).may_serve
            with self._engine.notifier.subscribe(
                *topics, worker=self.instance_id, namespace=self._namespace, serves=serves
            ) as changes:
                self._wake, self._changes, self._empty = changes.event, changes, EmptyQueues()
                async with deadline.limit(lambda: deadline.claims_end_at, "the answer to a claim"):
                    while not self._stopping.is_set() and lanes == self.options.lanes:
                        if self._engine.is_outdated:
                            raise errors.StoreReplaced(OUTDATED)
                        await self._fill_slots()
                        if lanes == self.options.lanes:
                            await changes.wait(SAFETY_POLL_MS)
                if self._stopping.is_set():
                    self._registration.drain()
                    self._runner.cache.close()
                    await self._drain(changes)
                    return

    async def _watch_slots(self) -> None:
        """Report the slots that stopped runs hold, and log once they have held every slot for a lease.

        Such a run has a thread that cannot be killed, or a coroutine that outlasts its cancellation.
        """
        state, lease_s, logged = self._claims, self.options.lease_ttl_ms / 1_000, None
        while True:
            await asyncio.sleep(lease_s / SLOT_CHECKS_PER_LEASE)
            unwinding = [one for one, slot in self._running.values() if slot.is_in_use and one.is_interrupted]
            # The store already counts a run that still has its lease.
            unleased = Counter(one.claim.execution_kind for one in unwinding if not one.is_open)
            self._registration.report_stuck_slots(dict(unleased + self._slots.lingering_kinds))
            if state.has_ended or len(unwinding) + self._slots.lingering < self.options.concurrency:
                state.stuck_since = None
            elif state.stuck_since is None:
                state.stuck_since = time.monotonic()
            elif state.stuck_since != logged and time.monotonic() - state.stuck_since >= lease_s:
                logged = state.stuck_since
                advice = "Restart it, and give blocking calls a timeout of their own"
                log.error("worker %s can start no run, because %s. %s", self.instance_id, STUCK, advice)

    def _watch_lifetime(self, started_at: float) -> list[asyncio.Task[None]]:
        """Start the tasks that stop the worker at ``max_time_s`` and ``max_idle_s``."""

        def stop(reason: str) -> None:
            if not self._claims.has_ended:
                log.info("worker %s drains and stops, because %s", self.instance_id, reason)
                self.stop()

        def is_occupied() -> bool:
            is_ready = self._registration.is_registered and not self._claim_obstacle()
            return bool(self._running or self._slots.taken) or not is_ready

        watches = []
        if self.options.max_time_s is not None:
            watches.append(stop_at_time(self.options.max_time_s, started_at, stop))
        if self.options.max_idle_s is not None:
            idle = IdleWatch(
                self._engine,
                self._namespace,
                self._claims,
                is_occupied=is_occupied,
                offer=lambda: self._claim_args,
            )
            watches.append(idle.stop_when_idle(self.options.max_idle_s, stop))
        return [asyncio.create_task(watch, name="flowfabric lifetime") for watch in watches]

    def _wake_up(self) -> None:
        """Wake the worker's main loop because a slot has become free.

        Do nothing if the queues were empty at the last claim, since new work wakes the loop anyway.
        """
        for prefetch in self._prefetches:
            prefetch.note_room()
        if not self._queues_empty or self._stopping.is_set():
            self._wake.set()

    def _process_freed(self) -> None:
        """Wake the worker's main loop, whose last claim may have left out the kinds that need a process."""
        if self._claim_args.process_kinds:
            for prefetch in self._prefetches:
                prefetch.note_room()
            self._wake.set()

    def _handler_slot_freed(self) -> None:
        """Wake the worker's main loop, whose last claim may have left out a full or paused handler."""
        self._wake.set()

    async def _fill_slots(self) -> None:
        """Claim executions until no slot is free or no work is left."""
        self._queues_empty = False
        if self._handlers and self._handlers != self._served:
            self._refresh_handlers()  # also if no slot is free
        limits = self._limits
        if limits.is_set:
            self._stop_at_limit()
        while (free := self._free_slots()) > 0 and not self._claim_obstacle():
            limit = min(free, CLAIM_BATCH_MAX, limits.runs_left)
            with self._slots.claiming(limit):
                try:
                    claimed = await self._claim(limit)
                    had_process = self._processes_left > 0
                    self._accept(claimed)
                finally:
                    self._handler_slots.release()
            for prefetch in self._prefetches:
                prefetch.start_waiting()
            if not any(prefetch.has_waiting for prefetch in self._prefetches):
                self._results.release()
            if limits.is_set:
                limits.runs_left -= len(claimed)
                self._stop_at_limit()
            has_filled_pool = had_process and self._processes_left <= 0
            if len(claimed) < limit and not (has_filled_pool or self._has_ended_early):
                self._queues_empty = True
                return
            if self._observer is not None and (has_filled_pool or self._free_slots() <= 0):
                self._observer.at_capacity()

    def _hold_result(self, lease: Lease) -> asyncio.Future[None] | None:
        """Let the result of a pool's run wait for the next claim, if that is near."""
        kind = lease.claim.execution_kind
        if kind not in self._handler_slots.pools and kind not in self._claim_args.process_kinds:
            return None
        has_waiting = kind in self._prefetch_of and self._prefetch_of[kind].has_waiting
        return self._results.hold() if has_waiting or self._claims.asked_at is not None else None

    def _stop_at_limit(self) -> None:
        if not self._claims.has_ended and (reached := self._limits.reached()):
            self.reached_limit = reached
            if self._claims.has_succeeded:
                log.info("worker %s drains and stops, because %s", self.instance_id, reached)
            else:
                log.warning("the worker stops before its first claim, because %s. Raise the limit.", reached)
            self.stop()

    def _claim_obstacle(self) -> str | None:
        """Return why claiming must pause, or None."""
        if self._stopping.is_set():
            return "the worker is stopping"
        if self._outage.is_full:
            return "the store is full"
        return "a handler has to run alone" if isolation_here().is_wanted else None

    def _free_slots(self) -> int:
        """Return how many more handlers may start.

        A finished handler frees its slot while its outcome is still being committed, so that the next handler
        does not wait for the commit. The result also takes into account the limit on such uncommitted
        outcomes.
        """
        runs_max = RUNS_PER_SLOT * self.options.concurrency + self._slots.lent
        return min(self._slots.free, runs_max - len(self._running))

    async def _claim(self, limit: int) -> list[Lease]:
        """Claim up to ``limit`` executions, retrying until the store responds or a fatal error occurs.

        Overdue leases are renewed first. Otherwise, after a pause of its process or an outage of the
        store, a worker could claim the executions that it is already running.
        """
        pause_ms, state = FIRST_PAUSE_MS, self._claims
        state.stuck_since, self._has_ended_early = None, False
        try:
            while not self._stopping.is_set():
                if state.is_failing or self._heartbeat.is_late():
                    await self._heartbeat.renew_due()
                    if state.is_failing and self._heartbeat.has_missed_renewal():
                        await self._pause(self._heartbeat.beat_s)
                        continue
                if self._handlers and self._handlers != self._served:
                    self._refresh_handlers()
                command, wakes = self._next_claim(limit), self._changes.wakes if self._changes else 0
                if not command.kinds or self._empty.answers(command.kinds, wakes):
                    return []
                asked_at = state.asked_at = time.monotonic()
                self._results.release()
                try:
                    result = await self._engine.execute(command, namespace=self._namespace)
                except Exception as error:
                    if self._is_fatal(error):
                        raise
                    self._outage.begin(self, error)
                    state.asked_at, state.is_failing = None, True
                else:
                    state.has_succeeded, state.is_failing = True, False
                    state.claimed += len(result.claims)
                    if not result.claims and len(command.kinds) < len(self._claim_args.kinds):
                        self._empty = EmptyQueues(command.kinds, wakes, asked_at)
                    if self._handler_slots.pools:
                        limited = sum(one.execution_kind in command.process_kinds for one in result.claims)
                        self._has_ended_early = limited >= command.process_limit
                    return [self._heartbeat.hold(claim, asked_at) for claim in result.claims]
                await self._pause(pause_ms / 1_000)
                pause_ms = min(pause_ms * 2, PAUSE_MS_MAX)
            return []
        finally:
            state.asked_at = None
            self._outage.end(self)

    def _next_claim(self, limit: int) -> ClaimBatchArgs:
        """Return a claim for only those executions that this worker can start now."""
        command = msgspec.structs.replace(
            self._claim_args, limit=limit, watches_timeouts=self._watches_timeouts
        )
        if paused := self._load_failures.paused:
            kinds = command.kinds.difference(*paused)
            command = msgspec.structs.replace(
                command, kinds=kinds, process_kinds=command.process_kinds & kinds
            )
        if command.process_kinds:
            prefetch = self._prefetch_of.get(next(iter(command.process_kinds)))
            self._processes_left = self._processes.offer(0 if prefetch is None else prefetch.wanted)
            command = _within_processes(command, self._processes_left)
        return (
            self._handler_slots.reserve(command, self._prefetch_of) if self._handler_slots.pools else command
        )

    async def _pause(self, seconds: float) -> None:
        """Wait for the given time, or until the worker stops."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stopping.wait()

    def _is_fatal(self, error: Exception) -> bool:
        """Return whether an error from a claim should stop the worker.

        An authorisation error is fatal only if no claim has succeeded yet, because an API token that was
        accepted before may be accepted again.
        """
        if isinstance(error, errors.Unauthorized):
            return not self._claims.has_succeeded
        if isinstance(error, (errors.InvalidInput, errors.Unavailable)):
            return not error.from_transport
        return isinstance(error, errors.StoreReplaced)

    def _accept(self, leases: list[Lease]) -> None:
        """Start the handlers of newly claimed executions, or let them wait for a process.

        Executions claimed during shutdown return to the queue without being started.
        """
        is_stopping, pools = self._stopping.is_set(), self._handler_slots.pools
        for lease in leases:
            kind = lease.claim.execution_kind
            if pools:
                self._handler_slots.note_start(kind)
            self._processes_left -= kind in self._claim_args.process_kinds
            if is_stopping:
                lease.stop(Stop.HAND_OVER)
            if kind in self._prefetch_of and not is_stopping:
                self._prefetch_of[kind].add(lease)
            else:
                self._start(lease)
        if self._stays and not all(self._has_room(lease.claim.execution_kind) for lease in leases):
            self._end_stays()

    def _start(self, lease: Lease) -> None:
        kind, pools = lease.claim.execution_kind, self._handler_slots.pools
        lease.watches_timeout = self._watches_timeouts
        if self._stays and (sleep_ms := self._stays.get(kind)):
            self._allow_stay(lease, sleep_ms)
        slot = self._slots.take(pools.get(kind), kind)
        if needs_process := kind in self._claim_args.process_kinds:
            self._processes.reserve(lease)
        task = self._runner.run(lease, slot, self._ended)
        self._running[task] = lease, slot
        task.add_done_callback(self._finished)
        if needs_process:
            task.add_done_callback(lambda _: self._processes.release(lease))
        if kind in self._prefetch_of:
            task.add_done_callback(partial(self._prefetch_of[kind].note_end, lease, time.monotonic()))

    def _plan_prefetches(self) -> None:
        """Choose the pools that prefetch. None does if its runs would count as run, or in a simulation."""
        for prefetch in self._prefetches:
            prefetch.close()
        if self.options.max_runs is None and self._watches_timeouts:
            starter = Starter(
                lambda: self._slots.free > 0 and not self._claim_obstacle(), self._start, copy_context()
            )
            pools = self._handler_slots.pools
            self._prefetch_of = prefetches_for(self._served, self._processes, pools, starter)
            self._prefetches = frozenset(self._prefetch_of.values())

    def _allow_stay(self, lease: Lease, sleep_ms: int) -> None:
        if may_stay(lease.claim):
            has_room = partial(self._has_room, lease.claim.execution_kind)
            lease.stay = Stay(lease.claim, sleep_ms, has_room, has_real_clock=self._watches_timeouts)

    def _has_room(self, kind: str) -> bool:
        """Return whether a sleeping handler may keep its slot, because another of its runs could start."""
        own = self._handler_slots.pools.get(kind)
        return not (self._slots.is_full or (own is not None and own.is_full) or self._claim_obstacle())

    def _end_stays(self) -> None:
        """Wake the handlers that sleep on this worker, so that they see that it has no room for them."""
        staying = [lease.claim.execution_id for lease, _ in self._running.values() if lease.stay]
        self._engine.notifier.publish(map(execution_topic, staying))

    def _ended(self, task: asyncio.Task[Any]) -> None:
        """Forget a run whose task is about to return, which saves its done callback a turn of the loop."""
        # An eager task may end before it is listed. A quota slot must be reported outside the run's context.
        if task in self._running and self._running[task][0].threads is None:
            task.remove_done_callback(self._finished)
            self._heartbeat.let_go(self._running.pop(task)[0])
            self._wake_up()

    def _finished(self, task: asyncio.Task[Any]) -> None:
        lease, slot = self._running.pop(task)
        # The runner may not have ended the lease and left the slot: the task may have been cancelled before
        # it started, or frozen by a simulation.
        lease.end()
        self._heartbeat.let_go(lease)
        slot.leave()
        self._wake_up()
        if lease.may_hold_quota_slot and not task.cancelled():
            reporting = asyncio.create_task(
                report_when_stopped(self._engine, self._namespace, lease, self._heartbeat.period_s),
                name="flowfabric quota slot",
            )
            self._reporting.add(reporting)
            reporting.add_done_callback(self._reporting.discard)
        if not task.cancelled() and task.exception() is not None:
            log.error("internal error while running %s", lease.claim.execution_id, exc_info=task.exception())

    async def _drain(self, changes: Subscription) -> None:
        """Wait for running handlers to finish."""
        if self._running:
            log.info("draining %d running handlers", len(self._running))
        while self._running and (left_s := self.deadline.drained_at - time.monotonic()) > 0:
            await changes.wait(left_s * 1_000)

    async def _hand_over(self) -> None:
        """Interrupt the handlers that are still running, and return their executions to the queue."""
        for lease in self._heartbeat.held():
            lease.stop(Stop.HAND_OVER)
        self._runner.cache.close()
        if ending := {*self._running, *self._runner.cache.evicted}:
            # A run also waits for its steps' threads, and then for its cancelled tasks.
            await asyncio.wait(ending, timeout=HAND_OVER_S + 2 * AWAITED_S)
        for task in self._running:
            log.warning(
                "%s did not end when it was stopped; it is left behind, and the worker is shutting down "
                "without it",
                task.get_name(),
            )
        if self._reporting:
            await asyncio.wait(self._reporting, timeout=HAND_OVER_S)

    def _make_claim_args(self) -> ClaimBatchArgs:
        options = self.options
        # Leave out handlers that require capabilities which this worker lacks. The queues alone do not ensure
        # this, because an execution submitted before its handler was declared does not list those
        # capabilities.
        handlers = {
            kind: handler
            for kind, handler in self._handlers.items()
            if handler.policy is None or options.capabilities.issuperset(handler.policy.required_capabilities)
        }
        policies = {kind: handler.policy for kind, handler in handlers.items() if handler.policy is not None}
        command = ClaimBatchArgs(
            lanes=options.lanes,
            lane_order=tuple(lane for service in self._services for lane in service.lane_order),
            worker_id=options.worker_id,
            worker_instance_id=self.instance_id,
            worker_capabilities=options.capabilities,
            lease_ttl_ms=options.lease_ttl_ms,
            policies=policies,
            with_journals=True,
            reports_stops=True,
            encodings=frozenset({ARGUMENTS, CODED}),
            journal_formats=ALL_FORMATS,
            edition=EDITION,
            kinds=frozenset(handlers) or NO_KINDS,
            kinds_with_task=frozenset(kind for kind, handler in handlers.items() if handler.takes_task),
            process_kinds=frozenset(kind for kind, handler in handlers.items() if handler.process),
            versions={kind: handler.version for kind, handler in handlers.items() if handler.version},
        )
        check(command)
        return command

    def _refresh_handlers(self) -> None:
        """Serve the handlers that were registered or replaced after this worker was created."""
        before, self._served = self._served, dict(self._handlers)
        self._kinds, self._stays = frozenset(self._served), _stays_of(self._served)
        self._handler_slots.serve(self._served)
        replaced = {
            kind
            for kind, handler in self._served.items()
            if handler.revision and handler is not before.get(kind)
        }
        if replaced:
            self._release, source_digest = self._digests()
            self._runner.change_code(self._release, source_digest)
        if self._follows_lanes:
            typed = (handler.lane for handler in self._served.values() if handler.is_interactive)
            # The earlier lanes stay, because unfinished runs may be in them.
            lanes = tuple(sorted({*self.options.lanes, *typed}))
            self.options = msgspec.structs.replace(self.options, lanes=lanes)
        self._claim_args = self._make_claim_args()
        self._plan_prefetches()
        self._registration.change(self._make_registration(), replaced)
        warn_of_earlier_worker(self._claims)

    def _digests(self) -> tuple[str, str]:
        """Return the release and the source digest of the handlers."""
        given, handlers = self.options.release, self._served
        return (
            with_revisions(given or release_of(self._kinds), handlers),
            with_revisions(given or source_digest_of(handlers), handlers),
        )

    def _make_registration(self) -> RegisterWorkerArgs:
        options = self.options
        return RegisterWorkerArgs(
            worker_id=options.worker_id,
            worker_instance_id=self.instance_id,
            namespace=self._namespace,
            lanes=options.lanes,
            capabilities=options.capabilities,
            kinds=self._kinds,
            versions={kind: handler.version for kind, handler in self._handlers.items() if handler.version},
            journal_formats=ALL_FORMATS,
            release=self._release,
            # The registration lasts at least as long as a lease, so that missed heartbeats never cause an
            # execution to be taken away before its lease expires.
            ttl_ms=max(options.lease_ttl_ms, WORKER_TTL_MS),
            concurrency=options.concurrency,
            per_worker={kind: one.per_worker for kind, one in self._handlers.items() if one.per_worker},
            host=socket.gethostname(),
            pid=os.getpid(),
        )


def _stays_of(handlers: Mapping[str, Handler[..., Any]]) -> dict[str, int]:
    """Return the option ``stay``, in milliseconds, of the handlers that have it."""
    return {kind: handler.stay_ms for kind, handler in handlers.items() if handler.stay_ms}


def _within_processes(claim: ClaimBatchArgs, free: int) -> ClaimBatchArgs:
    """Narrow a claim to the executions that can start with this many free processes."""
    other_kinds, free = claim.kinds - claim.process_kinds, min(free, claim.limit)
    if not free:
        return msgspec.structs.replace(claim, kinds=other_kinds, process_kinds=frozenset())
    return msgspec.structs.replace(claim, process_limit=free, limit=claim.limit if other_kinds else free)


def _validated(options: WorkerOptions) -> WorkerOptions:
    """Validate the options and convert them to their declared types. A list of lanes becomes a tuple."""
    try:
        return msgspec.convert(msgspec.structs.asdict(options), WorkerOptions)
    except msgspec.ValidationError as error:
        raise errors.InvalidInput(field="worker options", rule=str(error), rule_is="problem") from error
