"""Running plain functions beside the event loop.

Each call has a thread of its own, which ends with it. A pool would let a handler that hangs take
a thread from those that come after it, and would keep the process alive until it returns.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Self, TypeVar

from flowfabric.branching.branches import current_branch
from flowfabric.branching.handler_run import Join
from flowfabric.branching.running_threads import counted

if TYPE_CHECKING:
    from collections.abc import Callable

R = TypeVar("R")

_Answer = tuple[Any, BaseException | None]

_handler_thread: contextvars.ContextVar[HandlerThread | None] = contextvars.ContextVar(
    "flowfabric_thread", default=None
)


async def run_in_thread(function: Callable[..., R], *args: Any, name: str) -> R:
    """Call a function in a new thread and wait for it. Cancelling leaves the thread behind.

    Raises:
        BaseException: whatever the function raises.
    """
    result: R = _result(await _start_thread(function, *args, name=name))
    return result


async def run_branch_in_thread(function: Callable[[], Any]) -> Any:
    """Have a new thread make the calls of the current branch: a member of a group, or one try of a step.

    Cancelling leaves the thread behind. The handler stays for a member, which ends at its next place.
    """
    branch = current_branch()
    assert branch is not None
    run, caller, ended = branch.run, branch.caller, Join()

    def take_over() -> Any:
        branch.caller = threading.get_ident()
        return function()

    def hand_back(_: object) -> None:
        branch.caller = caller
        run.threads.discard(branch)
        run.notify()
        ended.wake()

    answered = _start_thread(take_over, name=f"flowfabric-branch {branch.path}")
    answered.add_done_callback(hand_back)
    run.threads.add(branch)
    try:
        await ended
    finally:
        if not branch.is_member:
            run.threads.discard(branch)
    return _result(answered.result())


class HandlerThread:
    """One thread for a plain handler and its plain providers, since a connection may belong to its thread.

    Inside of its block it is taken instead of a new thread whenever it is free.
    """

    def __init__(self, name: str) -> None:
        self.is_busy = False
        self.is_closed = False
        self._name = name
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._inherited = contextvars.copy_context()
        self._context = self._inherited.copy()

    def __enter__(self) -> Self:
        threading.Thread(target=self._work, name=self._name, daemon=True).start()
        self._token = _handler_thread.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        _handler_thread.reset(self._token)
        self._jobs.put(None)
        self.is_closed = True

    async def run(self, function: Callable[[], Any]) -> Any:
        """Open or close a provider. Behind a handler that was stopped and runs on, nobody waits for that."""
        job, answered = _job(self._context, function)
        self._jobs.put(job)
        return None if self.is_busy else _result(await answered)

    def start(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[_Answer]:
        """Call a function in the caller's context, with the context variables that providers have set."""

        def call() -> Any:
            for variable, value in self._context.items():
                if value is not self._inherited.get(variable):
                    variable.set(value)
            try:
                return function(*args)
            finally:
                self.is_busy = False

        self.is_busy = True
        job, answered = _job(contextvars.copy_context(), call)
        self._jobs.put(job)
        return answered

    def _work(self) -> None:
        while job := self._jobs.get():
            job()


def _start_thread(function: Callable[..., Any], *args: Any, name: str) -> asyncio.Future[_Answer]:
    own = _handler_thread.get()
    if own is not None and not (own.is_busy or own.is_closed):
        return own.start(function, *args)
    job, answered = _job(contextvars.copy_context(), function, *args)
    threading.Thread(target=job, name=name, daemon=True).start()
    return answered


def _job(
    context: contextvars.Context, function: Callable[..., Any], *args: Any
) -> tuple[Callable[[], None], asyncio.Future[_Answer]]:
    """What a thread has to call, and where its answer arrives."""
    loop = asyncio.get_running_loop()
    answered: asyncio.Future[_Answer] = loop.create_future()

    def run() -> None:
        answer: _Answer
        try:
            answer = context.run(function, *args), None
        except BaseException as error:  # noqa: BLE001 - it is raised again where the caller waits
            answer = None, error
        if not loop.is_closed():
            loop.call_soon_threadsafe(_answer, answered, answer)

    return counted(run), answered


def _result(answer: _Answer) -> Any:
    value, error = answer
    if error is not None:
        raise error
    return value


def _answer(answered: asyncio.Future[_Answer], answer: _Answer) -> None:
    if not answered.done():
        answered.set_result(answer)
