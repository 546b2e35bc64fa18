"""``SyncTask``: the blocking version of ``Task``, for sync handlers."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Coroutine
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Self, TypeVar, Unpack, overload

from flowfabric.client.sync.children import blocking_run
from flowfabric.contracts.budgets import UsageAlreadyApplied, UsageApplied, UsageSoftBreach
from flowfabric.contracts.conditions import ResumeCondition
from flowfabric.contracts.signals import ResumeSignal
from flowfabric.contracts.streams import StreamMode
from flowfabric.engine.event_loop import running_loop
from flowfabric.reruns.interrupts import freeze_thread
from flowfabric.reruns.threads import CallingThread, run_branch_in_thread
from flowfabric.task.base import Claimed
from flowfabric.task.calls.approvals import ApprovalWait, call_approval
from flowfabric.task.calls.groups import in_order, is_handler, map_items
from flowfabric.task.calls.reservations import Reservation
from flowfabric.task.calls.steps import run_step
from flowfabric.task.journal.signals import PublishedWaitpoint, ReceivedSignal

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from datetime import timedelta

    from flowfabric.client.approvals import Decision
    from flowfabric.client.submissions import SubmitOptions
    from flowfabric.client.sync.runs import Run
    from flowfabric.contracts.suspensions import FreshWaitpoint, UsePendingWaitpoint
    from flowfabric.handlers import Target
    from flowfabric.task.options import (
        ApprovalKwargs,
        LinkKwargs,
        SignalKwargs,
        StepKwargs,
        SuspendKwargs,
        WaitpointKwargs,
    )
    from flowfabric.task.task import Task

P = ParamSpec("P")
T = TypeVar("T")

MAP_THREADS: Final = 64


class SyncTask(Claimed):
    """The first argument of a sync handler. It has the same methods as ``Task``, without ``await``.

    The handler runs in its own thread, and each call blocks until the worker's event loop has executed it.
    """

    _is_async = False

    def __init__(self, task: Task, loop: object = None) -> None:
        """Wrap ``task``. ``loop`` is ignored, and accepted only for backward compatibility."""
        vars(self).update(vars(task))
        self._task = task

    @overload
    def step(
        self, name: str, function: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    @overload
    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...

    def step(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a function once and record its result; see ``Task.step``.

        A sync function runs in the handler's thread.
        """
        task, call = self._task, functools.partial(function, *args, **kwargs)
        return self._call(
            lambda thread: run_step(task, task._journal.next_key(name), call, invoke=thread.invoke)
        )

    def with_options(self, **options: Unpack[StepKwargs]) -> SyncTask:
        """Return a copy of this task with different step options; see ``Task.with_options``."""
        return SyncTask(self._task.with_options(**options))

    def on_rollback(
        self, name: str, function: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Register a compensation; see ``Task.on_rollback``.

        A sync function will run in a thread.
        """
        self._wait(self._task.on_rollback(name, function, *args, **kwargs))

    def gather(self, *branches: Callable[[], Any], return_exceptions: bool = False) -> list[Any]:
        """Run functions concurrently and return all results; see ``Task.gather``.

        Each branch is a function without arguments, and runs in its own thread.
        """
        return self._wait(self._task.gather(*_in_threads(branches), return_exceptions=return_exceptions))

    def race(self, *branches: Callable[[], T]) -> T:
        """Run functions concurrently and return the first successful result; see ``Task.race``.

        Threads cannot be cancelled, so a losing branch keeps running until its next step or wait.
        """
        return self._wait(self._task.race(*_in_threads(branches)))

    def quorum(self, k: int, branches: Iterable[Callable[[], T]]) -> list[T]:
        """Run functions concurrently and return ``k`` successful results; see ``Task.quorum``."""
        return self._wait(self._task.quorum(k, _in_threads(branches)))

    def map(
        self,
        function_or_handler: Callable[..., Any] | str,
        items: Iterable[Any],
        *,
        concurrency: int | None = None,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Call a function or a handler for each item; see ``Task.map``.

        By default, a function is called in up to 64 threads at a time. Pass ``concurrency`` to change that
        limit.
        """
        # Consume the items in the calling thread, since they may come from a thread-bound database cursor.
        items = in_order(items, "items")
        if concurrency is None and not is_handler(function_or_handler):
            concurrency = MAP_THREADS
        return self._wait(
            map_items(
                self._task,
                function_or_handler,
                items,
                concurrency=concurrency,
                return_exceptions=return_exceptions,
                invoke=run_branch_in_thread,
            )
        )

    def wait_for_signal(self, name: str, **options: Unpack[SignalKwargs]) -> ReceivedSignal:
        """Wait for a signal with the given name; see ``Task.wait_for_signal``."""
        return self._wait(self._task.wait_for_signal(name, **options))

    def wait_for_approval(self, name: str = "approval", **options: Unpack[ApprovalKwargs]) -> Decision:
        """Wait until enough people have approved or one has refused; see ``Task.wait_for_approval``."""
        return self._call(lambda thread: ApprovalWait(self._task, name, **options).decision(thread.invoke))

    def approve_call(
        self,
        function: Callable[..., Any],
        arguments: Mapping[str, Any],
        /,
        *,
        editable: bool = False,
        **options: Unpack[ApprovalKwargs],
    ) -> dict[str, Any] | None:
        """Wait for the approval of a call, and return its arguments or None; see ``Task.approve_call``."""
        task = self._task
        return self._call(
            lambda thread: call_approval(task, function, arguments, options, editable=editable)(thread.invoke)
        )

    def sleep(self, duration: timedelta | float, name: str = "sleep") -> None:
        """Sleep without occupying a worker; see ``Task.sleep``."""
        self._wait(self._task.sleep(duration, name))

    def suspend(
        self,
        condition: ResumeCondition,
        waitpoints: tuple[FreshWaitpoint | UsePendingWaitpoint, ...],
        **options: Unpack[SuspendKwargs],
    ) -> tuple[ResumeSignal, ...]:
        """Suspend the execution until a condition is met; see ``Task.suspend``."""
        return self._wait(self._task.suspend(condition, waitpoints, **options))

    def create_waitpoint(self, key: str, **options: Unpack[WaitpointKwargs]) -> PublishedWaitpoint:
        """Publish a waitpoint before waiting on it; see ``Task.create_waitpoint``."""
        return self._wait(self._task.create_waitpoint(key, **options))

    def waitpoint_link(self, waitpoint: PublishedWaitpoint, name: str, **options: Unpack[LinkKwargs]) -> str:
        """Return a link for answering a waitpoint in a browser; see ``Task.waitpoint_link``."""
        return self._task.waitpoint_link(waitpoint, name, **options)

    def emit(
        self,
        frame_type: str,
        payload: Any = b"",
        *,
        correlation_id: str | None = None,
        mode: StreamMode | None = None,
    ) -> None:
        """Append a frame to this attempt's stream; see ``Task.emit``."""
        self._wait(self._task.emit(frame_type, payload, correlation_id=correlation_id, mode=mode))

    def note(self, /, **notes: Any) -> None:
        """Update the execution's notes; see ``Task.note``."""
        self._wait(self._task.note(**notes))

    def set_tags(self, tags: Mapping[str, str]) -> None:
        """Add or replace the execution's tags; see ``Task.set_tags``."""
        self._wait(self._task.set_tags(tags))

    @overload
    def state(self, state_type: type[T]) -> T | None: ...

    @overload
    def state(self, state_type: Any = Any) -> Any: ...

    def state(self, state_type: Any = Any) -> Any:
        """Return the state of the execution's lock, or None if it has none; see ``Task.state``."""
        return self._wait(self._task.state(state_type))

    def set_state(self, value: Any) -> None:
        """Replace the state of the execution's lock when the execution completes; see ``Task.set_state``."""
        self._wait(self._task.set_state(value))

    def progress(self, percent: int | None = None, message: str | None = None) -> None:
        """Report the execution's progress; see ``Task.progress``."""
        self._wait(self._task.progress(percent, message))

    def reserve(self, budget: str | None = None, /, **amounts: int) -> SyncReservation:
        """Reserve budget for a paid call; see ``Task.reserve``."""
        return SyncReservation(self, self._task.reserve(budget, **amounts))

    def report_usage(
        self, budget: str | None = None, /, *others: str, **amounts: int
    ) -> UsageApplied | UsageSoftBreach | UsageAlreadyApplied:
        """Charge a budget for usage that has already occurred; see ``Task.report_usage``."""
        return self._wait(self._task.report_usage(budget, *others, **amounts))

    @overload
    def call(self, handler: Target[T], input: Any = None, **options: Unpack[SubmitOptions]) -> T: ...

    @overload
    def call(self, handler: str, input: Any = None, **options: Unpack[SubmitOptions]) -> Any: ...

    def call(
        self,
        handler: Target[Any] | str,
        input: Any = None,  # noqa: A002 - `input` is the public parameter name
        **options: Unpack[SubmitOptions],
    ) -> Any:
        """Run a handler as a child execution and return its result; see ``Task.call``."""
        return self._call(lambda _: self._task.call(handler, input, **options))

    @overload
    def submit(
        self,
        handler: Target[T],
        input: Any = None,
        *,
        detach: bool = False,
        **options: Unpack[SubmitOptions],
    ) -> Run[T]: ...

    @overload
    def submit(
        self, handler: str, input: Any = None, *, detach: bool = False, **options: Unpack[SubmitOptions]
    ) -> Run[Any]: ...

    def submit(
        self,
        handler: Target[Any] | str,
        input: Any = None,  # noqa: A002 - `input` is the public parameter name
        *,
        detach: bool = False,
        **options: Unpack[SubmitOptions],
    ) -> Run[Any]:
        """Submit a child execution without waiting for it; see ``Task.submit``."""
        submit = functools.partial(self._task.submit, handler, input, detach=detach, **options)
        return self._call(lambda _: blocking_run(submit(), self._wait))

    def resume_signals(self) -> tuple[ResumeSignal, ...]:
        """Return the signals that resumed this attempt; see ``Task.resume_signals``."""
        return self._wait(self._task.resume_signals())

    def inputs(self, expected: Any = Any) -> dict[str, Any]:
        """Return the results of the executions that this one depends on in its flow; see ``Task.inputs``."""
        return self._wait(self._task.inputs(expected))

    def now(self) -> int:
        """Return the store's time in milliseconds; see ``Task.now``."""
        return self._wait(self._task.now())

    def _wait(self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            return self._call(lambda _: coroutine)
        finally:
            if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
                coroutine.close()

    def _call(self, make: Callable[[CallingThread], Awaitable[T]]) -> T:
        """Execute a call of the async task in the event loop, and block until it returns."""
        if running_loop() is self._run.loop:
            # The caller is an async step function of a sync handler, so it runs in the worker's event loop.
            raise RuntimeError(
                "a blocking call would stop the worker here, because this async function runs in the "
                "worker's event loop. Either make this function sync or make the handler async"
            )
        try:
            return CallingThread(self._run, self._journal.root).call(make)
        finally:
            if self._leased.lease.is_abandoned:
                freeze_thread()


class SyncReservation:
    """A ``Reservation`` for sync handlers, used with ``with`` instead of ``async with``."""

    def __init__(self, task: SyncTask, reservation: Reservation) -> None:
        self._task = task
        self._reservation = reservation

    def settle(self, **amounts: int) -> None:
        """Set the block's actual cost; see ``Reservation.settle``."""
        self._reservation.settle(**amounts)

    def __enter__(self) -> Self:
        self._task._wait(self._reservation._enter())
        self._reservation._open()
        return self

    def __exit__(self, raised: type[BaseException] | None, *_: object) -> None:
        with self._reservation._at_work:
            self._task._wait(self._reservation._leave(has_raised=raised is not None))


def _in_threads(branches: Iterable[Callable[[], T]]) -> list[Coroutine[Any, Any, T]]:
    functions = in_order(branches, "branches")
    for function in functions:
        if not callable(function) or inspect.iscoroutinefunction(function):
            raise TypeError(
                "in a sync handler, a branch must be a sync function without arguments, such as "
                f"lambda: task.step(...), not {type(function).__name__}"
            )
    return [run_branch_in_thread(function, is_concurrent=True) for function in functions]
