"""Simulation of an app in virtual time, using the real engine and worker on an empty store.

The clock moves only when everything is idle: no engine call is in progress, no handler is running and
no duty is due. It then jumps to the next instant at which a duty is due.
"""

import asyncio
import copy
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from contextvars import copy_context
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, Self, cast, overload

from flowfabric import errors, sync
from flowfabric.app import FlowFabric
from flowfabric.client.connect import note_simulated, open_engine
from flowfabric.client.runs import ENDED, Run
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.contracts.limits import DAY_MS
from flowfabric.contracts.workers import DeregisterWorkerArgs, MarkWorkerDeadArgs
from flowfabric.core.records import Execution, key_for
from flowfabric.core.topics import execution_topic, flow_topic
from flowfabric.engine.engine import CoreHandler, Engine
from flowfabric.engine.event_loop import BaseEngine
from flowfabric.engine.layers import Layer
from flowfabric.engine.notifications.topics import claimable_topic
from flowfabric.engine.operations.lists import load_records
from flowfabric.engine.operations.retention_periods import declare_periods
from flowfabric.reruns.sync.crashed_threads import freeze_thread
from flowfabric.stores.urls import store_for
from flowfabric.task.process_setup import preparing
from flowfabric.testing.clock import ClockedStore, ManualClock
from flowfabric.testing.scratch import scratch_url
from flowfabric.testing.simulation.activity import Activity
from flowfabric.testing.simulation.answers import AutoResponder, open_waits
from flowfabric.testing.simulation.crashes import (
    SimulatedWorker,
    closing_shared_connections,
    current_worker,
    freezable_tasks,
    freeze_if_dead,
)
from flowfabric.testing.simulation.stalls import StallWatch
from flowfabric.testing.simulation.staying import StayingHandlers
from flowfabric.testing.simulation.timers import Timers
from flowfabric.util.arguments import milliseconds
from flowfabric.util.user_warnings import LoggedWarning, WarningLog
from flowfabric.worker.heartbeat import renew
from flowfabric.worker.runs.final_rerun import FinalReruns
lazy from flowfabric.engine.interface import AnyEngine

# ruff: noqa: SLF001 - a simulation replaces an app's private parts: its store and its duties

RECURRING_MS_MAX: Final = 400 * DAY_MS
RECURRING_JUMPS_MAX: Final = 1_000
"""The number of clock jumps after which waiting for a run raises ``Stuck``, if only recurring timers remain.

In the same case, ``RECURRING_MS_MAX`` limits the simulated time that the wait may take.
"""
HOLD_BACKS_MAX: Final = 20
"""The same limit if each awaited run has been held back at every try, which by then comes once an hour."""
RERUN_WAITS: Final = 32
"""The number of a run's waits that always re-run its handler, at a quadratic cost."""
JUMPS_MAX: Final = 20_000
"""The number of clock jumps after which waiting for a run raises ``Stuck``, even if one-off timers remain.

The limit is needed because a handler may sleep in an endless loop.
"""
QUIET_ITERATIONS: Final = 12
"""The number of consecutive idle event loop iterations after which the simulation is considered idle.

By then, every task that was woken has had time to make its next engine call.
"""
BUSY_ITERATIONS: Final = 100
POLL_S: Final = 0.001
"""The interval, in seconds, at which a condition is polled after ``BUSY_ITERATIONS`` of the event loop."""
CHORES_S: Final = 0.05
"""The interval, in real seconds, at which leases are renewed and due work is run in the background.

This applies while handlers are busy or the test is not waiting for a run.
"""

_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class Stuck(AssertionError):
    """Raised when the test waits for a run that can never finish. The message explains why."""


@overload
def simulate(
    ff: FlowFabric,
    *,
    now: datetime | None = None,
    concurrency: int = 16,
    url: str = ...,
    strict: bool = False,
    **options: Any,
) -> Simulation: ...


@overload
def simulate(
    ff: sync.FlowFabric,
    *,
    now: datetime | None = None,
    concurrency: int = 16,
    url: str = ...,
    strict: bool = False,
    **options: Any,
) -> SyncSimulation: ...


def simulate(
    ff: FlowFabric | sync.FlowFabric,
    *,
    now: datetime | None = None,
    concurrency: int = 16,
    url: str = "memory://",
    strict: bool = False,
    **options: Any,
) -> Simulation | SyncSimulation:
    """Run an app with an empty store, a worker and a virtual clock inside an ``async with`` block.

    Args:
        ff: your app. Use ``with`` for a ``flowfabric.sync`` app. The app's own store is not touched.
        now: the clock's start time, with a time zone. Defaults to the current time.
        concurrency: the maximum number of handlers that run at the same time.
        url: where to create the store. The simulation uses a new file, schema or key prefix there, and
            removes it afterwards.
        strict: whether to re-run each handler once at its end, and to override an app's ``strict=False``.
            Waiting for a run that has broken the contract then raises ``Stuck``.
        options: other ``WorkerOptions``. Lanes and capabilities default to those that the handlers declare.
            Unless you set ``journal_cache_min_entries``, a run's first 32 waits re-run its handler.

    Raises:
        InvalidInput: ``now`` has no time zone.
        RuntimeError: the app is already in another simulation.
        StoreUnusable: a store cannot be created at this URL.
    """
    if isinstance(ff, sync.FlowFabric):
        return SyncSimulation(
            ff, Simulation(ff._app, now=now, concurrency=concurrency, url=url, strict=strict, **options)
        )
    return Simulation(ff, now=now, concurrency=concurrency, url=url, strict=strict, **options)


@dataclass
class _WaitProgress:
    """The simulated time and clock jumps that the test has spent waiting for one run."""

    ms: int = 0
    jumps: int = 0
    has_rechecked: bool = False


class Simulation:
    """An app running in virtual time. Create one with ``simulate``.

    Attributes:
        answers: payloads by signal or approval name. Every wait for such a name is answered immediately.
        engine: the engine on the simulation's store, with the codecs and layers of the deployed app.
        url: the URL of the simulation's store.
        warnings: the warnings that the simulation has logged, each with ``code`` and ``message``.
    """

    engine: Engine
    url: str
    _final_reruns: FinalReruns | None
    _staying: StayingHandlers
    _timers: Timers
    _worker: SimulatedWorker

    def __init__(
        self,
        ff: FlowFabric,
        *,
        now: datetime | None = None,
        url: str = "memory://",
        strict: bool = False,
        **options: Any,
    ) -> None:
        now = now or datetime.now(UTC).replace(microsecond=0)
        if now.utcoffset() is None:
            raise errors.InvalidInput(field="now", value=str(now), rule="a time with a zone, such as UTC")
        self.answers: dict[str, Any] = {}
        self.url = url
        self.warnings: list[LoggedWarning] = []
        self._warning_log = WarningLog(ff._warnings.ignored)
        self._own_logs: dict[FlowFabric, WarningLog] = {}
        self._app = ff
        self._apps: dict[FlowFabric, tuple[Engine, AnyEngine, AnyEngine]] = {}
        """The apps in the order of their first deployment, each with its engine and those of ``_connect``."""
        self._options, self._is_strict = options, strict
        self._clock = ManualClock((now - _EPOCH) // timedelta(milliseconds=1))
        self._activity = Activity(self._refresh_handlers)
        self._exits = AsyncExitStack()
        self._pool_setups = ExitStack()
        self._changing = asyncio.Lock()
        """The lock held while moving the clock, replacing the worker, or running ``_do_chores``."""
        self._kinds: dict[str, object] | None = None
        """The handler kinds that the worker was started with, or None while there is no worker."""
        self._takeover: asyncio.Task[None] | None = None
        self._manual_calls = 0
        self._waited: defaultdict[str, _WaitProgress] = defaultdict(_WaitProgress)

    async def __aenter__(self) -> Self:
        if self._apps:
            raise RuntimeError(
                "A simulation can be used only once. Call simulate() again to create a new one."
            )
        app, self._context = self._app, copy_context()
        async with self._exits as exits:
            exits.enter_context(self._warning_log.overriding_default())
            self.url = await exits.enter_async_context(scratch_url(self.url))
            store = self._make_store()
            self._clock.attach(store)
            engine = await open_engine(
                self.url,
                store,
                token=None,
                actor=app._actor,
                namespace=app.namespace,
                layers=(*app._layers, self._activity.layer),
                metrics=app.metrics,
                tracing=app.tracing,
            )
            exits.push_async_callback(engine.stop)
            self._warning_log.listed = self.warnings  # The scratch store says nothing about the app.
            self.engine = cast("Engine", engine)
            assert self.engine._owner is not None
            self.engine._owner.is_simulated = True
            self.engine.rounds.simulate(self._clock.seconds())
            self._responder = AutoResponder(lambda: self.engine, app.namespace)
            self._activity.watch(engine.notifier)
            await exits.enter_async_context(closing_shared_connections())
            exits.enter_context(freezable_tasks())
            exits.callback(self._release_apps)
            await self._adopt(app)
            exits.push_async_callback(self._stop_worker)
            await self._start_worker()
            self._background = [
                asyncio.create_task(work, name="flowfabric simulation")
                for work in (self._serve_waiters(), self._do_chores_in_background())
            ]
            self._exits = exits.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        async with self._exits:
            async with self._changing:
                for task in self._background:
                    task.cancel()
            await asyncio.wait(self._background)
            if self._takeover is not None:
                await self._takeover
            await self._stop_worker()  # before the connections of a deployed app close

    @property
    def now(self) -> datetime:
        """The simulated time, in UTC."""
        return _EPOCH + timedelta(milliseconds=self._clock.now_ms)

    async def settle(self) -> None:
        """Run all work that is ready now, without advancing the clock."""
        await self.advance(0)

    async def advance(self, span: timedelta | float) -> None:
        """Advance the clock by a number of seconds or a timedelta.

        Work that becomes due during that interval runs at its due time.
        """
        target = self._clock.now_ms + (milliseconds(span, "span") or 0)
        with self._manual_time():
            await self._settle()
            while self._clock.now_ms < target:
                await self._jump(min([target, *self._timers.upcoming.values()]))
                await self._settle()

    async def waits(self, run: Run[Any]) -> list[str]:
        """Return the names of the signals and approvals that a run is waiting for.

        All work that is ready is run first, as in ``settle``.
        """
        await self.settle()
        return sorted({name for name, _ in await open_waits(self.engine, await run._id())})

    async def crash(self) -> None:
        """Kill the worker and start a replacement immediately.

        Running handlers are frozen: their ``except`` and ``finally`` blocks do not run. When called from a
        handler or a step, this method never returns.
        """
        takeover = self._kill()
        await freeze_if_dead()
        await asyncio.shield(takeover)

    async def outage(self, span: timedelta | float) -> None:
        """Simulate an outage: kill the worker, advance the clock by ``span``, and start a new worker.

        Any work that is then ready is run before this method returns.
        """
        span_ms = milliseconds(span, "span") or 0
        with self._manual_time():
            await self._refresh_handlers()
            await self._until(lambda: not self._worker.is_dead)
            await asyncio.shield(self._kill(span_ms))
            await self._settle()

    async def deploy(self, app: FlowFabric) -> None:
        """Replace the worker with one that has the given app's handlers, codecs and layers.

        All work that is ready is run first, as in ``settle``. The given app then uses the simulation's
        store for the rest of the simulation, and its ``on_start`` functions run.

        Raises:
            InvalidInput: the given app has a different namespace from the simulated app.
        """
        if app.namespace != self._app.namespace:
            rule = f"that of the simulated app, {self._app.namespace!r}"
            raise errors.InvalidInput(
                field="namespace", value=repr(app.namespace), rule=rule, rule_is="condition"
            )
        with self._manual_time():
            await self._settle()
            async with self._changing:
                await self._stop_worker()
                try:
                    await self._adopt(app)
                finally:
                    await self._start_worker()

    # Apps and workers

    def _make_store(self) -> ClockedStore:
        """Create the unopened store. A subclass may override this to wrap it."""
        return cast("ClockedStore", store_for(self.url))

    async def _connect(self) -> tuple[AnyEngine, AnyEngine]:
        """Return the engine that apps should use and the engine that workers should use.

        A subclass may override this method to connect apps and workers through a server.
        """
        return self.engine, self.engine

    async def _adopt(self, app: FlowFabric) -> None:
        """Make an app the deployed one. If that fails, the previous app stays deployed."""
        if app not in self._apps and app._engines.simulated is not None:
            raise RuntimeError("This app is already in another simulation. End that simulation first.")
        previous, self._app = self._app, app
        try:
            if app not in self._apps:
                alike = next((other for other in self._apps if _layers_of(other) == _layers_of(app)), None)
                self._apps[app] = await self._engines_for(app) if alike is None else self._apps[alike]
                app._engines.simulated = self._apps[app][1]
                self._own_logs[app], app._warnings = app._warnings, self._warning_log
                self._pool_setups.enter_context(preparing(partial(note_simulated, app.url)))
            await app._run_on_start()
        except BaseException:
            self._app = previous
            raise
        finally:
            if self._app in self._apps:
                self.engine, self._app_engine, self._worker_engine = self._apps[self._app]
                self._warning_log.ignored = self._own_logs[self._app].ignored
        duty_loop = app._scanners_of(self.engine)
        assert duty_loop is not None
        self._timers = Timers(self.engine, duty_loop.duties)
        if (own := duty_loop._periods.own) is not None:
            await declare_periods(self.engine, own, may_shorten=True)

    async def _engines_for(self, app: FlowFabric) -> tuple[Engine, AnyEngine, AnyEngine]:
        """Return the engine with an app's codecs and layers, followed by the engines of ``_connect``.

        A later app gets a copy of the running engine that shares everything except the entry point.
        """
        if self._apps:
            owner, self.engine = self.engine._owner, copy.copy(self.engine)
            BaseEngine.__init__(self.engine, CoreHandler(self.engine), _layers_of(app, self._activity.layer))
            self.engine._owner = owner
        return self.engine, *await self._connect()

    def _release_apps(self) -> None:
        for app in self._apps:
            app._engines.simulated, app._warnings = None, self._own_logs[app]
        self._pool_setups.close()

    async def _start_worker(self) -> None:
        app = self._app
        routes = [handler.policy.routing_requirements for handler in app.handlers.values() if handler.policy]
        defaults = {
            "capabilities": {name for route in routes if route for name in route.required_capabilities},
            "release": f"simulated-{list(self._apps).index(app)}-{len(app.handlers)}",
        }
        app._engines.simulated = self._worker_engine
        try:
            # This worker stands for all that a platform would start, and real time must not end it.
            worker = app.worker(**defaults | self._options | {"max_idle_s": None, "max_time_s": None})
        finally:
            app._engines.simulated = self._app_engine
        if "journal_cache_min_entries" not in self._options:
            cache = worker._runner.cache
            cache.limits = cache.limits._replace(first_lease=RERUN_WAITS + 1)
        self._final_reruns = worker._runner.rerun_at_end() if self._is_strict else None
        self._kinds = dict(app.handlers)
        self._worker = started = SimulatedWorker(worker, self._context.copy())
        self._staying = StayingHandlers(started)
        await started.registered.wait()
        await self._until(lambda: bool(worker.leases) or not self._is_calling(started), QUIET_ITERATIONS)

    async def _stop_worker(self) -> None:
        if self._kinds is not None:
            self._kinds = None
            self._worker.worker.stop(at_once=True)
            await asyncio.wait([self._worker.running])
            self._raise_failures()

    async def _refresh_handlers(self) -> None:
        """Restart an idle worker to pick up new and replaced handlers, with their lanes and schedules."""
        if self._kinds is not None and self._kinds != self._app.handlers:
            async with self._changing:
                if self._kinds not in (None, self._app.handlers) and not self._worker.worker.leases:
                    await self._stop_worker()
                    await self._start_worker()

    def _kill(self, outage_ms: int = 0) -> asyncio.Task[None]:
        """Kill the worker now, and return the task that starts its replacement."""
        dead, is_replaced = self._worker, self._kinds is not None

        async def take_over() -> None:
            async with self._changing:
                await self._until(lambda: not self._is_calling(dead))
                await self.engine.execute(
                    MarkWorkerDeadArgs(
                        worker_instance_id=dead.worker.instance_id,
                        namespace=self._app.namespace,
                        reason="simulated crash",
                    )
                )
                self._clock.advance(outage_ms)
                await self._timers.fire(self._clock.now_ms)
                if is_replaced:
                    await self._start_worker()

        if self._takeover is None or not dead.is_dead:
            self._kinds = None
            dead.kill()
            self._takeover = self._context.copy().run(asyncio.create_task, take_over())
        return self._takeover

    def _is_calling(self, worker: SimulatedWorker) -> bool:
        return any(call.worker is worker for call in self._activity.calls)

    def _raise_failures(self) -> None:
        for task in (self._worker.running, self._takeover):
            if task is not None and task.done() and not task.cancelled():
                task.result()

    # Settling

    async def _settle(self) -> None:
        await self._refresh_handlers()
        has_polled = False
        while True:
            await self._until_idle()
            moves = self._activity.moves
            if await self._do_chores():
                continue
            # Wake the worker once, so that it notices changes that send no notification. A real worker would
            # find them by polling, which is too slow here.
            if not has_polled:
                has_polled, lanes = True, self._worker.worker.options.lanes
                self.engine.notifier.publish(claimable_topic(self._app.namespace, lane) for lane in lanes)
                self.engine.notifier.publish(map(execution_topic, self._running()))
            await self._until_idle()
            now_ms = self._clock.now_ms
            # A timeout comes after everything else that is due, because real time passes before it is set.
            if moves == self._activity.moves and not self._staying.fire_next(now_ms):
                self._timers.add_staying(now_ms, self._staying.instants(now_ms))
                return

    async def _until_idle(self) -> None:
        """Wait until nothing is running.

        Raises:
            Stuck: a handler looks busy, but can only continue after the clock has moved.
        """
        watch = StallWatch()

        def is_idle() -> bool:
            if reason := watch.look(self._worker):
                raise Stuck(reason)
            return self._is_idle()

        while True:
            await self._until(is_idle, QUIET_ITERATIONS)
            if not self._staying.is_at_work():
                return
            await asyncio.sleep(POLL_S)

    def _running(self) -> list[str]:
        return [lease.claim.execution_id for lease in self._worker.worker.leases]

    def _is_idle(self) -> bool:
        worker = self._worker
        return not (
            self._activity.calls
            or self._changing.locked()
            or worker.is_dead
            or worker.is_at_work()
            or self._activity.is_looking(worker)
        )

    async def _until(self, condition: Callable[[], bool], iterations: int = 1) -> None:
        """Wait until a condition has held for ``iterations`` consecutive iterations of the event loop."""
        held, busy = 0, itertools.count()
        while True:
            self._raise_failures()
            held = held + 1 if condition() else 0
            if held >= iterations:
                return
            await asyncio.sleep(0 if held or next(busy) < BUSY_ITERATIONS else POLL_S)

    async def _do_chores(self) -> bool:
        """Renew leases, deliver answers and run due duties. Return whether that changed anything."""
        async with self._changing:
            with self._activity.calling():
                if leases := [lease for lease in self._worker.worker.leases if lease.is_open or lease.task]:
                    results = await renew(self.engine, self._app.namespace, leases)
                    for lease, result in zip(leases, results, strict=True):
                        if isinstance(result, (errors.StateRefusal, errors.NotFound)):
                            lease.refuse_renewal(result)
                has_answered = await self._responder.give(self.answers, self._running())
                return await self._timers.fire(self._clock.now_ms, self._running()) or has_answered

    async def _do_chores_in_background(self) -> None:
        """Periodically renew leases, deliver answers and run the background duties that are due.

        Without this loop, a handler that never becomes idle would delay its own cancellation and all other
        due work.
        """
        done_at = None
        while True:
            moves = self._activity.moves
            await asyncio.sleep(CHORES_S)
            state = (self._activity.moves, set(self.answers))
            if state != done_at and (moves == state[0] or self._worker.worker.is_busy):
                # It is safe to ignore an error here, because it recurs and is raised the next time the test
                # waits.
                with suppress(Exception):
                    done_at = None if await self._do_chores() else state

    # Moving the clock

    @contextmanager
    def _manual_time(self) -> Iterator[None]:
        """Disable automatic clock jumps during the block, so that the test can move the clock itself."""
        if current_worker.get() is not None:
            raise RuntimeError(
                "This method waits for all handlers to become idle, so a handler cannot call it. "
                "Call it from the test instead."
            )
        if self._app._engines.simulated is None:
            raise RuntimeError("The simulation is not running. Use it inside `async with simulate(ff)`.")
        self._manual_calls += 1
        try:
            yield
        finally:
            self._manual_calls -= 1
            self._activity.has_waiters.set()

    async def _jump(self, instant: int) -> None:
        """Move the clock forward to ``instant``.

        The worker is deregistered during the jump. Otherwise it would appear to have missed its heartbeats.
        """
        async with self._changing:
            worker = self._worker.registration
            with self._activity.calling():
                await self.engine.execute(
                    DeregisterWorkerArgs(
                        worker_instance_id=worker.worker_instance_id, namespace=worker.namespace
                    )
                )
                until_ms = max(instant, self._clock.now_ms)
                self._staying.pass_time(self._clock.now_ms, until_ms)
                self._clock.now_ms = until_ms
                await self.engine.execute(worker)

    async def _serve_waiters(self) -> None:
        """Keep advancing the clock while the test is waiting for a run."""
        activity = self._activity
        while await activity.has_waiters.wait():
            activity.has_waiters.clear()
            try:
                while activity.waiters and not self._manual_calls:
                    await self._settle()
                    if activity.waiters and not self._manual_calls:
                        await self._jump_for_waiters()
            except Exception as error:  # noqa: BLE001 - re-raised in the waiting test
                self._waited.clear()
                for waiter in activity.waiters:
                    waiter.time_out(error)

    async def _jump_for_waiters(self) -> None:
        """Move the clock to the next due time, because the test is waiting for a run or a flow.

        If moving the clock can never end the test's waits, make them raise ``Stuck`` instead.
        """
        waiters, upcoming = (
            self._activity.waiters,
            self._timers.upcoming if self._timers.can_move_work else {},
        )
        waited = {waiter.topic: self._waited[waiter.topic] for waiter in waiters}
        # Time out each stream reader's wait once before jumping. In some cases, a reader notices that the
        # stream has ended only after a timeout.
        readers = [waiter for waiter in waiters if waiter.topic.startswith(execution_topic(""))]
        if readers := [reader for reader in readers if not waited[reader.topic].has_rechecked]:
            for reader in readers:
                waited[reader.topic].has_rechecked = True
                reader.time_out()
            return
        span_ms = min(upcoming.values(), default=0) - self._clock.now_ms
        least = min(waited.values(), key=lambda wait: wait.jumps)
        is_long = least.jumps >= RECURRING_JUMPS_MAX or least.ms + span_ms > RECURRING_MS_MAX
        is_long = is_long or (least.jumps >= HOLD_BACKS_MAX and await self._stay_held_back(waited))
        broken = await self._broken_runs()
        is_hopeless = (is_long or broken) and not await self._timers.has_one_off()
        if not upcoming or least.jumps >= JUMPS_MAX or is_hopeless:
            recurring = (
                f" The clock has jumped {least.jumps} times over {least.ms // DAY_MS} days, and the only "
                f"timers left are: {', '.join(sorted(upcoming))}."
            )
            reasons = {topic: await self._why_stuck(topic) for topic in waited}
            held_back = broken or [run.execution_id async for run in self._app.runs(held_back=True)]
            causes = [await self._why_stuck(execution_topic(one)) for one in held_back[:5]]
            for waiter in waiters:
                reason = " ".join(dict.fromkeys([reasons[waiter.topic], *causes]))
                waiter.time_out(Stuck(reason + (recurring if upcoming and not broken else "")))
            self._waited.clear()
            return
        for topic, wait in waited.items():
            self._waited[topic] = _WaitProgress(wait.ms + span_ms, wait.jumps + 1)
        await self._jump(min(upcoming.values()))

    async def _stay_held_back(self, topics: Iterable[str]) -> bool:
        """Return whether all these topics are of runs that have been held back many times in a row."""
        keys = [key_for(Execution, topic.partition("/")[2]) for topic in topics]
        runs = await load_records(self.engine.store, keys)
        return all(isinstance(run, Execution) and run.held_back_count >= HOLD_BACKS_MAX for run in runs)

    async def _broken_runs(self) -> list[str]:
        """Return the ids of the runs that a strict simulation holds back, which no time will change."""
        ids = self._final_reruns.held_back if self._final_reruns else []
        runs = await load_records(self.engine.store, [key_for(Execution, one) for one in ids]) if ids else []
        return [
            run.execution_id
            for run in runs
            if isinstance(run, Execution) and run.held_back_count and not run.completed_at
        ]

    async def _why_stuck(self, topic: str) -> str:
        identity = topic.partition("/")[2]
        if topic == flow_topic(identity):
            reasons = [
                await self._why_stuck(execution_topic(member.execution_id))
                async for member in self._app.flow_run(identity).members()
                if member.public_state not in ENDED
            ]
            return " ".join([f"Flow {identity} never ends.", *reasons[:5]])
        view = await self._app.run(identity).view()
        if names := sorted({repr(name) for name, _ in await open_waits(self.engine, identity)}):
            reason = f"waits for signal {', '.join(names)}."
        else:
            explanation = await self.engine.execute(ExplainExecutionArgs(execution_id=identity))
            reason = "the run no longer exists." if explanation is None else explanation.sentence
        return f"{view.execution_kind} {identity} never ends: {reason}"


class SyncSimulation:
    """The ``Simulation`` of a ``flowfabric.sync`` app. It has the same methods, without ``await``."""

    def __init__(self, ff: sync.FlowFabric, simulation: Simulation) -> None:
        self.answers = simulation.answers
        self._portal = ff._portal
        self._deployed: list[sync.FlowFabric] = []
        self._simulation = simulation

    def __enter__(self) -> Self:
        self._portal.open()
        try:
            self._portal.call(self._simulation.__aenter__)
        except BaseException:
            self._portal.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._portal.call(self._simulation.__aexit__)
        finally:
            for portal in (self._portal, *(app._portal for app in self._deployed)):
                portal.close()

    @property
    def now(self) -> datetime:
        """The simulated time, in UTC."""
        return self._simulation.now

    @property
    def url(self) -> str:
        """The URL of the simulation's store."""
        return self._simulation.url

    @property
    def warnings(self) -> list[LoggedWarning]:
        """The warnings that the simulation has logged, each with ``code`` and ``message``."""
        return self._simulation.warnings

    def settle(self) -> None:
        """See ``Simulation.settle``."""
        self._portal.call(self._simulation.settle)

    def advance(self, span: timedelta | float) -> None:
        """See ``Simulation.advance``."""
        self._portal.call(lambda: self._simulation.advance(span))

    def waits(self, run: sync.Run[Any]) -> list[str]:
        """See ``Simulation.waits``."""
        return self._portal.call(lambda: self._simulation.waits(run._inner))

    def crash(self) -> None:
        """See ``Simulation.crash``."""
        self._portal.require_outside()
        try:
            self._portal.call(self._simulation.crash)
        finally:
            if current_worker.get() is not None:
                freeze_thread()

    def outage(self, span: timedelta | float) -> None:
        """See ``Simulation.outage``."""
        self._portal.call(lambda: self._simulation.outage(span))

    def deploy(self, app: sync.FlowFabric) -> None:
        """See ``Simulation.deploy``."""
        app._portal.open()
        self._deployed.append(app)
        self._portal.call(lambda: self._simulation.deploy(app._app))


def _layers_of(app: FlowFabric, *inserted: Layer) -> tuple[Layer, ...]:
    """Return the layers of an app's engine, with ``inserted`` between its own and those of its telemetry."""
    telemetry = (instrument.layer for instrument in (app.metrics, app.tracing) if instrument is not None)
    return (*app._layers, *inserted, *telemetry)
