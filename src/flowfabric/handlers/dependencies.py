"""Dependencies: how a handler says what it needs. ``worker.dependencies`` opens and closes them."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable
from typing import Any, Literal, TypeAlias

from flowfabric.codec.type_hints import function_scope, resolve, signature_of
from flowfabric.util.arguments import refusal

Provider: TypeAlias = Callable[..., Any]


def Depends(provider: Provider, *, scope: Literal["run", "worker"] = "run") -> Any:  # noqa: N802 - as a type
    """Have a parameter of a handler, or of a provider, filled with what this provider makes.

    Write it as the parameter's default, or as ``Annotated[Pool, Depends(database)]``.

    Args:
        provider: a function, plain or async. A generator yields the value once, and is closed afterwards.
        scope: ``run`` for a value of each run of the handler, which is closed when the handler ends or begins
            to wait; ``worker`` for one that all runs share, which is closed when the worker has drained.

    Raises:
        TypeError: the provider needs an argument that is no dependency, or would outlive one of them.
        InvalidInput: there is no such scope.
    """
    return Dependency(provider, scope)


class Dependency:
    """A provider with its scope, and with what it needs itself, by the names of its parameters."""

    def __init__(self, provider: Provider, scope: str) -> None:
        if scope not in ("run", "worker"):
            raise refusal("scope", scope, "'run' or 'worker'")
        if not callable(provider):
            raise TypeError(f"Depends takes the function itself, not a {type(provider).__name__}")
        self.provider = provider
        self.scope = scope
        self.name: str = getattr(provider, "__name__", type(provider).__name__)
        self.needs = dependencies_of(provider)
        for one in _parameters(provider):
            needed = self.needs.get(one.name)
            is_optional = one.default is not one.empty or one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
            if needed is None and not is_optional:
                raise TypeError(
                    f"nothing provides {one.name!r} for {self.name}; give it a default or Depends(...)"
                )
            if needed is not None and (scope, needed.scope) == ("worker", "run"):
                raise TypeError(
                    f"{self.name} lives as long as the worker, and needs {needed.name}, which is closed "
                    "after each run; give both the same scope"
                )

    def __repr__(self) -> str:
        return f"Depends({self.name}, scope={self.scope!r})"


def dependencies_of(function: Callable[..., Any]) -> dict[str, Dependency]:
    """The parameters of a function that are dependencies.

    Raises:
        TypeError: one of them cannot be passed by its name.
    """
    found = {}
    for parameter in _parameters(function):
        marks = [parameter.default]
        if not isinstance(parameter.default, Dependency):
            marks += _metadata(function, parameter)
        for mark in marks:
            if isinstance(mark, Dependency):
                if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                    raise TypeError(f"the dependency {parameter.name!r} must be one that is passed by name")
                found[parameter.name] = mark
    return found


def written_function(function: Callable[..., Any]) -> Callable[..., Any]:
    """The ``def`` that a call of a partial, a class or an object comes to."""
    while isinstance(function, functools.partial):
        function = function.func
    if inspect.isclass(function):
        return function.__init__
    is_written = inspect.isroutine(function) or hasattr(function, "__wrapped__")
    return function if is_written else type(function).__call__


def _parameters(function: Callable[..., Any]) -> Iterable[inspect.Parameter]:
    try:
        return signature_of(function).parameters.values()
    except ValueError:  # built in, like ``dict``
        return ()


def _metadata(function: Callable[..., Any], parameter: inspect.Parameter) -> tuple[Any, ...]:
    """What ``Annotated`` says besides the type. A library's class may name types that are not imported."""
    annotation = parameter.annotation
    if isinstance(annotation, str):
        scope = function_scope(written_function(function), may_import=parameter.default is parameter.empty)
        try:
            annotation = resolve(annotation, scope)
        except NameError:
            return ()
    return getattr(annotation, "__metadata__", ())
