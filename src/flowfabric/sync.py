"""The same app for code that does not use ``asyncio``: every name, and every call blocks.

```python
from flowfabric.sync import FlowFabric

with FlowFabric("sqlite:///work.db") as ff:
    run = ff.submit("greet", "ana")
    print(run.result(timeout=30))
```

The engine runs on an event loop in a thread of its own. Any number of threads may use one app.
"""

from __future__ import annotations

import logging
import signal
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Self, TypeVar, Unpack, overload

from flowfabric.app import FlowFabric as AsyncFlowFabric
from flowfabric.client.registry import Registering
from flowfabric.client.sync.engine import Engine, Feed
from flowfabric.client.sync.portal import NOT_STARTED, Each, Portal, blocking, blocking_twin
from flowfabric.client.sync.runs import Budget, FlowRun, Quota, Run, Runs
from flowfabric.client.sync.schedules import Schedule
from flowfabric.client.transactions import SyncTransaction
from flowfabric.errors import FlowFabricError, UnusableConnection
from flowfabric.worker.shutdown import SIGNALS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from datetime import datetime, timedelta
    from types import FrameType

    from flowfabric.client.approvals import OpenApproval
    from flowfabric.client.declarations import Declaration
    from flowfabric.client.submissions import SubmitOptions
    from flowfabric.client.transactions import PlainConnection
    from flowfabric.contracts.events import AnyEvent, Family
    from flowfabric.engine.operations.events import Feed as AsyncFeed
    from flowfabric.engine.operations.events import FeedOptions
    from flowfabric.handlers import Handler
    from flowfabric.worker import Worker

__all__ = ["Budget", "Each", "Engine", "Feed", "FlowFabric", "FlowRun", "Quota", "Run", "Runs", "Schedule"]

R = TypeVar("R")

log = logging.getLogger("flowfabric.worker")


class FlowFabric(Registering):
    """Your handlers and the store that remembers their work; every call blocks.

    Args:
        url: the store or the server, as for ``flowfabric.FlowFabric``.
        options: what ``flowfabric.FlowFabric`` takes besides, such as ``namespace`` and ``token``.
    """

    def __init__(self, url: str | None = None, **options: Any) -> None:
        self._app = self._inner = AsyncFlowFabric(url, **options)
        self._portal = Portal(self.start)
        super().__init__(self._app.handlers)
        self.url = self._app.url
        self.namespace = self._app.namespace
        self.dependency_overrides = self._app.dependency_overrides
        self.metrics = self._app.metrics
        self.tracing = self._app.tracing

    submit_flow = blocking_twin(FlowRun, AsyncFlowFabric.submit_flow, is_journalled=True)
    # To mypy, one of its ``**options`` might be named ``self``.
    create_budget = blocking_twin(Budget, AsyncFlowFabric.create_budget)  # type: ignore[arg-type]
    create_quota = blocking_twin(Quota, AsyncFlowFabric.create_quota)
    create_schedule = blocking_twin(Schedule, AsyncFlowFabric.create_schedule)
    pause_lane = blocking(AsyncFlowFabric.pause_lane)
    drain_lane = blocking(AsyncFlowFabric.drain_lane)
    disable_lane = blocking(AsyncFlowFabric.disable_lane)
    resume_lane = blocking(AsyncFlowFabric.resume_lane)

    @property
    def engine(self) -> Engine:
        """The engine, which offers every operation of the contracts.

        Raises:
            RuntimeError: this object was not started; use ``with``.
        """
        if not self._portal.is_open:
            raise RuntimeError(NOT_STARTED)
        return Engine(self._portal, lambda: self._app.engine)

    def start(self, *, scanners: bool = True) -> None:
        """Open the store and begin the background duties. Starting twice is harmless.

        Raises:
            InvalidInput: the URL names no store, or the secret is malformed.
            StoreError: the store cannot be used.
        """
        self._portal.open()
        try:
            self._portal.call(lambda: self._app.start(scanners=scanners))
        except BaseException:
            self._portal.close()
            raise

    def on_start(self, function: Callable[[], R]) -> Callable[[], R]:
        """Register a function that runs whenever the app opens its store; see ``flowfabric.FlowFabric``."""
        return self._app.on_start(function)

    def stop(self) -> None:
        """Finish what is in flight and close the store, once everyone who started it has stopped."""
        self._portal.require_outside()
        try:
            if self._portal.is_running:
                self._portal.call(self._app.stop)
        finally:
            self._portal.close()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @overload
    def submit(
        self, handler: Handler[..., R], input: Any = None, **options: Unpack[SubmitOptions]
    ) -> Run[R]: ...

    @overload
    def submit(self, handler: str, input: Any = None, **options: Unpack[SubmitOptions]) -> Run[Any]: ...

    def submit(
        self,
        handler: Handler[..., Any] | str,
        input: Any = None,  # noqa: A002 - the word users know
        **options: Unpack[SubmitOptions],
    ) -> Run[Any]:
        """Submit one execution; see ``flowfabric.FlowFabric.submit``."""
        run = self._portal.call_journalled(lambda: self._app.submit(handler, input, **options))
        return Run(self._portal, run)

    @overload
    def submit_many(
        self, handler: Handler[..., R], inputs: Sequence[Any], **options: Unpack[SubmitOptions]
    ) -> list[Run[R]]: ...

    @overload
    def submit_many(
        self, handler: str, inputs: Sequence[Any], **options: Unpack[SubmitOptions]
    ) -> list[Run[Any]]: ...

    def submit_many(
        self, handler: Handler[..., Any] | str, inputs: Sequence[Any], **options: Unpack[SubmitOptions]
    ) -> list[Run[Any]]:
        """Submit many executions of one kind in one call; see ``flowfabric.FlowFabric.submit_many``."""
        try:
            runs = self._portal.call_journalled(lambda: self._app.submit_many(handler, inputs, **options))
        except FlowFabricError as error:
            error.runs = [Run(self._portal, run) for run in error.runs]
            raise
        return [Run(self._portal, run) for run in runs]

    def subscribe(self, *families: Family | str, **options: Unpack[FeedOptions]) -> Feed[AnyEvent]:
        """Events of this namespace as they happen: ``for event in ff.subscribe("completion")``."""

        async def begun() -> AsyncFeed[AnyEvent]:  # in the loop, whose engine it reads from
            return self._app.subscribe(*families, **options)

        return Feed(self._portal, self._portal.call(begun))

    def flow_run(self, flow_id: str) -> FlowRun:
        """The run of a flow that was submitted before, here or elsewhere."""
        return FlowRun(self._portal, self._app.flow_run(flow_id))

    def within(self, connection: PlainConnection) -> SyncTransaction:
        """Submit and signal as a part of a transaction of yours on the store's database.

        The runs that it gives are the async app's; ``ff.run(run.execution_id)`` gives the one here.

        Raises:
            UnusableConnection: this store cannot be reached through such a connection.
        """
        made: object = self._app.within(connection)
        if not isinstance(made, SyncTransaction):
            raise UnusableConnection("This connection is awaited. Give a plain one.")
        return made

    def run(
        self, execution_id: str | None = None, *, idempotency_key: str | None = None, result_type: Any = Any
    ) -> Run[Any]:
        """The run of an execution that was submitted before, here or elsewhere."""
        return Run(
            self._portal,
            self._app.run(execution_id, idempotency_key=idempotency_key, result_type=result_type),
        )

    def approvals(self, *, of: str | None = None) -> Each[OpenApproval]:
        """The open approvals, or those that wait for one person, the earliest deadline first."""
        return Each(self._portal, self._app.approvals(of=of), is_journalled=True)

    def declarations(self, kind: str | None = None) -> list[Declaration]:
        """List the handlers' published declarations; see ``flowfabric.FlowFabric.declarations``."""
        return self._portal.call_journalled(lambda: self._app.declarations(kind))

    def runs(
        self,
        *,
        kind: str | None = None,
        state: str | None = None,
        reason: str | None = None,
        tags: Mapping[str, str] | None = None,
        since: datetime | timedelta | float | None = None,
        schedule: str | None = None,
        version: int | None = None,
        lane: str | None = None,
    ) -> Runs:
        """The runs that fit all conditions; see ``flowfabric.FlowFabric.runs``."""
        found = self._app.runs(
            kind=kind,
            state=state,
            reason=reason,
            tags=tags,
            since=since,
            schedule=schedule,
            version=version,
            lane=lane,
        )
        return Runs(self._portal, found)

    def budget(self, name: str) -> Budget:
        """The budget of this name: its status, reports, releases, resets and limits."""
        return Budget(self._portal, self._app.budget(name))

    def quota(self, name: str) -> Quota:
        """The quota policy of this name."""
        return Quota(self._portal, self._app.quota(name))

    def schedule(self, name: str) -> Schedule:
        """The schedule of this name. One that a handler declares is named like the handler."""
        return Schedule(self._portal, self._app.schedule(name))

    def schedules(self) -> list[Schedule]:
        """All schedules of the namespace."""

        async def listed() -> list[Schedule]:
            return [Schedule(self._portal, schedule) async for schedule in self._app.schedules()]

        return self._portal.call(listed)

    def run_worker(self, *, handle_signals: bool = False, **options: Any) -> None:
        """Run a worker in this process until it is interrupted.

        Args:
            handle_signals: drain and return on SIGTERM or SIGINT, which only the main thread may
                ask for; at the second one stop at once.
            options: see ``WorkerOptions``; ``lanes`` defaults to those of the handlers.
        """
        self.start()
        try:
            worker = self.worker(**options)
            with self._stopped_by_signals(worker) if handle_signals else nullcontext():
                self._portal.call(worker.run)
        finally:
            self.stop()

    def worker(self, **options: Any) -> Worker:
        """Make a worker for the handlers registered here. ``run_worker`` runs one."""

        async def made() -> Worker:
            return self._app.worker(**options)

        return self._portal.call(made)

    @contextmanager
    def _stopped_by_signals(self, worker: Worker) -> Iterator[None]:
        """Drain at the first signal; stop at once at the second."""
        received: list[int] = []

        def on_signal(number: int, frame: FrameType | None) -> None:
            received.append(number)
            at_once = len(received) > 1
            log.info("signal %d received: %s", number, "stopping at once" if at_once else "draining")
            self._portal.tell(lambda: worker.stop(at_once=at_once))

        before = {number: signal.signal(number, on_signal) for number in SIGNALS}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)


def async_app_of(ff: FlowFabric) -> AsyncFlowFabric:
    """The app inside, for a command that runs it. While that is started, handlers can call ``ff``."""
    ff._portal.open()  # noqa: SLF001 - of this module's own class
    return ff._app  # noqa: SLF001
