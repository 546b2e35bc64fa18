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
from typing import Any, Generic, Never, ParamSpec, Protocol, TypeAlias, TypeVar, TypeVarTuple

from flowfabric.handlers import BoundCall, Handler
from flowfabric.task.sync import SyncTask
from flowfabric.task.task import Task

_P = ParamSpec("_P")
_R = TypeVar("_R")
_In = TypeVar("_In")
_Returned = TypeVar("_Returned")
_Results = TypeVarTuple("_Results")
_Task_contra = TypeVar("_Task_contra", contravariant=True)
_In_contra = TypeVar("_In_contra", contravariant=True)
_Function_co = TypeVar("_Function_co", covariant=True)
_R_co = TypeVar("_R_co", covariant=True)

class RegisteredHandler(Handler[_P, _R], Generic[_P, _R, _Returned]):
    """A handler from the decorator, which also knows whether a direct call returns a coroutine."""

    def __call__(self, *args: _P.args, **kwargs: _P.kwargs) -> _Returned: ...

AsyncHandler: TypeAlias = RegisteredHandler[_P, _R, Coroutine[object, Never, _R]]
"""The handler of an ``async def``. With ``Any`` in the coroutine's type, mypy would not check ``bind``."""

class _HandlerOf(Protocol[_Function_co, _R_co]):
    """A handler whose function is of a given type.

    The function is a type argument, not a ``__call__`` of this protocol. Otherwise pyright would conclude
    from one handler that does not fit that no handler does.
    """

    def _signature(self) -> _Function_co: ...
    def _result(self) -> _R_co: ...

class _OneArgument(Protocol[_In_contra]):
    def __call__(self, value: _In_contra, /) -> object: ...

class _TwoArguments(Protocol[_Task_contra, _In_contra]):
    def __call__(self, task: _Task_contra, value: _In_contra, /) -> object: ...

TakesInput: TypeAlias = _HandlerOf[_OneArgument[_In], _R]
"""A handler that can be called with one argument."""

TakesTaskAndInput: TypeAlias = (
    _HandlerOf[_TwoArguments[Task, _In], _R] | _HandlerOf[_TwoArguments[SyncTask, _In], _R]
)
"""A handler that can be called with its task and one argument."""

_WithoutInput: TypeAlias = (
    Callable[[], object]
    | Callable[[None], object]
    | Callable[[Task], object]
    | Callable[[Task, None], object]
    | Callable[[SyncTask], object]
    | Callable[[SyncTask, None], object]
)

NeedsNoInput: TypeAlias = BoundCall[_R] | _HandlerOf[_WithoutInput, _R]
"""A bound call, or a handler whose input is absent, has a default or may be None."""

Arguments: TypeAlias = Mapping[str, Any] | tuple[Any, ...] | BoundCall[Any]
"""An input that can fill several parameters.

Every handler accepts it, because no type describes only the functions that need several arguments.
"""

Input: TypeAlias = _In | BoundCall[Any] | Callable[[_In, Never], _Unobtainable]
"""The input of a handler that takes one argument.

No ordinary value is of the callable type. It makes mypy infer the input's type from the handler alone, and
only then check the value, so that ``[1, 2]`` fits ``list[float]`` and ``"low"`` fits a ``Literal``.
"""

class _Unobtainable: ...

class ThreadRunner(Protocol):
    """A function like ``asyncio.to_thread``, which pyright cannot match with the other ``step`` overloads."""

    def __call__(
        self, function: Callable[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> Awaitable[_R]: ...

class Gathered(tuple[*_Results], list[Any]):  # type: ignore[misc]
    """The list that ``gather`` returns. Only a tuple can have a type for each position."""

    def __add__(self, other: list[Any], /) -> list[Any]: ...  # type: ignore[override]
