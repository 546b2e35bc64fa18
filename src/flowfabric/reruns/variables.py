"""Running a coroutine with the context variables that the application had at an earlier time.

The coroutine gets a context of its own, because a variable that was set since then cannot be unset. It stays
in the caller's asyncio task, to which a dependency's resources may be bound.
"""

from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, TypeAlias

from flowfabric.reruns.branches import CoroutineWrapper
from flowfabric.reruns.sync.contexts import ContextMirror

Variables: TypeAlias = dict[ContextVar[Any], Any]

OWN_PREFIX: Final = "flowfabric_"
"""The beginning of the name of each of FlowFabric's context variables."""


def application_variables() -> Variables:
    """Return the values of all context variables that are set, except FlowFabric's own."""
    return {one: value for one, value in copy_context().items() if not one.name.startswith(OWN_PREFIX)}


class WithVariables(CoroutineWrapper):
    """A coroutine that sees these variables of the application, and the caller's variables of FlowFabric."""

    def __init__(self, wrapped: Coroutine[Any, Any, Any], variables: Variables) -> None:
        super().__init__(wrapped)
        self._context, caller = Context(), copy_context()
        for variable, value in (variables | _own(dict(caller))).items():
            self._context.run(variable.set, value)
        self._inside, self._outside = ContextMirror(self._context), ContextMirror(caller)

    def close(self) -> None:
        """Close the coroutine in its context."""
        self._context.run(self.wrapped.close)

    def _resume(self, resume: Callable[..., Any], *values: Any) -> Any:
        try:
            return self._context.run(resume, *values)
        finally:
            # The task's own context tells other code which branch and call the task is waiting in.
            self._outside.apply(_own(self._context.run(self._inside.take_changes)))


def _own(variables: Variables) -> Variables:
    return {one: value for one, value in variables.items() if one.name.startswith(OWN_PREFIX)}
