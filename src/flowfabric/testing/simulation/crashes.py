"""The death of a worker, inside of a process that lives on.

A process that is killed runs no ``except`` and no ``finally``; an asyncio task that is cancelled runs both.
So the tasks of a simulated worker run their coroutines through a wrapper. After the death the task ends, and
the coroutine is kept as it is, never to be resumed or closed.
"""

from __future__ import annotations

import asyncio
import ctypes
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Any, Final

from flowfabric.handlers.branches import CoroutineWrapper
from flowfabric.handlers.hooks import new_task

if TYPE_CHECKING:
    from flowfabric.contracts.workers import RegisterWorkerArgs
    from flowfabric.worker import Worker

current_worker: Final[ContextVar[SimulatedWorker | None]] = ContextVar("flowfabric_worker", default=None)
"""The worker whose death stops this code. None in the test, and in the engine, which outlives workers."""

UNWINDING_S: Final = 0.5
"""How long the clock waits for the thread of a handler that has left. One that takes longer is blocked."""


class SimulatedWorker:
    """A running worker with all the asyncio tasks that it and its handlers have begun.

    Attributes:
        registered: set once the store knows of it.
        registration: what it has said of itself then.
    """

    registration: RegisterWorkerArgs

    def __init__(self, worker: Worker, context: Context) -> None:
        self.worker = worker
        self.is_dead = False
        self.was_resumed = False
        self._lingering, self._unwound_at = 0, 0.0
        self.registered = asyncio.Event()
        self.tasks: dict[asyncio.Task[Any], Context] = {}
        context.run(current_worker.set, self)
        self.running = context.run(asyncio.create_task, worker.run(), name="flowfabric worker")
        self.running.add_done_callback(lambda _: self.registered.set())

    def is_at_work(self) -> bool:
        """Whether a handler has a slot, or one that has lent it has moved since the last look."""
        was_resumed, self.was_resumed = self.was_resumed, False
        return self.worker.is_busy or (was_resumed and bool(self.worker.leases)) or self._is_unwinding()

    def _is_unwinding(self) -> bool:
        """Whether the thread of a handler that has just left still keeps a slot."""
        lingering = self.worker.lingering_threads
        if lingering > self._lingering:
            self._unwound_at = time.monotonic() + UNWINDING_S
        self._lingering = lingering
        return lingering > 0 and time.monotonic() < self._unwound_at

    def kill(self) -> None:
        """Freeze all its code. A command that has reached the engine is still carried out."""
        self.is_dead = True
        self.worker.abandon()
        for task, context in list(self.tasks.items()):
            if context.get(current_worker) is self:
                task.cancel()


async def freeze_if_dead() -> None:
    """Never return if this code belongs to a worker that has died."""
    worker = current_worker.get()
    if worker is not None and worker.is_dead:
        await asyncio.sleep(0)
        raise asyncio.CancelledError  # only in a task that the event loop's factory did not make


@contextmanager
def freezable_tasks() -> Iterator[None]:
    """Have the running event loop make the tasks of simulated workers so that they can be frozen."""
    loop = asyncio.get_running_loop()
    before: Any = loop.get_task_factory()

    def make_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        worker = current_worker.get()
        if worker is not None:
            coroutine = _Freezable(coroutine)
            if options.get("context") is None:
                options["context"] = copy_context()
        task = before(loop, coroutine, **options) if before else new_task(coroutine, loop=loop, **options)
        if worker is not None:
            worker.tasks[task] = options["context"]
            task.add_done_callback(lambda _: worker.tasks.pop(task, None))
        return task

    loop.set_task_factory(make_task)
    try:
        yield
    finally:
        loop.set_task_factory(before)


class _Freezable(CoroutineWrapper):
    """A coroutine that is resumed only while its worker lives."""

    def _resume(self, resume: Callable[..., Any], *values: Any) -> Any:
        worker = current_worker.get()
        if worker is not None and worker.is_dead:
            # Python closes a coroutine with its last reference, at the latest when the interpreter ends.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self.wrapped))
            raise asyncio.CancelledError
        if worker is not None:
            worker.was_resumed = True
        # An event loop that ends closes the async generators that it was told of.
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(firstiter=None)
        try:
            return resume(*values)
        finally:
            sys.set_asyncgen_hooks(*hooks)
