"""One worker: claims as many executions as it has free slots, and is woken when there are more.

It never polls in a hurry: a commit that makes work claimable wakes it, and a slow poll is the
safety net. When it stops, it claims nothing more, lets running handlers finish for a while, and
gives back what is left, so that another worker continues it at once.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import time
from contextlib import suppress
from contextvars import copy_context
from typing import TYPE_CHECKING, Annotated, Final, Protocol, Self

import msgspec
from msgspec import Meta

from flowfabric import errors
from flowfabric.contracts.check import check
from flowfabric.contracts.leases import ClaimBatchArgs, LeaseTtlMs
from flowfabric.contracts.limits import CLAIM_BATCH_MAX, WORKER_TTL_MS
from flowfabric.contracts.workers import RegisterWorkerArgs
from flowfabric.engine.claims.scopes import QueueMatcher
from flowfabric.engine.event_loop import running_loop
from flowfabric.engine.ids import new_uuid4
from flowfabric.engine.notifications.topics import claimable_topic
from flowfabric.task.outages import Outage
from flowfabric.util import constants
from flowfabric.worker.heartbeat import Heartbeat, HeldLease, Stop
from flowfabric.worker.isolation import isolation_here
from flowfabric.worker.registration import Registration, release_of
from flowfabric.worker.runner import Runner, RunTracing
from flowfabric.worker.slots import Slot, Slots
from flowfabric.worker.stopped import report_when_stopped
from flowfabric.worker.watchdog import OpenEngine, Watchdog

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from typing import Any

    from flowfabric.client.declared_settings import Declaration
    from flowfabric.engine.interface import AnyEngine
    from flowfabric.engine.notifications.notifier import Subscription
    from flowfabric.handlers import Handler

log = logging.getLogger("flowfabric.worker")

SAFETY_POLL_MS: Final = 1_000
RUNS_PER_SLOT: Final = 2
"""How many runs a slot may have: one that is in its handler, and one whose outcome is on the way."""
FIRST_PAUSE_MS: Final = 100
PAUSE_MS_MAX: Final = 5_000
NO_KINDS: Final = frozenset({" "})
"""What a worker without handlers asks for. Whoever names no kinds gets everything."""
GIVE_BACK_S: Final = 1.0
"""How long handlers may take to end once they are stopped; those that take longer are left behind."""


class WorkerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """How a worker works."""

    lanes: tuple[str, ...] = (constants.DEFAULT_LANE,)
    concurrency: Annotated[int, Meta(ge=1)] = constants.DEFAULT_CONCURRENCY
    """Handlers that run at the same time."""
    capabilities: frozenset[str] = frozenset()
    worker_id: str = constants.DEFAULT_WORKER_ID
    """The logical name; workers that share it may use each other's grants."""
    lease_ttl_ms: LeaseTtlMs = constants.DEFAULT_LEASE_TTL_S * 1_000
    drain_timeout_s: Annotated[float, Meta(ge=0)] = float(constants.DEFAULT_DRAIN_TIMEOUT_S)
    """How long running handlers may take to finish after the worker was told to stop."""
    processes: Annotated[int, Meta(ge=1)] | None = None
    """Processes for work with ``process=True``; one for each core when absent."""
    release: str = ""
    """What tells this code from other deployments; a digest of the program's files when empty."""


class WorkerObserver(Protocol):
    """Is told what a worker does besides commands."""

    def at_capacity(self) -> None:
        """The worker has claimed, and no slot is free any more."""


class Worker:
    """Claims and runs executions of some lanes until it is told to stop. It is used once.

    ``async with ff.worker():`` runs it in the background. The end of the block drains it, and an
    exception in the block gives running work back at once.

    Args:
        engine: what it works with.
        handlers: what it can run, by kind.
        namespace: whose work it does.
        options: how it works.
        observer: is told what it does besides commands.
        tracing: opens a span around each run of a handler.
        open_engine: opens the same store anew, to keep leases while a handler blocks the event loop.
        dependency_overrides: providers that take the place of others.

    Raises:
        InvalidInput: an option breaks a rule.
    """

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
    ) -> None:
        self.options = _checked(options or WorkerOptions())
        self.instance_id = f"{socket.gethostname()}-{os.getpid()}-{new_uuid4()[:8]}"
        self._engine = engine
        self._namespace = namespace
        self._observer = observer
        self._handlers = handlers
        self._kinds = frozenset(handlers) or NO_KINDS
        self._claim_args = self._make_claim_args()
        self._release = self.options.release or release_of(self._kinds)
        self._outage = Outage()
        self._heartbeat = Heartbeat(engine, namespace, self.options.lease_ttl_ms, self._outage)
        self._watchdog = Watchdog(self._heartbeat, namespace, open_engine)
        self._registration = Registration(engine, self._make_registration(), handlers, declarations)
        self._runner = Runner(
            engine,
            handlers,
            namespace,
            self._outage,
            instance_id=self.instance_id,
            release=self._release,
            tracing=tracing,
            processes=self.options.processes,
            dependency_overrides=dependency_overrides,
        )
        self._running: dict[asyncio.Task[Any], tuple[HeldLease, Slot]] = {}
        self._reporting: set[asyncio.Task[None]] = set()
        """These free the places in quotas of runs that were stopped."""
        self._slots = Slots(self.options.concurrency, self._wake_up)
        """Of handlers that have not ended. Their runs go on until the outcome is on disk."""
        self._wake = asyncio.Event()
        self._stopping = asyncio.Event()
        self._at_once = False
        self._found_no_more = False
        self._has_claimed = False
        """Whether a claim was answered, with or without work."""
        self._loop: asyncio.AbstractEventLoop | None = None
        """Where it works."""

    async def __aenter__(self) -> Self:
        await self._registration.publish()  # what the block submits by name gets the handlers' options
        self._background = asyncio.create_task(self._run_in_background(), name="flowfabric worker")
        return self

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self.stop(at_once=error_type is not None)
        await self._background

    async def _run_in_background(self) -> None:
        try:
            await self.run()
        except Exception:  # the block may go on for days before it raises this
            log.exception("worker %s has stopped", self.instance_id)
            raise

    def stop(self, *, at_once: bool = False) -> None:
        """Claim nothing more, and let ``run`` return once running handlers are done. Any thread may call it.

        Args:
            at_once: give running handlers' executions back instead of waiting for them.
        """
        self._at_once = self._at_once or at_once
        if self._loop is None or self._loop is running_loop():
            self._leave()
        else:
            with suppress(RuntimeError):  # the loop has ended, and so has the worker
                self._loop.call_soon_threadsafe(self._leave)

    @property
    def leases(self) -> list[HeldLease]:
        """The leases that it holds."""
        return self._heartbeat.held()

    @property
    def is_busy(self) -> bool:
        """Whether a handler is at work, and not only waits for other executions."""
        return self._slots.taken > self._slots.lingering

    @property
    def lingering_threads(self) -> int:
        """How many slots are kept only by threads whose handlers have left."""
        return self._slots.lingering

    def abandon(self) -> None:
        """End what would end with the process, and tell nobody. For a simulation, which freezes the rest."""
        self._watchdog.stop()
        self._runner.stop()
        for lease in self.leases:
            lease.is_abandoned = True
            self._heartbeat.let_go(lease)
            isolation_here().end(lease)

    def _leave(self) -> None:
        self._stopping.set()
        self._wake.set()

    async def run(self) -> None:
        """Work until ``stop`` is called, then drain. Cancelling it gives everything back at once."""
        self._loop = asyncio.get_running_loop()
        self._runner.providers.context = copy_context()
        topics = [claimable_topic(self._namespace, lane) for lane in self.options.lanes]
        heartbeat = asyncio.create_task(self._heartbeat.run(), name="flowfabric heartbeat")
        registration = asyncio.create_task(self._registration.run(), name="flowfabric registration")
        self._watchdog.start()
        isolation_here().workers.add(self._slots)
        # Of any kind, since handlers may be added while it waits.
        serves = QueueMatcher(self._namespace, self.options.lanes, self.options.capabilities).may_serve
        try:
            await self._runner.start()
            await self._registration.publish()
            with self._engine.notifier.subscribe(*topics, worker=self.instance_id, serves=serves) as changes:
                self._wake = changes.event
                while not self._stopping.is_set():
                    await self._fill_slots()
                    await changes.wait(SAFETY_POLL_MS)
                self._registration.drain()
                await self._drain(changes)
        finally:
            try:
                await self._give_back()
                registration.cancel()
                await self._registration.leave()
            finally:
                self._watchdog.stop()
                registration.cancel()
                heartbeat.cancel()
                for task in (*self._running, *self._reporting):
                    task.cancel()
                await self._runner.close()

    def _wake_up(self) -> None:
        """Claim for a slot that is free again, unless there was no work for it: new work wakes by itself."""
        if not self._found_no_more or self._stopping.is_set():
            self._wake.set()

    async def _fill_slots(self) -> None:
        """Claim for all free slots until there are none, or there is no work."""
        self._found_no_more = False
        while (free := self._free_slots()) > 0 and not self._must_not_claim():
            asked = min(free, CLAIM_BATCH_MAX)
            with self._slots.claiming(asked):
                claimed = await self._claim(asked)
                self._start(claimed)
            if len(claimed) < asked:
                self._found_no_more = True
                return
            if self._observer is not None and self._free_slots() <= 0:
                self._observer.at_capacity()

    def _must_not_claim(self) -> bool:
        """Whether the worker stops, could not record what it did, or has work that must run alone."""
        return self._stopping.is_set() or self._outage.is_full or isolation_here().is_wanted

    def _free_slots(self) -> int:
        """How many more handlers may start.

        A handler that has ended frees its slot while its outcome is still on the way to the disk,
        so that it waits for no commit; what is on the way is bounded too.
        """
        runs_max = RUNS_PER_SLOT * self.options.concurrency + self._slots.lent
        return min(self._slots.free, runs_max - len(self._running))

    async def _claim(self, limit: int) -> list[HeldLease]:
        """Claim, for as long as it takes to get an answer. Only what nobody can mend ends the worker.

        After a pause of this process its own work may be there to be taken over, so leases come first.
        """
        pause_ms = FIRST_PAUSE_MS
        try:
            while not self._stopping.is_set():
                if self._heartbeat.is_late():
                    await self._heartbeat.renew_due()
                asked_at = time.monotonic()
                if self._handlers and self._handlers.keys() != self._kinds:
                    self._learn_handlers()
                command = msgspec.structs.replace(self._claim_args, limit=limit)
                try:
                    result = await self._engine.execute(command, namespace=self._namespace)
                except Exception as error:
                    if self._is_fatal(error):
                        raise
                    self._outage.begin(self, error)
                else:
                    self._has_claimed = True
                    return [self._heartbeat.hold(claim, asked_at) for claim in result.claims]
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause_ms / 1_000):
                        await self._stopping.wait()
                pause_ms = min(pause_ms * 2, PAUSE_MS_MAX)
            return []
        finally:
            self._outage.end(self)

    def _is_fatal(self, error: Exception) -> bool:
        """Whether an error of a claim ends the worker. A token that has worked before may work again."""
        if isinstance(error, errors.Unauthorized):
            return not self._has_claimed
        if isinstance(error, (errors.InvalidInput, errors.Unavailable)):
            return not error.from_transport
        return isinstance(error, errors.StoreReplaced)

    def _start(self, leases: list[HeldLease]) -> None:
        """Start the handlers; what is claimed while the worker stops goes back without being started."""
        loop, is_stopping = asyncio.get_running_loop(), self._stopping.is_set()
        for lease in leases:
            if is_stopping:
                lease.stop(Stop.GIVE_BACK)
            slot = self._slots.take()
            task = loop.create_task(
                self._runner.run(lease, slot), name=f"flowfabric {lease.claim.execution_id}"
            )
            self._running[task] = lease, slot
            task.add_done_callback(self._finished)

    def _finished(self, task: asyncio.Task[Any]) -> None:
        lease, slot = self._running.pop(task)
        self._heartbeat.let_go(lease)
        slot.leave()  # it may have been cancelled before it began, or frozen by a simulation
        self._wake_up()
        if lease.may_keep_place and not task.cancelled():
            reporting = asyncio.create_task(
                report_when_stopped(self._engine, self._namespace, lease, self._heartbeat.period_s),
                name="flowfabric quota place",
            )
            self._reporting.add(reporting)
            reporting.add_done_callback(self._reporting.discard)
        if not task.cancelled() and task.exception() is not None:
            log.error("the run of %s broke", lease.claim.execution_id, exc_info=task.exception())

    async def _drain(self, changes: Subscription) -> None:
        """Wait for running handlers to finish."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.options.drain_timeout_s
        if self._running:
            log.info("draining %d running handlers", len(self._running))
        while self._running and not self._at_once and loop.time() < deadline:
            await changes.wait((deadline - loop.time()) * 1_000)

    async def _give_back(self) -> None:
        """Interrupt what still runs, and return it to the queue."""
        for lease in self._heartbeat.held():
            lease.stop(Stop.GIVE_BACK)
        if self._running:
            await asyncio.wait(self._running, timeout=GIVE_BACK_S)
        for task in self._running:
            log.warning("%s did not end when it was stopped; it is left behind", task.get_name())
        if self._reporting:
            await asyncio.wait(self._reporting, timeout=GIVE_BACK_S)

    def _make_claim_args(self) -> ClaimBatchArgs:
        options = self.options
        # Work that was submitted before its kind had a declaration does not name the handler's capabilities.
        handlers = {
            kind: handler
            for kind, handler in self._handlers.items()
            if handler.policy is None or options.capabilities.issuperset(handler.policy.required_capabilities)
        }
        policies = {kind: handler.policy for kind, handler in handlers.items() if handler.policy is not None}
        command = ClaimBatchArgs(
            lanes=options.lanes,
            worker_id=options.worker_id,
            worker_instance_id=self.instance_id,
            worker_capabilities=options.capabilities,
            lease_ttl_ms=options.lease_ttl_ms,
            policies=policies,
            with_journals=True,
            reports_stops=True,
            kinds=frozenset(handlers) or NO_KINDS,
            versions={kind: handler.version for kind, handler in handlers.items() if handler.version},
        )
        check(command)
        return command

    def _learn_handlers(self) -> None:
        """Claim for handlers, too, that were registered after this worker was made."""
        self._kinds = frozenset(self._handlers)
        self._claim_args = self._make_claim_args()
        self._registration.change(self._make_registration())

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
            release=self._release,
            # Not shorter than a lease: silence takes work away no earlier than its lease would.
            ttl_ms=max(options.lease_ttl_ms, WORKER_TTL_MS),
            concurrency=options.concurrency,
            host=socket.gethostname(),
            pid=os.getpid(),
        )


def _checked(options: WorkerOptions) -> WorkerOptions:
    """The options as their types say, so that a list of lanes is as good as a tuple."""
    try:
        return msgspec.convert(msgspec.structs.asdict(options), WorkerOptions)
    except msgspec.ValidationError as error:
        raise errors.InvalidInput(field="worker options", rule=str(error)) from error
