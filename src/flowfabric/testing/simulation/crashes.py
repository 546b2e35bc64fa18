"""Simulated worker crashes inside a process that keeps running.

A killed process runs no ``except`` or ``finally`` blocks, but a cancelled asyncio task runs both.
The tasks of a simulated worker therefore run their coroutines through a wrapper. After a crash the task ends,
while the coroutine is left frozen and is never resumed or closed.
"""

import asyncio
import ctypes
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final

from flowfabric.contracts.workers import RegisterWorkerArgs
from flowfabric.frameworks.django import close_connections, is_django_ready
from flowfabric.reruns.branches import BranchingRun, CoroutineWrapper, active_branch
from flowfabric.reruns.loop.task_factory import new_task
from flowfabric.reruns.sync.crashed_threads import own_connections
from flowfabric.worker import Worker
from flowfabric.worker.isolation import isolation_here

current_worker: Final[ContextVar[SimulatedWorker | None]] = ContextVar("flowfabric_worker", default=None)
"""The simulated worker that the running task belongs to. The task is frozen if that worker crashes.

The value is None in the test's own code, and inside the engine, which survives a worker's crash.
"""

UNWINDING_S: Final = 0.5
"""The maximum real time, in seconds, to wait for an exited handler's thread to finish.

After this time, the thread is considered blocked and the simulated clock may move again.
"""


class SimulatedWorker:
    """A running worker, with all the asyncio tasks that it and its handlers have started.

    Attributes:
        registered: an event that is set once the worker is registered in the store.
        registration: the command with which the worker registered.
    """

    registration: RegisterWorkerArgs

    def __init__(self, worker: Worker, context: Context) -> None:
        self.worker = worker
        worker._watches_timeouts = False  # noqa: SLF001 - its timers do not follow the simulated clock
        worker._load_failures.pauses_claims = False  # noqa: SLF001 - a test would wait for ever
        self.is_dead = False
        self.was_resumed = False
        self._lingering, self._unwound_at = 0, 0.0
        self.registered = asyncio.Event()
        self.tasks: dict[asyncio.Task[Any], Context] = {}
        context.run(current_worker.set, self)
        self.running = context.run(asyncio.create_task, worker.run(), name="flowfabric worker")
        self.running.add_done_callback(self._end_process)

    def _end_process(self, _: object) -> None:
        """Forget the worker's slots, so that no execution that must run alone waits for a frozen thread."""
        isolation_here().workers.discard(self.worker._slots)  # noqa: SLF001 - only a simulation outlives them
        self.registered.set()

    def is_at_work(self) -> bool:
        """Return whether any handler of this worker is active.

        A handler is active while it holds a worker slot. A handler that gave up its slot to wait for other
        executions is active if the worker's tasks have run since the previous call of this method.
        """
        was_resumed, self.was_resumed = self.was_resumed, False
        return self.worker.is_busy or (was_resumed and bool(self.worker.leases)) or self._is_unwinding()

    def runs(self) -> list[BranchingRun]:
        """Return the runs of the handlers that are neither over nor paused in memory."""
        branches = (context.get(active_branch) for context in list(self.tasks.values()))
        return list(dict.fromkeys(branch.run for branch in branches if branch and not branch.run.is_over))

    def _is_unwinding(self) -> bool:
        """Return whether the thread of a handler that has just exited still holds a slot."""
        lingering = self.worker.lingering_threads
        if lingering > self._lingering:
            self._unwound_at = time.monotonic() + UNWINDING_S
        self._lingering = lingering
        return lingering > 0 and time.monotonic() < self._unwound_at

    def kill(self) -> None:
        """Freeze all of the worker's code.

        A command that has already reached the engine is still executed.
        """
        self.is_dead = True
        self.worker.abandon()
        for task, context in list(self.tasks.items()):
            if context.get(current_worker) is self:
                task.cancel()


async def freeze_if_dead() -> None:
    """Freeze the calling task forever if it belongs to a crashed worker. Otherwise return immediately."""
    worker = current_worker.get()
    if worker is not None and worker.is_dead:
        await asyncio.sleep(0)
        # A task created by the task factory freezes during the sleep above. Any other task cannot be frozen,
        # so cancel it instead.
        raise asyncio.CancelledError


@contextmanager
def freezable_tasks() -> Iterator[None]:
    """Install a task factory on the running loop, so that a crash can freeze a simulated worker's tasks."""
    loop = asyncio.get_running_loop()
    previous: Any = loop.get_task_factory()

    def make_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        worker = current_worker.get()
        if worker is not None:
            coroutine = _Freezable(coroutine)
            if options.get("context") is None:
                options["context"] = copy_context()
        task = previous(loop, coroutine, **options) if previous else new_task(coroutine, loop=loop, **options)
        if worker is not None:
            worker.tasks[task] = options["context"]
            task.add_done_callback(lambda _: worker.tasks.pop(task, None))
        return task

    loop.set_task_factory(make_task)
    try:
        yield
    finally:
        loop.set_task_factory(previous)


@asynccontextmanager
async def closing_shared_connections() -> AsyncIterator[None]:
    """Close Django's connections in the thread of ``sync_to_async`` after the block, unless it had some.

    That thread outlives every simulated worker, and the test's own code may use it too.
    """

    async def in_shared_thread(function: Callable[[], object]) -> object:
        thread = sys.modules["asgiref.sync"].SyncToAsync.single_thread_executor
        with suppress(TimeoutError):  # The thread may hang, or be running the test.
            return await asyncio.wait_for(asyncio.wrap_future(thread.submit(function)), UNWINDING_S)
        return None

    has_thread = is_django_ready() and "asgiref.sync" in sys.modules
    had_none = has_thread and await in_shared_thread(own_connections) == []
    try:
        yield
    finally:
        if had_none:
            await in_shared_thread(close_connections)


class _Freezable(CoroutineWrapper):
    """A coroutine that is resumed only while its worker is alive."""

    def _resume(self, resume: Callable[..., Any], *values: Any) -> Any:
        worker = current_worker.get()
        if worker is not None and worker.is_dead:
            # Leak a reference to the coroutine. Otherwise Python would close it, and so run its `finally`
            # blocks, when it is garbage-collected or the interpreter exits.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self.wrapped))
            raise asyncio.CancelledError
        if worker is not None:
            worker.was_resumed = True
        # Hide async generators from the event loop, which would close them when it shuts down.
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(firstiter=None)
        try:
            return resume(*values)
        finally:
            sys.set_asyncgen_hooks(*hooks)
