"""What a plain function holds as a handler: the same as an async one, without ``await``."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, Unpack, overload

from flowfabric.contracts.budgets import UsageAlreadyApplied, UsageApplied, UsageSoftBreach
from flowfabric.contracts.conditions import ResumeCondition
from flowfabric.contracts.journal import JournalKind
from flowfabric.contracts.signals import ResumeSignal
from flowfabric.engine.ownership import running_loop
from flowfabric.task.branches import continued, inside_step, is_inside_step
from flowfabric.task.places import Claimed
from flowfabric.task.signals import PublishedWaitpoint, ReceivedSignal
from flowfabric.task.steps import return_type

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta

    from flowfabric.handlers import Handler
    from flowfabric.submissions import SubmitOptions
    from flowfabric.sync.runs import Run
    from flowfabric.task.task import Task

P = ParamSpec("P")
T = TypeVar("T")


class SyncTask(Claimed):
    """A ``Task`` for handlers that are plain functions: the same methods, without ``await``.

    The handler runs in a thread of its own; each call waits for the event loop's answer.
    """

    def __init__(self, task: Task, loop: asyncio.AbstractEventLoop) -> None:
        vars(self).update(vars(task))
        self._task = task
        self._loop = loop

    @overload
    def step(
        self, name: str, function: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    @overload
    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...

    def step(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """See ``Task.step``. A plain function runs in the handler's thread."""
        name, ordinal = self._next_place(name)
        returns = return_type(function)
        entry = self._entry(name, ordinal, JournalKind.STEP)
        if entry is None:
            self._require_recordable(name, ordinal, returns)
            self.failed_steps.raise_recorded((name, ordinal), function)
            self._go_on()
            if self._leased.lease.has_run_out():
                self._wait(self._leased.confirm())
            with self._running_step((name, ordinal)):
                with inside_step(self._run, name, ordinal):
                    value = function(*args, **kwargs)
                    if inspect.iscoroutine(value):
                        value = self._wait(value)
                entry = self._wait(self._record_step(name, ordinal, value, returns))
        return self._step_value(entry, returns)

    def wait_for_signal(self, name: str, **options: Any) -> ReceivedSignal:
        """See ``Task.wait_for_signal``."""
        self._go_on()
        return self._wait_without_work(self._task.wait_for_signal(name, **options))

    def sleep(self, duration: timedelta | float, name: str = "sleep") -> None:
        """See ``Task.sleep``."""
        self._go_on()
        self._wait_without_work(self._task.sleep(duration, name))

    def suspend(
        self, condition: ResumeCondition, waitpoints: Any, **options: Any
    ) -> tuple[ResumeSignal, ...]:
        """See ``Task.suspend``."""
        self._go_on()
        return self._wait_without_work(self._task.suspend(condition, waitpoints, **options))

    def create_waitpoint(self, key: str, **options: Any) -> PublishedWaitpoint:
        """See ``Task.create_waitpoint``."""
        return self._wait(self._task.create_waitpoint(key, **options))

    def waitpoint_link(self, waitpoint: PublishedWaitpoint, name: str, **options: Any) -> str:
        """See ``Task.waitpoint_link``."""
        return self._task.waitpoint_link(waitpoint, name, **options)

    def emit(self, frame_type: str, payload: Any = b"", *, correlation_id: str | None = None) -> None:
        """See ``Task.emit``."""
        self._wait(self._task.emit(frame_type, payload, correlation_id=correlation_id))

    def progress(self, percent: int | None = None, message: str | None = None) -> None:
        """See ``Task.progress``."""
        self._wait(self._task.progress(percent, message))

    def report_usage(
        self, budget: str, /, *others: str, **amounts: int
    ) -> UsageApplied | UsageSoftBreach | UsageAlreadyApplied:
        """See ``Task.report_usage``."""
        self._go_on()
        return self._wait(self._task.report_usage(budget, *others, **amounts))

    @overload
    def call(self, handler: Handler[..., T], input: Any = None, **options: Unpack[SubmitOptions]) -> T: ...

    @overload
    def call(self, handler: str, input: Any = None, **options: Unpack[SubmitOptions]) -> Any: ...

    def call(
        self,
        handler: Handler[..., Any] | str,
        input: Any = None,  # noqa: A002 - the word users know
        **options: Unpack[SubmitOptions],
    ) -> Any:
        """See ``Task.call``."""
        return self._wait_without_work(self._task.call(handler, input, **options))

    @overload
    def submit(
        self,
        handler: Handler[..., T],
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
        handler: Handler[..., Any] | str,
        input: Any = None,  # noqa: A002 - the word users know
        *,
        detach: bool = False,
        **options: Unpack[SubmitOptions],
    ) -> Run[Any]:
        """See ``Task.submit``."""
        from flowfabric.sync.children import blocking_run  # noqa: PLC0415 - that package imports this one

        submitting = self._task.submit(handler, input, detach=detach, **options)
        return self._wait(blocking_run(submitting, self._wait_without_work))

    def resume_signals(self) -> tuple[ResumeSignal, ...]:
        """See ``Task.resume_signals``."""
        return self._wait(self._task.resume_signals())

    def inputs(self, expected: Any = Any) -> dict[str, Any]:
        """See ``Task.inputs``."""
        return self._wait(self._task.inputs(expected))

    def now(self) -> int:
        """See ``Task.now``."""
        return self._wait(self._task.now())

    def _go_on(self) -> None:
        """See ``Task._go_on``. Only this thread knows which branch it belongs to."""
        caught = self.failed_steps.caught()
        if caught or self._run.has_branches or self._leased.gone:
            self._wait(self._go_on_after(caught))
        if self._pausing and not is_inside_step():
            self._wait(self._task._go_on())

    def _wait_without_work(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Wait for what may take long, so that other threads of the handler need not stay for this one."""
        thread = threading.get_ident()
        self._run.waiting[thread] += 1
        try:
            return self._wait(coroutine)
        finally:
            self._run.waiting[thread] -= 1

    def _wait(self, coroutine: Coroutine[Any, Any, T]) -> T:
        if running_loop() is self._loop:  # in an async function that a step of a plain handler calls
            coroutine.close()
            raise RuntimeError(
                "a blocking call would stop the worker here; make this function plain, or the handler async"
            )
        return asyncio.run_coroutine_threadsafe(continued(coroutine), self._loop).result()
