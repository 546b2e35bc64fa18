"""Types that only type checkers understand. ``_typing.py`` has a stand-in for each.

Each method that takes a handler and its input has the same overloads, in this order:

1. ``NeedsNoInput``, without an input;
2. ``TakesTaskAndInput``, with an ``Input``;
3. ``TakesInput``, with an ``Input``;
4. any handler, with ``Arguments``;
5. the name of a kind, with any input.

The second and third cannot be one union. A handler whose input has a default fits both, and mypy would then
infer neither its input nor its result.

Only a ``Handler`` fits the protocols here, but mypy cannot know that. Each implementation of these overloads
therefore ignores its ``misc`` error.

The overloads name ``Task``, although ``client`` lies below ``task``. With ``Any`` in its place, a handler's
first input would pass for its task.
"""

# ruff: noqa: PYI021 - these types exist only here, so their docstrings do too

from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, Never, Protocol

from flowfabric.handlers import BoundCall, Handler
from flowfabric.task.sync import SyncTask
from flowfabric.task.task import Task

class RegisteredHandler[**P, R, Returned](Handler[P, R]):
    """A handler from the decorator, which also knows whether a direct call returns a coroutine."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Returned: ...

type AsyncHandler[**P, R] = RegisteredHandler[P, R, Coroutine[object, Never, R]]
"""The handler of an ``async def``. With ``Any`` in the coroutine's type, mypy would not check ``bind``."""

class _HandlerOf[Function, R](Protocol):
    """A handler whose function is of a given type.

    The function is a type argument, not a ``__call__`` of this protocol. Otherwise pyright would conclude
    from one handler that does not fit that no handler does.
    """

    def _signature(self) -> Function: ...
    def _result(self) -> R: ...

class _OneArgument[In](Protocol):
    def __call__(self, value: In, /) -> object: ...

class _TwoArguments[First, In](Protocol):
    def __call__(self, task: First, value: In, /) -> object: ...

type TakesInput[In, R] = _HandlerOf[_OneArgument[In], R]
"""A handler that can be called with one argument."""

type TakesTaskAndInput[In, R] = (
    _HandlerOf[_TwoArguments[Task, In], R] | _HandlerOf[_TwoArguments[SyncTask, In], R]
)
"""A handler that can be called with its task and one argument."""

type _WithoutInput = (
    Callable[[], object]
    | Callable[[None], object]
    | Callable[[Task], object]
    | Callable[[Task, None], object]
    | Callable[[SyncTask], object]
    | Callable[[SyncTask, None], object]
)

type NeedsNoInput[R] = BoundCall[R] | _HandlerOf[_WithoutInput, R]
"""A bound call, or a handler whose input is absent, has a default or may be None."""

type Arguments = Mapping[str, Any] | tuple[Any, ...] | BoundCall[Any]
"""An input that can fill several parameters.

Every handler accepts it, because no type describes only the functions that need several arguments.
"""

type Input[In] = In | BoundCall[Any] | Callable[[In, Never], _Unobtainable]
"""The input of a handler that takes one argument.

No ordinary value is of the callable type. It makes mypy infer the input's type from the handler alone, and
only then check the value, so that ``[1, 2]`` fits ``list[float]`` and ``"low"`` fits a ``Literal``.
"""

class _Unobtainable: ...

class ThreadRunner(Protocol):
    """A function like ``asyncio.to_thread``, which pyright cannot match with the other ``step`` overloads."""

    def __call__[**P, R](
        self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]: ...

class Gathered[*Results](tuple[*Results], list[Any]):  # type: ignore[misc]
    """The list that ``gather`` returns. Only a tuple can have a type for each position."""

    def __add__(self, other: list[Any], /) -> list[Any]: ...  # type: ignore[override]
