"""The refusal of declared steps in the work that a handler gives to a ``ThreadPoolExecutor``.

A pool's thread inherits no context, so such a step would be a plain call, which every re-run repeats.
The hook is installed when a process declares its first step, and affects only a handler's code outside its
steps. It stays installed, because tracers wrap the same method.
"""

import functools
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any, Final, NoReturn

from flowfabric.errors import InvalidInput
from flowfabric.reruns.branches import Branch
from flowfabric.reruns.calls import current_call
from flowfabric.task.step_definitions import StepDefinition, definition_of

pool_refusals: Final[ContextVar[list[InvalidInput] | None]] = ContextVar(
    "flowfabric_pool_refusals", default=None
)
"""In a function that a handler has submitted to a pool, the ``unread_refusals`` of that handler's run."""


@functools.cache
def install_pool_hook(
    current_branch: Callable[[], Branch | None], refuse: Callable[[StepDefinition], NoReturn]
) -> None:
    """Mark the functions that handlers submit to thread pools, and refuse a declared step itself at once."""
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @functools.wraps(submit)
    def submit_marked(pool: Any, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        branch = current_branch()
        unread = pool_refusals.get() if branch is None else _refusals_of(branch)
        # A pool of interpreters derives from the thread pool, but pickles its work.
        if unread is None or type(pool).__module__ == "concurrent.futures.interpreter":
            return submit(pool, function, *args, **options)
        if (definition := definition_of(getattr(function, "__func__", function))) is not None:
            refuse(definition)
        marked = functools.partial(_call_marked, unread, function)
        # A thread that the pool starts now may inherit this context, and also runs other work.
        future: Future[Any] = _call_marked(None, submit, pool, marked, *args, **options)
        if type(future) is Future:
            future.__class__ = _HandlersFuture
            vars(future)["unread_refusals"] = unread
        return future

    ThreadPoolExecutor.submit = submit_marked  # type: ignore[method-assign]


class _HandlersFuture(Future[Any]):
    """A future that clears the run's ``unread_refusals`` when the handler reads such a refusal from it."""

    unread_refusals: list[InvalidInput]

    def result(self, timeout: float | None = None) -> Any:
        self.exception(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        error = super().exception(timeout)
        if isinstance(error, InvalidInput) and error.details.get("field") == "step":
            self.unread_refusals.clear()
        return error


def _refusals_of(branch: Branch) -> list[InvalidInput] | None:
    """Return the list for a run's unread refusals, or None if the code of this branch may use any pool."""
    runtime = None if branch.run.runtime is None else branch.run.runtime()
    if runtime is None or branch.is_in_step or current_call.get() or runtime.claim.has_earlier_rules:
        return None
    if branch.run.unread_refusals is None:
        branch.run.unread_refusals = []
    return branch.run.unread_refusals


def _call_marked(
    unread: list[InvalidInput] | None, function: Callable[..., Any], /, *args: Any, **options: Any
) -> Any:
    token = pool_refusals.set(unread)
    try:
        return function(*args, **options)
    except InvalidInput as error:
        if unread is not None and error.details.get("field") == "step":
            unread.append(error)
        raise
    finally:
        pool_refusals.reset(token)
