"""Running plain functions beside the event loop.

Each call has a thread of its own, which ends with it. A pool would let a handler that hangs take
a thread from those that come after it, and would keep the process alive until it returns.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from typing import TYPE_CHECKING, Any, TypeVar

from flowfabric.task.branches import current_branch
from flowfabric.task.handler_run import Join

if TYPE_CHECKING:
    from collections.abc import Callable

R = TypeVar("R")

_Answer = tuple[Any, BaseException | None]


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
        run.changed.set()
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


def _start_thread(function: Callable[..., Any], *args: Any, name: str) -> asyncio.Future[_Answer]:
    loop = asyncio.get_running_loop()
    answered: asyncio.Future[_Answer] = loop.create_future()
    context = contextvars.copy_context()

    def run() -> None:
        answer: _Answer
        try:
            answer = context.run(function, *args), None
        except BaseException as error:  # noqa: BLE001 - it is raised again where the caller waits
            answer = None, error
        if not loop.is_closed():
            loop.call_soon_threadsafe(_answer, answered, answer)

    threading.Thread(target=run, name=name, daemon=True).start()
    return answered


def _result(answer: _Answer) -> Any:
    value, error = answer
    if error is not None:
        raise error
    return value


def _answer(answered: asyncio.Future[_Answer], answer: _Answer) -> None:
    if not answered.done():
        answered.set_result(answer)
