"""Python's debugger on the frames of a handler that a dry run has stopped."""

from __future__ import annotations

import asyncio
import builtins
import inspect
import pdb  # noqa: T100
import sys
import threading
from concurrent.futures import Future
from functools import partial
from types import TracebackType
from typing import Any

from flowfabric.cli.output import print_note


class StepCall(partial[Any]):
    """A step's function with its arguments. Calling it runs even an async function to its end."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        value = super().__call__(*args, **kwargs)
        return asyncio.run(value) if inspect.iscoroutine(value) else value


async def open_debugger(stack: TracebackType | None, function: partial[Any] | None) -> None:
    """Run pdb until the user leaves it.

    It has a thread without an event loop, so that ``asyncio.run`` and Django's ORM work at its prompt.
    """
    ended: Future[None] = Future()
    ended.set_running_or_notify_cancel()

    def interact() -> None:
        frame = sys._getframe()  # noqa: SLF001 - for a handler that was not called, and so has no frames
        try:
            debugger = pdb.Pdb(nosigint=True)
            debugger.reset()
            debugger.botframe = frame
            debugger.set_continue()  # Otherwise it stops in its own code after the command `debug`.
            debugger.interaction(None, stack or TracebackType(None, frame, frame.f_lasti, frame.f_lineno))
        finally:
            sys.settrace(None)
            ended.set_result(None)

    if function is not None:
        vars(builtins)["step_call"] = StepCall(function.func, *function.args, **function.keywords)
        print_note(
            "step_call.args and step_call.keywords are the function's arguments.",
            "step_call() really calls it, with its effects; `debug step_call()` steps through it.",
        )
    try:
        threading.Thread(target=interact, name="flowfabric-pdb", daemon=True).start()
        await asyncio.wrap_future(ended)
    finally:
        vars(builtins).pop("step_call", None)
