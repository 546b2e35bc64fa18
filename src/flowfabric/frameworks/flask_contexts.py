"""Flask's application contexts for steps and branches.

Extensions such as Flask-SQLAlchemy keep one session per context. With the handler's context, concurrent steps
would share a session, and a retry would commit the rows of the try that failed.

These functions change nothing in the runs of an app that ``init_app`` has not connected to Flask.
"""

import asyncio
import inspect
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

lazy from flask import Flask

from flowfabric.frameworks.flask_sessions import own_app_context, warn_of_held_connection

FLASK: Final = "flask"

flask_app: Final[ContextVar[Flask | None]] = ContextVar("flowfabric_flask_app", default=None)
"""The Flask app of the current run."""


def step_in_app_context(
    function: partial[Any], describe: Callable[[], str], *, in_thread: bool
) -> partial[Any]:
    """Wrap one try of a step so that it has a new application context.

    A thread opens and closes the context itself, because it may outlive a try that was cancelled.
    """
    if (app := flask_app.get()) is None:
        return function
    warn_of_held_connection(describe)
    if function.func is asyncio.to_thread and function.args:
        inner = partial(function.args[0], *function.args[1:], **function.keywords)
        return partial(asyncio.to_thread, _call, app, inner)
    if in_thread and not inspect.iscoroutinefunction(function):
        return partial(_call_step, app, function)
    return partial(_call_and_await, app, function)


def branch_in_app_context(function: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap a sync handler's branch so that it has a new application context."""
    app = flask_app.get()
    return function if app is None else partial(_call_branch, app, function)


def _call_branch(app: Flask, function: Callable[[], Any]) -> Any:
    with own_app_context(app):
        return function()


def _call(app: Flask, function: Callable[[], Any]) -> Any:
    with app.app_context():
        return function()


def _call_step(app: Flask, function: Callable[[], Any]) -> Any:
    value = _call(app, function)
    # A lambda or a decorator may return a coroutine, which runs after the thread has closed its context.
    return _call_and_await(app, lambda: value) if inspect.isawaitable(value) else value


async def _call_and_await(app: Flask, function: Callable[[], Any]) -> Any:
    with app.app_context():
        value = function()
        return await value if inspect.isawaitable(value) else value
