"""Step definitions, and the resolution of a declared step's call into its plain function and options."""

import asyncio
import dataclasses
import functools
import inspect
from collections.abc import Callable
from types import FunctionType, MethodType
from typing import Any, Final

from flowfabric.task.journal.step_options import NO_OPTIONS, StepOptions

ATTRIBUTE: Final = "_flowfabric_step"
"""The attribute of a declared step that holds its ``StepDefinition``."""


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class StepDefinition:
    """One use of ``@step``.

    Attributes:
        declared: the function that the decorator has returned.
        function: the function that it was given.
        is_method: whether the first argument is the instance or the class.
    """

    declared: Callable[..., Any]
    function: Callable[..., Any]
    name: str
    options: StepOptions
    undo: Callable[..., Any] | None
    is_async: bool
    is_method: bool

    def current_function(self) -> Callable[..., Any]:
        """Return ``__wrapped__``. A mock in its place gets the function's kind, name and result type."""
        current: Callable[..., Any] = self.declared.__dict__["__wrapped__"]
        if current is self.function:
            return current

        def call(*args: Any, **kwargs: Any) -> Any:
            return current(*args, **kwargs)

        async def call_and_await(*args: Any, **kwargs: Any) -> Any:
            value = current(*args, **kwargs)
            return await value if inspect.isawaitable(value) else value

        return functools.wraps(self.function)(call_and_await if self.is_async else call)


class DeclaredCall:
    """A call of a declared step, in the form in which ``task.step`` gets an undeclared function.

    Attributes:
        call: the plain function with its arguments.
        undo: the compensation with the same arguments, before which the result belongs.
    """

    # Type checkers take a `partial` among a class's fields for a descriptor, so this is no named tuple.
    def __init__(
        self,
        name: str,
        call: functools.partial[Any],
        options: StepOptions,
        undo: functools.partial[Any] | None,
    ) -> None:
        self.name, self.call, self.options, self.undo = name, call, options, undo


def definition_of(function: Any) -> StepDefinition | None:
    """Return a declared step's definition. An outer decorator has none, although ``wraps`` copies it."""
    found = function.__dict__.get(ATTRIBUTE) if type(function) is FunctionType else None
    return found if type(found) is StepDefinition and found.declared is function else None


def bind(function: Any, /, *args: Any, **keywords: Any) -> functools.partial[Any]:
    """Return a function's call, which has the same arguments in every run.

    Python merges the arguments of an inner partial only until any code has looked at its ``__dict__``.
    """
    if type(function) is functools.partial and not vars(function):
        function = functools.partial(function.func, *function.args, **function.keywords)
    return functools.partial(function, *args, **keywords)


def unwrapped(call: functools.partial[Any]) -> tuple[Any, tuple[Any, ...], dict[str, Any], bool]:
    """Return the function inside partials and ``to_thread``, its arguments, and whether it had the latter."""
    function: Any = call.func
    args, keywords, has_runner = call.args, call.keywords, False
    while True:
        if type(function) is functools.partial:
            function, args, keywords = function.func, function.args + args, function.keywords | keywords
        elif function is asyncio.to_thread and args:
            function, args, has_runner = args[0], args[1:], True
        else:
            return function, args, keywords, has_runner


def declared_call(call: functools.partial[Any], given: StepOptions) -> DeclaredCall | None:
    """Return the name, plain call, options and ``undo`` of a declared step's call, or None for any other.

    The step may be inside partials, a bound method and ``asyncio.to_thread``. The ``given`` options win.
    """
    function: Any = call.func
    args, keywords, has_runner = call.args, call.keywords, False
    if type(function) is functools.partial or function is asyncio.to_thread:
        function, args, keywords, has_runner = unwrapped(call)
    owner: tuple[Any, ...] = ()
    if type(function) is MethodType:
        function, owner = function.__func__, (function.__self__,)
    # Every step passes here, so the first test needs no call.
    if type(function) is not FunctionType or ATTRIBUTE not in function.__dict__:
        return None
    if (definition := definition_of(function)) is None:
        return None

    function, undo, options = definition.current_function(), definition.undo, definition.options
    if given is not NO_OPTIONS:
        options = options.overridden_by(given)
    if options.process and function is not definition.function:
        options = dataclasses.replace(options, process=False)  # A pool process would import the original.
    if undo is not None and not options.shield:
        options = dataclasses.replace(options, shield=True)
    if definition.is_method and not owner:
        owner, args = args[:1], args[1:]
    if owner:
        function, undo = MethodType(function, *owner), undo and MethodType(undo, *owner)
    undo = None if undo is None else bind(undo, *args, **keywords)
    if has_runner and options.in_thread:
        function, args = asyncio.to_thread, (function, *args)
        options = dataclasses.replace(options, in_thread=False)
    return DeclaredCall(definition.name, functools.partial(function, *args, **keywords), options, undo)
