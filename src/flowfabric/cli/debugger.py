"""Python's debugger on the frames of a handler that a dry run has stopped."""

import asyncio
import builtins
import inspect
import pdb  # noqa: T100
import sys
import threading
from concurrent.futures import Future
from contextlib import AsyncExitStack, ExitStack
from contextvars import Context, copy_context
from functools import partial
from types import TracebackType
from typing import Any, cast

from flowfabric.cli.output import print_note
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.frameworks.flask_contexts import branch_in_app_context, flask_app
from flowfabric.worker.runs.dependencies import Providers
lazy from flowfabric.app import FlowFabric
lazy from flowfabric.worker.debugging.following import Stop


class StepCall(partial[Any]):
    """A step's function with its arguments. Calling it runs even an async function to its end."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        def call() -> Any:
            value = partial.__call__(self, *args, **kwargs)
            return asyncio.run(value) if inspect.iscoroutine(value) else value

        return branch_in_app_context(call)()


class HandlerCall(partial[Any]):
    """A handler with its input. Its dependencies are open during each call."""

    app: FlowFabric
    claim: ClaimedWork

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        providers, context = Providers({}, self.app._dependencies), copy_context()  # noqa: SLF001
        needs, opened = self.app.handlers[self.claim.execution_kind].dependencies, AsyncExitStack()
        opened.push_async_callback(providers.close)
        with asyncio.Runner() as runner, ExitStack() as closing:
            run = partial(runner.run, context=context)
            closing.push(lambda *error: run(opened.__aexit__(*error)))
            provided = run(opened.enter_async_context(providers.opened(needs, self.claim)))
            value = context.run(super().__call__, *args, **(provided | kwargs))
            return run(value) if inspect.iscoroutine(value) else value


async def open_debugger(stop: Stop, app: FlowFabric, claim: ClaimedWork) -> None:
    """Run pdb until the user leaves it.

    It has a thread without an event loop, so that ``asyncio.run`` and Django's ORM work at its prompt.
    """
    ended: Future[None] = Future()
    ended.set_running_or_notify_cancel()

    def interact() -> None:
        try:
            debugger = pdb.Pdb(nosigint=True)
            debugger.reset()
            debugger.botframe = sys._getframe()  # noqa: SLF001
            debugger.set_continue()  # Otherwise it stops in its own code after the command `debug`.
            debugger.interaction(
                None, stop.stack or _module_stack(app.handlers[claim.execution_kind].function)
            )
        finally:
            sys.settrace(None)
            ended.set_result(None)

    print_note("This is a post-mortem prompt: the handler cannot go on, so next, step and continue exit.")
    if (function := cast("partial[Any] | None", stop.function)) is not None:
        kind = HandlerCall if stop.kind == "not_called" else StepCall
        vars(builtins)["step_call"] = call = kind(function.func, *function.args, **function.keywords)
        if isinstance(call, HandlerCall):
            call.app, call.claim = app, claim
            print_note("The handler's dependencies are open only inside step_call().")
            if app.handlers[claim.execution_kind].takes_task:
                print_note("There is no task here, so pass a stand-in for it: step_call(None).")
        print_note(
            "step_call.args and step_call.keywords are the function's arguments.",
            "step_call() really calls it, with its effects; `debug step_call()` steps through it.",
        )
    try:
        context = _prompt_context(stop.context or app._carried.context_for(claim.tags))  # noqa: SLF001
        threading.Thread(target=context.run, args=[interact], name="flowfabric-pdb", daemon=True).start()
        await asyncio.wrap_future(ended)
    finally:
        vars(builtins).pop("step_call", None)


def _prompt_context(of_handler: Context) -> Context:
    """Return the handler's context variables, without those that would tie a call to the stopped run."""
    context = Context()
    for variable, value in of_handler.items():
        if variable is flask_app or not variable.name.startswith("flowfabric_"):
            context.run(variable.set, value)
    return context


def _module_stack(function: Any) -> TracebackType:
    """Return a frame with the names of a function's module, for a handler that has no frames."""
    names = getattr(inspect.unwrap(getattr(function, "func", function)), "__globals__", {})
    code = compile("__import__('sys')._getframe()", f"<{names.get('__name__', 'handler')}>", "eval")
    frame = eval(code, dict(names))  # noqa: S307 - the text above
    return TracebackType(None, frame, frame.f_lasti, frame.f_lineno)
