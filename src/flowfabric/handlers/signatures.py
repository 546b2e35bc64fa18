"""Reading the signatures of handlers and providers."""

import functools
import inspect
from collections.abc import Callable
from typing import Any, ClassVar, Final

from flowfabric.codec.type_hints import annotations_of, names_in_function, resolve, without_metadata

POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


class TaskParameter:
    """The base class of ``Task`` and ``SyncTask``, used to recognise a function's task parameter."""

    _is_async: ClassVar[bool]


def task_class_of(hint: Any) -> type[TaskParameter] | None:
    """Return an annotation if it is ``Task`` or ``SyncTask``, or else None."""
    return hint if isinstance(hint, type) and issubclass(hint, TaskParameter) else None


def underlying_function(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function that is called by a partial, a class or a callable object."""
    while isinstance(function, functools.partial):
        function = function.func
    if inspect.isclass(function):
        return function.__init__
    is_written = inspect.isroutine(function) or hasattr(function, "__wrapped__")
    return function if is_written else type(function).__call__


def type_of(function: Callable[..., Any], name: str, default: Any = Any) -> Any:
    """Return the ``annotation_of`` a parameter or of the result, without its ``Annotated`` metadata."""
    return without_metadata(annotation_of(function, name, default))


def annotation_of(function: Callable[..., Any], name: str, default: Any = Any) -> Any:
    """Resolve the annotation of one parameter, or the return annotation.

    The function's other annotations are not evaluated, so they may contain undefined names.

    Raises:
        TypeError: the annotation uses an undefined name.
    """
    written = underlying_function(function)
    annotations = annotations_of(written) or annotations_of(inspect.unwrap(written))
    if name not in annotations:
        return default
    try:
        return resolve(annotations[name], names_in_function(written))
    except NameError as error:
        raise TypeError(
            f"the type annotations of {getattr(function, '__name__', function)!r} cannot be resolved "
            f"({error}). Define the types or import them at module level, above the handler"
        ) from error
