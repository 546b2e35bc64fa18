"""What a plain function holds as a handler: the same as an async one, without ``await``."""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import inspect
import threading
from collections.abc import Coroutine
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Self, TypeVar, Unpack, overload

from flowfabric.blocking.children import blocking_run
from flowfabric.branching.branches import continued, current_caller, current_scopes
from flowfabric.branching.threads import run_branch_in_thread
from flowfabric.contracts.budgets import UsageAlreadyApplied, UsageApplied, UsageSoftBreach
from flowfabric.contracts.conditions import ResumeCondition
from flowfabric.contracts.journal import JournalKind
from flowfabric.contracts.signals import ResumeSignal
from flowfabric.contracts.streams import StreamMode
from flowfabric.engine.ownership import running_loop
from flowfabric.interrupts import freeze_thread
from flowfabric.task.approvals import ApprovalWait
from flowfabric.task.groups import in_order, is_handler, map_items
from flowfabric.task.places import Claimed
from flowfabric.task.reservations import Reservation
from flowfabric.task.retries import Tries
from flowfabric.task.signals import PublishedWaitpoint, ReceivedSignal
from flowfabric.task.step_values import return_type

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from datetime import timedelta

    from flowfabric.approvals import Decision
    from flowfabric.blocking.runs import Run
    from flowfabric.handlers import Handler
    from flowfabric.submissions import SubmitOptions
    from flowfabric.task.task import Task

P = ParamSpec("P")
T = TypeVar("T")

MAP_THREADS: Final = 64


class SyncTask(Claimed):
    """A ``Task`` for handlers that are plain functions: the same methods, without ``await``.

    The handler runs in a thread of its own; each call waits for the event loop's answer.
    """

    _is_async = False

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
        call = functools.partial(function, *args, **kwargs)
        returns = return_type(call)
        entry = self._entry(name, ordinal, JournalKind.STEP)
        if entry is None:
            self._require_recordable(name, ordinal, returns)
            self.failed_steps.raise_recorded((name, ordinal), function)
            self._begin_step()
            if self._leased.lease.has_run_out():
                self._wait(self._leased.confirm())
            with self._running_step((name, ordinal)):
                tries = Tries(self._task, (name, ordinal))
                if self._options.in_callers_thread:
                    value = self._until_success(tries, call)
                else:
                    value = self._wait_without_work(tries.until_success(call))
                entry = self._wait(self._record_step(name, ordinal, value, returns, took_ms=tries.took_ms))
        return self._step_value(entry, returns)

    def _until_success(self, tries: Tries, call: Callable[[], Any]) -> Any:
        """``Tries.until_success`` in this thread, to which the function's connections may belong."""
        while True:
            if tries.next_at is not None:
                self._wait_without_work(tries.until_due())
            try:
                with tries.running():
                    value = call()
                    return self._wait(value) if inspect.iscoroutine(value) else value
            except Exception as error:
                if not (self._options.retries and self._wait(tries.retry_after(error))):
                    raise

    def with_options(self, **options: Any) -> SyncTask:
        """See ``Task.with_options``."""
        return SyncTask(self._task.with_options(**options), self._loop)

    def on_rollback(
        self, name: str, function: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """See ``Task.on_rollback``. A plain function will run in a thread."""
        self._record_caught()
        self._wait(self._task.on_rollback(name, function, *args, **kwargs))

    def gather(self, *branches: Callable[[], Any], return_exceptions: bool = False) -> list[Any]:
        """See ``Task.gather``. A branch is a function without arguments, and runs in a thread."""
        return self._join(self._task.gather(*_in_threads(branches), return_exceptions=return_exceptions))

    def race(self, *branches: Callable[[], T]) -> T:
        """See ``Task.race``. A thread cannot be cancelled: a loser ends at its next step or wait."""
        return self._join(self._task.race(*_in_threads(branches)))

    def quorum(self, k: int, branches: Iterable[Callable[[], T]]) -> list[T]:
        """See ``Task.quorum``."""
        return self._join(self._task.quorum(k, _in_threads(branches)))

    def map(
        self,
        function_or_handler: Callable[..., Any] | str,
        items: Iterable[Any],
        *,
        concurrency: int | None = None,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """See ``Task.map``. A function runs in threads, in 64 at once unless ``concurrency`` is given."""
        items = in_order(items, "items")  # a cursor may belong to this thread
        if concurrency is None and not is_handler(function_or_handler):
            concurrency = MAP_THREADS
        return self._join(
            map_items(
                self._task,
                lambda *step: run_branch_in_thread(functools.partial(self.step, *step)),
                function_or_handler,
                items,
                concurrency=concurrency,
                return_exceptions=return_exceptions,
            )
        )

    def wait_for_signal(self, name: str, **options: Any) -> ReceivedSignal:
        """See ``Task.wait_for_signal``."""
        self._record_caught()
        return self._wait_without_work(self._task.wait_for_signal(name, **options))

    def wait_for_approval(self, name: str = "approval", **options: Any) -> Decision:
        """See ``Task.wait_for_approval``."""
        self._record_caught()
        return ApprovalWait(self._task, name, **options).blocking_decision(self.step, self._wait_without_work)

    def sleep(self, duration: timedelta | float, name: str = "sleep") -> None:
        """See ``Task.sleep``."""
        self._record_caught()
        self._wait_without_work(self._task.sleep(duration, name))

    def suspend(
        self, condition: ResumeCondition, waitpoints: Any, **options: Any
    ) -> tuple[ResumeSignal, ...]:
        """See ``Task.suspend``."""
        self._record_caught()
        return self._wait_without_work(self._task.suspend(condition, waitpoints, **options))

    def create_waitpoint(self, key: str, **options: Any) -> PublishedWaitpoint:
        """See ``Task.create_waitpoint``."""
        return self._wait(self._task.create_waitpoint(key, **options))

    def waitpoint_link(self, waitpoint: PublishedWaitpoint, name: str, **options: Any) -> str:
        """See ``Task.waitpoint_link``."""
        return self._task.waitpoint_link(waitpoint, name, **options)

    def emit(
        self,
        frame_type: str,
        payload: Any = b"",
        *,
        correlation_id: str | None = None,
        mode: StreamMode | None = None,
    ) -> None:
        """See ``Task.emit``."""
        self._wait(self._task.emit(frame_type, payload, correlation_id=correlation_id, mode=mode))

    def note(self, /, **notes: Any) -> None:
        """See ``Task.note``."""
        self._wait(self._task.note(**notes))

    def progress(self, percent: int | None = None, message: str | None = None) -> None:
        """See ``Task.progress``."""
        self._wait(self._task.progress(percent, message))

    def reserve(self, budget: str | None = None, /, **amounts: int) -> SyncReservation:
        """See ``Task.reserve``."""
        return SyncReservation(self, self._task.reserve(budget, **amounts))

    def report_usage(
        self, budget: str | None = None, /, *others: str, **amounts: int
    ) -> UsageApplied | UsageSoftBreach | UsageAlreadyApplied:
        """See ``Task.report_usage``."""
        self._record_caught()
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

    def _record_caught(self) -> None:
        """Record what this thread has caught, before it goes on to a place. Only it knows its branch."""
        if caught := self.failed_steps.caught():
            self._wait(self._go_on_after(caught))

    def _begin_step(self) -> None:
        """See ``Task._go_on``. Most steps need not ask the event loop for it."""
        self._record_caught()
        may_be_over = self._leased.gone or self._leased.lease.must_stop or self._run.is_over
        if (
            may_be_over
            or self._run.has_branches
            or self._pausing
            or self._guard.has_doubt
            or current_scopes()
        ):
            self._wait_without_work(self._task._go_on())

    def _join(self, group: Coroutine[Any, Any, T]) -> T:
        self._record_caught()
        return self._wait_without_work(group)

    def _wait_without_work(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Wait for what may take long, so that other threads of the handler need not stay for this one."""
        return self._wait(coroutine, idle_thread=threading.get_ident())

    def _wait(self, coroutine: Coroutine[Any, Any, T], idle_thread: int | None = None) -> T:
        if running_loop() is self._loop:  # in an async function that a step of a plain handler calls
            coroutine.close()
            raise RuntimeError(
                "a blocking call would stop the worker here; make this function plain, or the handler async"
            )
        in_loop = continued(self._for_thread(coroutine, idle_thread))
        answer = asyncio.run_coroutine_threadsafe(in_loop, self._loop)
        try:
            return answer.result()
        except concurrent.futures.CancelledError:
            if not answer.cancelled():
                raise
            raise asyncio.CancelledError from None  # which passes through ``except Exception``
        finally:
            if self._leased.lease.is_abandoned:
                freeze_thread()

    async def _for_thread(self, coroutine: Coroutine[Any, Any, T], idle_thread: int | None) -> T:
        """Carry a thread's call out. It is cancelled with the thread's branch.

        An idle thread and its call change places here in the loop, so there is no moment at which neither
        counts as work, and the handler could leave without knowing what the thread waits for.
        """
        task, scopes = asyncio.current_task(), current_scopes()
        assert task is not None
        with ExitStack() as stack:
            for scope in scopes:
                scope.tasks.add(task)
                stack.callback(scope.tasks.discard, task)
            if idle_thread is not None:
                stack.enter_context(self._run.in_step(task))
                self._run.waiting[idle_thread] += 1
                stack.callback(self._run.waiting.subtract, idle_thread)
            return await coroutine


class SyncReservation:
    """A ``Reservation`` for handlers that are plain functions: ``with`` in place of ``async with``."""

    def __init__(self, task: SyncTask, reservation: Reservation) -> None:
        self._task = task
        self._reservation = reservation

    def settle(self, **amounts: int) -> None:
        """See ``Reservation.settle``."""
        self._reservation.settle(**amounts)

    def __enter__(self) -> Self:
        self._task._record_caught()
        self._task._wait_without_work(self._reservation._reserve())
        self._reservation._at_work.enter_context(self._task._run.in_step(current_caller()))
        return self

    def __exit__(self, raised: type[BaseException] | None, *_: object) -> None:
        with self._reservation._at_work:
            self._task._wait(self._reservation._leave(has_raised=raised is not None))


def _in_threads(branches: Iterable[Callable[[], T]]) -> list[Coroutine[Any, Any, T]]:
    functions = in_order(branches, "branches")
    for function in functions:
        if not callable(function) or inspect.iscoroutinefunction(function):
            raise TypeError(
                "a branch of a plain handler is a plain function without arguments, such as "
                f"lambda: task.step(...), not {type(function).__name__}"
            )
    return [run_branch_in_thread(function) for function in functions]
