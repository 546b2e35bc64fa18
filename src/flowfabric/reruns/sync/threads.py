"""Running sync functions in threads.

Each call gets its own thread, which ends with the call. A thread pool is not used, because a handler that
hangs would take a thread away from later handlers, and would keep the process from exiting.
"""

import asyncio
import contextvars
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, Self

from flowfabric.errors import InvalidInput
from flowfabric.frameworks.django import (
    Locale,
    activate_locale,
    active_locale,
    call_and_close,
    close_broken_connections,
    close_connections,
    database_in_atomic_block,
)
from flowfabric.reruns.awaits import Join, ThreadWatch
from flowfabric.reruns.branches import (
    UNORDERED,
    Branch,
    BranchCoroutine,
    BranchingRun,
    active_branch,
    current_branch,
)
from flowfabric.reruns.calls import current_call
from flowfabric.reruns.lifetimes.stopped_members import may_clean_up
from flowfabric.reruns.sync.contexts import Changes, ContextMirror, isolated_context
from flowfabric.reruns.sync.crashed_threads import drop_connections
from flowfabric.reruns.sync.django_pools import held_pools, wait_holding
lazy from flowfabric.util.threads import ThreadPool

_Outcome = tuple[Any, BaseException | None]
_SharedOutcome = tuple[_Outcome, Changes, Locale | None]

_handler_thread: contextvars.ContextVar[HandlerThread | None] = contextvars.ContextVar(
    "flowfabric_thread", default=None
)


async def run_in_thread[R](function: Callable[..., R], *args: Any, name: str) -> R:
    """Call a function in a new thread and return its result. Cancellation leaves the thread running.

    Raises:
        BaseException: any exception that the function raises.
    """
    finished, _ = _start_thread(function, *args, name=name)
    result: R = _result(await asyncio.shield(finished))
    return result


async def run_in_pool[R](pool: ThreadPool, function: Callable[..., R], *args: Any) -> R:
    """Like ``run_in_thread``, but reuse a thread. That is only for code which keeps no thread-local state."""
    job, finished = _job(isolated_context(), call_and_close, _in_current_locale(function), *args)
    pool.start(job)
    _count_as_running(finished)
    result: R = _result(await asyncio.shield(finished))
    return result


async def run_branch_in_thread(function: Callable[[], Any], *, is_concurrent: bool = False) -> Any:
    """Run the current branch, which is a group member or a try of a step, in a new thread.

    Cancellation leaves the thread running. The handler waits for a member's thread, which stops at its next
    ``Task`` call. If a group has stopped the branch, this call waits for a thread that may clean up.

    Args:
        function: the function to call in the thread.
        is_concurrent: whether the branch runs concurrently with other threads of the handler. Such threads
            are started one at a time.
    """
    branch = current_branch()
    assert branch is not None
    gate = branch.gate
    assert gate is not None
    if is_concurrent:
        await gate.until_quiescent()
        gate.code.add_branch(branch.path, branch.path)
    run, caller, ended = branch.run, branch.caller, Join()

    def take_over() -> Any:
        branch.caller = threading.get_ident()
        return function()

    def hand_back(_: object) -> None:
        branch.caller = caller
        run.threads.discard(branch)
        # Remove only this thread's watch, since a new thread may already have reused the thread id.
        if gate.code.threads.get(ident) is watch:
            del gate.code.threads[ident]
        if is_concurrent:
            gate.code.remove_branch(branch.path, branch.path)
        run.notify()
        ended.wake()
        gate.wake()

    finished, ident = _start_thread(take_over, name=f"flowfabric-branch {branch.path}")
    watch = gate.code.threads[ident] = ThreadWatch(ident, reports_end=True)
    finished.add_done_callback(hand_back)
    run.threads.add(branch)
    try:
        await ended
    except asyncio.CancelledError:
        if may_clean_up(branch):
            ended = Join()
            await ended
        raise
    finally:
        if not branch.is_member:
            run.threads.discard(branch)
    return _result(finished.result())


async def uninterrupted[R](coroutine: Coroutine[Any, Any, R]) -> R:
    """Run a coroutine to completion in its own task, ignoring any cancellation of the caller."""
    future = asyncio.ensure_future(coroutine)
    while not future.done():
        with suppress(asyncio.CancelledError):
            await asyncio.shield(future)
    return future.result()


async def _despite_cancellation[R](future: asyncio.Future[R]) -> R:
    """Wait for a thread, whose activity is tracked separately, ignoring any cancellation of the caller."""
    while not future.done():
        ended = Join()
        future.add_done_callback(lambda _, ended=ended: ended.wake())  # type: ignore[misc]
        with suppress(asyncio.CancelledError):
            await ended
    return future.result()


class CallingThread:
    """A sync handler's thread while it waits for the event loop to execute one of its calls.

    The loop passes step functions back to this thread, since they may use connections that are bound to it.

    Args:
        run: the handler run.
        root: the run's root branch, used as the parent branch in a thread started by the handler itself.
    """

    def __init__(self, run: BranchingRun, root: Branch) -> None:
        self._run = run
        self._ident = threading.get_ident()
        self._inbox: SimpleQueue[Callable[[], object] | asyncio.Task[Any]] = SimpleQueue()
        parent = current_branch()
        if parent is None or parent.run is not run:
            self._branch = Branch(run, "", UNORDERED, root)
        else:
            self._branch = Branch(run, parent.path, None if parent.is_calling else UNORDERED, parent)
        self._branch.exception, self._branch.calling_thread = sys.exception(), self._ident

    def call[R](self, make: Callable[[CallingThread], Awaitable[R]]) -> R:
        """Run an async call in the event loop as part of this thread's branch, and return its result."""
        pools = held_pools()
        self._run.loop.call_soon_threadsafe(self._start, make, active_locale())
        while not isinstance(item := wait_holding(pools, self._run, self._inbox), asyncio.Task):
            item()
            pools = held_pools()
        result: R = item.result()
        return result

    async def invoke(self, function: Callable[[], Any]) -> Any:
        """Call a step's function in the handler's thread.

        The function is awaited to its end even if the caller is cancelled, since a thread cannot be
        cancelled.

        Raises:
            InvalidInput: the thread is inside Django's ``atomic``. The function has not run.
        """
        branch = current_branch()
        assert branch is not None
        run, caller = self._run, branch.caller

        def call() -> Any:
            tokens = active_branch.set(branch), current_call.set(None)
            try:
                if (alias := database_in_atomic_block()) is not None:
                    raise InvalidInput(
                        f"A step cannot run inside an open transaction of the database {alias!r}, which "
                        "could roll back after the step is recorded. Move the step out of the atomic block, "
                        "and use atomic or once(...) inside the step.",
                        field="step",
                    )
                close_broken_connections()
                return function()
            finally:
                active_branch.reset(tokens[0])
                current_call.reset(tokens[1])

        job, finished = _job(None, call)
        branch.caller = self._ident
        run.waiting.subtract(self._ident)
        run.threads.add(branch)
        is_handler, outer = self._ident == run.caller, run.step_of_thread
        if is_handler:
            run.step_of_thread = branch
        self._inbox.put(job)
        try:
            return _result(await _despite_cancellation(finished))
        finally:
            if is_handler:
                run.step_of_thread = outer
            branch.caller = caller
            run.waiting[self._ident] += 1
            run.threads.discard(branch)

    def _start(self, make: Callable[[CallingThread], Awaitable[Any]], locale: Locale | None) -> None:
        branch, run, gate = self._branch, self._run, self._branch.gate
        assert gate is not None
        active_branch.set(branch)
        current_call.set(None)
        watch, scopes = gate.code.threads.pop(self._ident, None), branch.cancel_scopes[branch.outlasted :]
        run.waiting[self._ident] += 1
        run.inboxes.setdefault(self._ident, post := self._inbox.put)  # A step's own calls are nested.
        if branch.caller is UNORDERED and not branch.is_in_step:
            run.has_pool_threads = True
            if isinstance(run.caller, int) and not run.waiting[run.caller]:
                gate.code.threads.setdefault(run.caller, ThreadWatch(run.caller, reports_end=False))

        async def carry_out() -> Any:
            activate_locale(locale)
            return await make(self)

        def hand_back(task: asyncio.Task[Any]) -> None:
            run.waiting.subtract(self._ident)
            if run.inboxes.get(self._ident) is post:
                del run.inboxes[self._ident]
            for scope in scopes:
                del scope.tasks[task]
            gate.code.threads[self._ident] = (
                watch.again() if watch else ThreadWatch(self._ident, reports_end=False)
            )
            self._inbox.put(task)
            if not task.cancelled():
                task.exception()  # mark the exception as retrieved, since the thread re-raises it

        task: asyncio.Task[Any] = run.loop.create_task(
            BranchCoroutine(carry_out(), branch, is_concurrent=False)
        )
        task.add_done_callback(hand_back)
        for scope in scopes:
            scope.tasks[task] = None
        gate.wake()


class HandlerThread:
    """A thread shared by a sync handler and the sync providers of its dependencies.

    They share a thread because a provider's connection may be bound to the thread that opened it. Inside the
    ``with`` block, this thread is used instead of a new thread whenever it is free.

    They also share a context. It mirrors that of the asyncio task that has entered the block, in which the
    async providers run.
    """

    def __init__(self, name: str) -> None:
        self.is_busy = False
        self.is_closed = False
        self._name = name
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()

    def __enter__(self) -> Self:
        self.thread = threading.Thread(target=self._work, name=self._name, daemon=True)
        self.thread.start()
        self._token = _handler_thread.set(self)
        self._context = contextvars.copy_context()
        self._in_task, self._in_thread = ContextMirror(self._context), ContextMirror(self._context)
        owner = asyncio.current_task()
        assert owner is not None
        self._owner = owner
        owner.add_done_callback(self._abandon, context=contextvars.Context())
        return self

    def __exit__(self, *_: object) -> None:
        self._owner.remove_done_callback(self._abandon)
        _handler_thread.reset(self._token)
        self._jobs.put(None)
        self.is_closed = True

    async def run(self, function: Callable[[], Any]) -> Any:
        """Run a function that opens or closes a dependency in the shared thread.

        If a stopped handler still occupies the thread, the function is queued, and this method returns
        without waiting for it.
        """
        job, finished = _job(None, self._in_shared_context(function))
        self._jobs.put(job)
        return None if self.is_busy else self._take_over(await finished)

    async def run_handler(self, function: Callable[[], Any]) -> Any:
        """Run the handler in the shared thread. Cancellation leaves it running."""
        finished, _ = _start_thread(self._in_shared_context(function), name=self._name)
        return self._take_over(await asyncio.shield(finished))

    def _in_shared_context(self, function: Callable[[], Any]) -> Callable[[], _SharedOutcome]:
        """Wrap a function so that it sees the task's changes to the context, and returns its own."""
        changes, locale = self._in_task.take_changes(), active_locale()

        def call() -> _SharedOutcome:
            self._in_thread.apply(changes)
            activate_locale(locale)
            return _outcome(None, function), self._in_thread.take_changes(), active_locale()

        return partial(self._context.run, call)

    def _take_over(self, wrapped: _Outcome) -> Any:
        """Apply the changes that a function has made to the context, and return the function's result."""
        outcome, changes, locale = _result(wrapped)
        self._in_task.apply(changes)
        activate_locale(locale)
        return _result(outcome)

    def start(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[_Outcome]:
        """Start a function in the shared thread, and return a future for its outcome."""

        def call() -> Any:
            try:
                return function(*args)
            finally:
                self.is_busy = False

        self.is_busy = True
        job, finished = _job(isolated_context(), call)
        self._jobs.put(job)
        return finished

    def _abandon(self, _: object) -> None:
        """End the thread after a simulated crash, which ends the task without leaving the block."""
        self._jobs.put(drop_connections)
        self._jobs.put(None)

    def _work(self) -> None:
        while job := self._jobs.get():
            job()
        close_connections()


def _start_thread(
    function: Callable[..., Any], *args: Any, name: str
) -> tuple[asyncio.Future[_Outcome], int]:
    """Call a function in a thread, and return a future for the outcome and the thread's id."""
    shared, function = _handler_thread.get(), _in_current_locale(function)
    if shared is not None and not (shared.is_busy or shared.is_closed):
        finished, thread = shared.start(function, *args), shared.thread
    else:
        job, finished = _job(isolated_context(), call_and_close, function, *args)
        thread = threading.Thread(target=job, name=name, daemon=True)
        thread.start()
    _count_as_running(finished)
    assert thread.ident is not None
    return finished, thread.ident


def _count_as_running(finished: asyncio.Future[_Outcome]) -> None:
    """Count a thread as the current run's until its call has finished, even if nothing awaits it any more."""
    if (branch := current_branch()) is not None:
        ended = branch.run.add_thread()
        finished.add_done_callback(lambda _: ended(), context=contextvars.Context())


def _in_current_locale[R](function: Callable[..., R]) -> Callable[..., R]:
    if (locale := active_locale()) is None:
        return function

    def call(*args: Any) -> R:
        activate_locale(locale)
        return function(*args)

    return call


def _job(
    context: contextvars.Context | None, function: Callable[..., Any], *args: Any
) -> tuple[Callable[[], None], asyncio.Future[_Outcome]]:
    """Return a callable for a thread to run, and a future that receives the callable's outcome.

    If ``context`` is None, the function runs in the thread's own context.
    """
    loop = asyncio.get_running_loop()
    finished: asyncio.Future[_Outcome] = loop.create_future()

    def run() -> None:
        outcome = _outcome(context, function, *args)
        if not loop.is_closed():
            loop.call_soon_threadsafe(_resolve, finished, outcome)

    return run, finished


def _outcome(context: contextvars.Context | None, function: Callable[..., Any], *args: Any) -> _Outcome:
    try:
        return function(*args) if context is None else context.run(function, *args), None
    except BaseException as error:  # noqa: BLE001 - the waiting caller re-raises the error
        return None, error


def _result(outcome: _Outcome) -> Any:
    value, error = outcome
    if error is not None:
        raise error
    return value


def _resolve(finished: asyncio.Future[_Outcome], outcome: _Outcome) -> None:
    if not finished.done():
        finished.set_result(outcome)
