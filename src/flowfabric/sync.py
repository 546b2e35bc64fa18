"""The synchronous API, for code that does not use ``asyncio``. It mirrors the async API with blocking calls.

```python
from flowfabric.sync import FlowFabric

with FlowFabric("sqlite:///work.db") as ff:
    run = ff.submit("greet", "ana")
    print(run.result(timeout=30))
```

The engine runs on an event loop in a thread of its own. Any number of threads may use one app.
"""

import logging
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import datetime, timedelta
from types import FrameType
from typing import TYPE_CHECKING, Any, Never, Self, Unpack, overload
from uuid import UUID

from flowfabric.app import FlowFabric as AsyncFlowFabric
from flowfabric.client.approvals import OpenApproval
from flowfabric.client.cron import Cron, Every
from flowfabric.client.declarations import Declaration
from flowfabric.client.kinds import KindList
from flowfabric.client.registry import HandlerRegistry
from flowfabric.client.submissions import SubmitOptions
from flowfabric.client.sync.app_loop import AppLoop
from flowfabric.client.sync.engine import Engine, Feed
from flowfabric.client.sync.portal import NOT_STARTED, Each, blocking, blocking_twin
from flowfabric.client.sync.runs import Budget, FlowRun, Quota, Run, Runs
from flowfabric.client.sync.schedules import Schedule
from flowfabric.contracts.events import AnyEvent, Family
from flowfabric.errors import FlowFabricError, UnusableConnection
from flowfabric.frameworks.django import create_task_backends
from flowfabric.handlers import Handler, Target
from flowfabric.util.arguments import require_one_input
from flowfabric.util.stop_signals import StopSignals
from flowfabric.worker import Worker
from flowfabric.worker.shutdown import SIGNALS
lazy from flowfabric._typing import Arguments, Input, NeedsNoInput, TakesInput, TakesTaskAndInput
lazy from flowfabric.client.transactions import PlainConnection, SyncTransaction
lazy from flowfabric.engine.operations.events import Feed as AsyncFeed
lazy from flowfabric.engine.operations.events import FeedOptions

__all__ = ["Budget", "Each", "Engine", "Feed", "FlowFabric", "FlowRun", "Quota", "Run", "Runs", "Schedule"]


log = logging.getLogger("flowfabric.worker")


class FlowFabric(HandlerRegistry):
    """An application with a synchronous API: a set of handlers, and the store that holds their executions.

    Args:
        url: the URL of a store or server, as for ``flowfabric.FlowFabric``.
        options: the other arguments of ``flowfabric.FlowFabric``, such as ``namespace`` and ``token``.
    """

    def __init__(self, url: str | None = None, **options: Any) -> None:
        self._app = self._inner = AsyncFlowFabric(url, **options)
        self._loop = AppLoop(self._app._engines, create_task_backends)  # noqa: SLF001
        self._portal = self._loop.portal
        super().__init__(self._app.handlers)
        self._carried = self._app._carried  # noqa: SLF001 - the two apps are one to their users
        self.url = self._app.url
        self.namespace = self._app.namespace
        self.dependency_overrides = self._app.dependency_overrides
        self.metrics = self._app.metrics
        self.tracing = self._app.tracing

    submit_flow = blocking_twin(FlowRun, AsyncFlowFabric.submit_flow, is_journalled=True)
    """Submit a flow atomically: either all its members and joins are stored, or none."""
    # The `type: ignore` is needed because mypy complains that the `**options` of `create_budget` could
    # contain a key named `self`.
    create_budget = blocking_twin(Budget, AsyncFlowFabric.create_budget, is_journalled=True)  # type: ignore[arg-type]
    """Create a budget, unless an identical budget already exists."""
    create_quota = blocking_twin(Quota, AsyncFlowFabric.create_quota, is_journalled=True)
    """Create a quota policy, unless an identical policy already exists."""
    pause_lane = blocking(AsyncFlowFabric.pause_lane)
    """Stop workers from claiming runs from a lane."""
    drain_lane = blocking(AsyncFlowFabric.drain_lane)
    """Reject new submissions to a lane with ``LaneClosed``, but let workers finish its runs."""
    disable_lane = blocking(AsyncFlowFabric.disable_lane)
    """Reject new submissions to a lane, and stop workers from claiming runs from it."""
    resume_lane = blocking(AsyncFlowFabric.resume_lane)
    """Reopen a lane, so that it accepts submissions and workers claim runs from it again."""
    retention = blocking(AsyncFlowFabric.retention)
    """Return the retention periods in the store, and the settings of this process and the live workers."""
    set_retention = blocking(AsyncFlowFabric.set_retention)
    """Store retention periods for all namespaces, which replace every process's own settings."""
    unset_retention = blocking(AsyncFlowFabric.unset_retention)
    """Remove the stored retention periods, so that each process removes runs by its own settings."""

    if TYPE_CHECKING:
        # The type of `blocking_twin` cannot carry overloads.
        @overload
        def create_schedule(
            self,
            name: str,
            when: Cron | Every,
            handler: NeedsNoInput[Any],
            input: None = None,
            **options: Unpack[SubmitOptions],
        ) -> Schedule: ...

        @overload
        def create_schedule[In](
            self,
            name: str,
            when: Cron | Every,
            handler: TakesTaskAndInput[In, Any],
            input: Input[In],
            **options: Unpack[SubmitOptions],
        ) -> Schedule: ...

        @overload
        def create_schedule[In](
            self,
            name: str,
            when: Cron | Every,
            handler: TakesInput[In, Any],
            input: Input[In],
            **options: Unpack[SubmitOptions],
        ) -> Schedule: ...

        @overload
        def create_schedule(
            self,
            name: str,
            when: Cron | Every,
            handler: Handler[..., Any],
            input: Arguments,
            **options: Unpack[SubmitOptions],
        ) -> Schedule: ...

        @overload
        def create_schedule(
            self,
            name: str,
            when: Cron | Every,
            handler: str,
            input: Any = None,
            **options: Unpack[SubmitOptions],
        ) -> Schedule: ...

        def create_schedule(self, *args: Any, **options: Any) -> Schedule:
            """Create a schedule that submits runs at recurring times, unless the schedule already exists.

            See ``flowfabric.FlowFabric.create_schedule``.
            """

    else:
        create_schedule = blocking_twin(Schedule, AsyncFlowFabric.create_schedule, is_journalled=True)

    @property
    def engine(self) -> Engine:
        """The engine, which can execute any command in ``flowfabric.contracts``.

        Raises:
            RuntimeError: the app is not started; use ``with``.
        """
        self._loop.start_if_first_use()
        if not self._portal.is_open:
            raise RuntimeError(NOT_STARTED)
        return Engine(self._portal, lambda: self._app.engine)

    def start(self, *, scanners: bool = True) -> None:
        """Open the store and start the background duties. Starting twice is harmless.

        Raises:
            InvalidInput: the URL is not a store URL, or ``FF_WAITPOINT_HMAC_SECRET`` is malformed.
            StoreError: the store is unusable, or needs ``migrate``.
        """
        self._loop.start(scanners=scanners)

    def migrate(self, *, force: bool = False) -> tuple[str, ...]:
        """Migrate the store to this version's format, and return the descriptions of the applied migrations.

        See ``flowfabric.FlowFabric.migrate``.
        """
        self._portal.require_outside()
        loop = self._portal.open()  # A call through the portal could start the app.
        try:
            return loop.call(lambda: self._app.migrate(force=force))
        finally:
            self._portal.close()

    def on_start[R](self, function: Callable[[], R]) -> Callable[[], R]:
        """Register a function to run whenever the app opens its store.

        See ``flowfabric.FlowFabric``.
        """
        return self._app.on_start(function)

    def stop(self) -> None:
        """Finish the commands in flight and close the store, within ten seconds.

        Calls nest: if ``start`` was called several times, the store stays open until ``stop`` has been called
        as many times.
        """
        self._loop.stop()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @overload
    def submit[R](
        self, handler: NeedsNoInput[R], input: None = None, **options: Unpack[SubmitOptions]
    ) -> Run[R]: ...

    @overload
    def submit[In, R](
        self, handler: TakesTaskAndInput[In, R], input: Input[In], **options: Unpack[SubmitOptions]
    ) -> Run[R]: ...

    @overload
    def submit[In, R](
        self, handler: TakesInput[In, R], input: Input[In], **options: Unpack[SubmitOptions]
    ) -> Run[R]: ...

    @overload
    def submit[R](
        self, handler: Handler[..., R], input: Arguments, **options: Unpack[SubmitOptions]
    ) -> Run[R]: ...

    @overload
    def submit(self, handler: str, input: Any = None, **options: Unpack[SubmitOptions]) -> Run[Any]: ...

    def submit(  # type: ignore[misc]
        self,
        handler: Target[Any] | str,
        input: Any = None,  # noqa: A002 - the natural name for users
        *extra: Never,
        **options: Unpack[SubmitOptions],
    ) -> Run[Any]:
        """Submit one run, and return its ``Run``.

        See ``flowfabric.FlowFabric.submit``.
        """
        require_one_input(extra)
        run = self._portal.call_journalled(lambda: self._app.submit(handler, input, **options))
        return Run(self._portal, run)

    @overload
    def submit_many[In, R](
        self, handler: TakesTaskAndInput[In, R], inputs: Sequence[Input[In]], **options: Unpack[SubmitOptions]
    ) -> list[Run[R]]: ...

    @overload
    def submit_many[In, R](
        self, handler: TakesInput[In, R], inputs: Sequence[Input[In]], **options: Unpack[SubmitOptions]
    ) -> list[Run[R]]: ...

    @overload
    def submit_many[R](
        self, handler: Handler[..., R], inputs: Sequence[Arguments | None], **options: Unpack[SubmitOptions]
    ) -> list[Run[R]]: ...

    @overload
    def submit_many(
        self, handler: str, inputs: Sequence[Any], **options: Unpack[SubmitOptions]
    ) -> list[Run[Any]]: ...

    def submit_many(  # type: ignore[misc]
        self, handler: Handler[..., Any] | str, inputs: Sequence[Any], **options: Unpack[SubmitOptions]
    ) -> list[Run[Any]]:
        """Submit one run per input or bound call, all for the same handler; see ``submit``.

        See ``flowfabric.FlowFabric.submit_many``.
        """
        try:
            runs = self._portal.call_journalled(lambda: self._app.submit_many(handler, inputs, **options))
        except FlowFabricError as error:
            error.runs = [Run(self._portal, run) for run in error.runs]
            raise
        return [Run(self._portal, run) for run in runs]

    def subscribe(self, *families: Family | str, **options: Unpack[FeedOptions]) -> Feed[AnyEvent]:
        """Follow this namespace's events as they happen: ``for event in ff.subscribe("completion")``."""

        # This helper is a coroutine so that it runs in the app's background event loop and uses that loop's
        # engine.
        async def create_feed() -> AsyncFeed[AnyEvent]:
            return self._app.subscribe(*families, **options)

        return Feed(self._portal, self._portal.call(create_feed))

    def flow_run(self, flow_id: str) -> FlowRun:
        """Return a handle to a flow that this or another process has submitted."""
        self._loop.start_if_first_use()
        return FlowRun(self._portal, self._app.flow_run(flow_id))

    def within(self, connection: PlainConnection) -> SyncTransaction:
        """Submit runs and send signals inside your own transaction on the store's database.

        The transaction returns async runs. Use ``ff.run(run.execution_id)`` to get a synchronous ``Run``.

        Raises:
            UnusableConnection: the connection is async, or cannot be used with the app's store.
        """
        self._loop.start_if_first_use()
        transaction: object = self._app.within(connection)
        if not isinstance(transaction, SyncTransaction):
            raise UnusableConnection("flowfabric.sync needs a synchronous connection, but got an async one.")
        return transaction

    @overload
    def run[R](
        self, execution_id: str | None = None, *, idempotency_key: str | None = None, result_type: type[R]
    ) -> Run[R]: ...

    @overload
    def run(
        self, execution_id: str | None = None, *, idempotency_key: str | None = None, result_type: Any = Any
    ) -> Run[Any]: ...

    def run(
        self, execution_id: str | None = None, *, idempotency_key: str | None = None, result_type: Any = Any
    ) -> Run[Any]:
        """Return a handle to the run with the given id or idempotency key, submitted by any process."""
        self._loop.start_if_first_use()
        return Run(
            self._portal,
            self._app.run(execution_id, idempotency_key=idempotency_key, result_type=result_type),
        )

    @overload
    def state[R](self, lock: str, state_type: type[R]) -> R | None: ...

    @overload
    def state(self, lock: str, state_type: Any = Any) -> Any: ...

    def state(self, lock: str, state_type: Any = Any) -> Any:
        """Return the state of a lock, or None if it has none.

        See ``flowfabric.FlowFabric.state``.
        """
        return self._portal.call_journalled(lambda: self._app.state(lock, state_type))

    def approvals(self, *, of: str | None = None) -> Each[OpenApproval]:
        """Iterate over the open approvals, earliest deadline first: ``for approval in ff.approvals()``.

        If ``of`` is a person's name, list only the approvals that this person can answer and has not
        answered.
        """
        self._loop.start_if_first_use()
        return Each(self._portal, self._app.approvals(of=of), is_journalled=True)

    def declarations(self, kind: str | None = None) -> list[Declaration]:
        """List the published handler declarations, ordered by handler name and then newest first.

        See ``flowfabric.FlowFabric.declarations``.
        """
        return self._portal.call_journalled(lambda: self._app.declarations(kind))

    def kinds(self, since: datetime | timedelta | float = timedelta(hours=24)) -> KindList:
        """List the handlers with their failure rates, waiting times and running times.

        See ``flowfabric.FlowFabric.kinds``.
        """
        return self._portal.call_journalled(lambda: self._app.kinds(since))

    def runs(
        self,
        *,
        kind: str | None = None,
        state: str | None = None,
        reason: str | None = None,
        tags: Mapping[str, str] | None = None,
        since: datetime | timedelta | float | None = None,
        until: datetime | timedelta | float | None = None,
        contains: str | None = None,
        schedule: str | None = None,
        version: int | None = None,
        lane: str | None = None,
        idempotency_key: str | None = None,
        held_back: bool = False,
        failing: bool = False,
        tenant: str | int | UUID | None = None,
    ) -> Runs:
        """Select the runs that match all the given filters, to iterate over them or to act on them.

        See ``flowfabric.FlowFabric.runs``.
        """
        selection = self._app.runs(
            kind=kind,
            state=state,
            reason=reason,
            tags=tags,
            since=since,
            until=until,
            contains=contains,
            schedule=schedule,
            version=version,
            lane=lane,
            idempotency_key=idempotency_key,
            held_back=held_back,
            failing=failing,
            tenant=tenant,
        )
        return Runs(self._portal, selection)

    def budget(self, name: str) -> Budget:
        """Return a handle to the named budget, to read, report, release or reset usage and change limits."""
        self._loop.start_if_first_use()
        return Budget(self._portal, self._app.budget(name))

    def quota(self, name: str) -> Quota:
        """Return a handle to the named quota policy."""
        self._loop.start_if_first_use()
        return Quota(self._portal, self._app.quota(name))

    def schedule(self, name: str) -> Schedule:
        """Return a handle to the named schedule. A schedule declared by a handler has the handler's name."""
        return Schedule(self._portal, self._app.schedule(name))

    def schedules(self) -> list[Schedule]:
        """Return all schedules of the namespace."""

        async def listed() -> list[Schedule]:
            return [Schedule(self._portal, schedule) async for schedule in self._app.schedules()]

        return self._portal.call(listed)

    def run_worker(self, *, handle_signals: bool = False, **options: Any) -> None:
        """Run a worker in this process until it is interrupted, or a limit is reached.

        Args:
            handle_signals: whether to drain and return on SIGTERM or SIGINT; allowed only in the main thread.
                A second signal stops the worker immediately, except a SIGTERM repeated within a second.
            options: see ``WorkerOptions``. ``lanes`` defaults to the handlers' lanes.
        """
        self.start()
        try:
            worker = self.worker(**options)
            with self._stopped_by_signals(worker) if handle_signals else nullcontext():
                self._portal.call(worker.run)
        finally:
            self.stop()

    def worker(self, **options: Any) -> Worker:
        """Create a worker for this app's handlers. ``with ff.worker():`` runs it in the background."""

        async def create() -> Worker:
            worker = self._app.worker(**options)
            worker._sync_block = self._running(worker)  # noqa: SLF001 - not an option for users
            return worker

        return self._portal.call(create)

    @contextmanager
    def _running(self, worker: Worker) -> Iterator[None]:
        """Run a worker in the background, with the duties that a start on first use leaves out."""
        with self, ExitStack() as stack:
            self._portal.call(worker.__aenter__)
            stack.push(lambda kind, *_: self._portal.call(lambda: worker.__aexit__(kind)))
            yield

    @contextmanager
    def _stopped_by_signals(self, worker: Worker) -> Iterator[None]:
        """Drain the worker on the first SIGTERM or SIGINT, and stop it immediately on the second."""
        signals = StopSignals()

        def on_signal(number: int, frame: FrameType | None) -> None:
            if not (position := signals.count(number)):
                return
            at_once = position > 1
            log.info("signal %d received: %s", number, "stopping at once" if at_once else "draining")
            self._portal.tell(lambda: worker.stop(at_once=at_once))

        previous_handlers = {number: signal.signal(number, on_signal) for number in SIGNALS}
        try:
            yield
        finally:
            for number, handler in previous_handlers.items():
                signal.signal(number, handler)


def async_app_of(ff: FlowFabric) -> AsyncFlowFabric:
    """Return the async app that ``ff`` wraps, so that the command line can run a worker for it.

    While the async app is started, handlers can also call the synchronous methods of ``ff``.
    """
    ff._portal.keep_open()  # noqa: SLF001 - the class belongs to this module
    return ff._app  # noqa: SLF001
