"""Declaring a handler's dependencies. ``worker.runs.dependencies`` opens and closes them."""

import inspect
from collections.abc import Callable, Hashable, Iterable
from typing import Any, Literal, TypeAlias

from flowfabric.codec.type_hints import names_in_function, resolve, signature_of
from flowfabric.handlers.signatures import task_class_of, type_of, underlying_function
from flowfabric.util.arguments import refusal

Provider: TypeAlias = Callable[..., Any]


# The function's name is capitalised because the function is used like a class.
def Depends(provider: Provider, *, scope: Literal["run", "worker"] = "run") -> Any:  # noqa: N802
    """Declare that a parameter of a handler or a provider is filled with the result of ``provider``.

    Use it as the parameter's default, or as ``Annotated[Pool, Depends(database)]``.

    Args:
        provider: a sync or async function, or a generator that yields the value once and then cleans up. A
            required ``Task`` or ``SyncTask`` parameter gets the attributes of the current run.
        scope: ``run`` creates a value each time the handler starts or is re-run, and closes it when the
            handler ends or starts to wait. ``worker`` creates one value for all runs, and closes it when the
            worker has drained.

    Raises:
        TypeError: the provider has a required parameter that is neither a dependency nor the task, or would
            outlive the task or one of its own dependencies.
        InvalidInput: the scope is neither ``run`` nor ``worker``.
    """
    return Dependency(provider, scope)


class Dependency:
    """A provider function, together with its scope and the dependencies of its own parameters.

    Attributes:
        key: what identifies the provider: itself, or its ``id`` if it is not hashable.
        task_parameter: the parameter that gets the task, if there is one.
        holds_only_connections: whether it may stay open while a sync handler is resident, because all that
            it holds is seen by ``HeldConnections``.
    """

    holds_only_connections = False

    def __init__(self, provider: Provider, scope: str) -> None:
        if scope not in ("run", "worker"):
            raise refusal("scope", scope, "'run' or 'worker'")
        if not callable(provider):
            raise TypeError(f"Depends takes the function itself, not a {type(provider).__name__}")
        self.provider = provider
        self.key: Hashable = provider
        try:
            hash(provider)
        except TypeError:
            self.key = id(provider)
        self.scope = scope
        self.name: str = getattr(provider, "__name__", type(provider).__name__)
        self.needs = dependencies_of(provider)
        self.task_parameter: inspect.Parameter | None = None
        for parameter in _parameters(provider):
            needed = self.needs.get(parameter.name)
            is_optional = parameter.default is not parameter.empty or parameter.kind in (
                parameter.VAR_POSITIONAL,
                parameter.VAR_KEYWORD,
            )
            if needed is None and not is_optional and _is_task(provider, parameter):
                if scope == "worker":
                    raise TypeError(
                        f"{self.name} lives as long as the worker, so it cannot take the task of one run. "
                        "Remove the parameter, or use the scope 'run'"
                    )
                self.task_parameter = parameter
            elif needed is None and not is_optional:
                raise TypeError(
                    f"nothing provides {parameter.name!r}, which is a required parameter of {self.name}. "
                    "Give the parameter a default value, or declare it with Depends(...)"
                )
            if needed is not None and (scope, needed.scope) == ("worker", "run"):
                raise TypeError(
                    f"{self.name} lives as long as the worker, but depends on {needed.name}, which is "
                    "closed when a handler ends or waits. Give both dependencies the same scope"
                )

    def __repr__(self) -> str:
        return f"Depends({self.name}, scope={self.scope!r})"


def dependencies_of(function: Callable[..., Any]) -> dict[str, Dependency]:
    """Return a function's dependencies, keyed by parameter name.

    Raises:
        TypeError: a dependency's parameter cannot be passed by keyword.
    """
    dependencies = {}
    for parameter in _parameters(function):
        marks = [parameter.default]
        if not isinstance(parameter.default, Dependency):
            marks += _metadata(function, parameter)
        for mark in marks:
            if isinstance(mark, Dependency):
                if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                    raise TypeError(
                        f"the dependency {parameter.name!r} must be a parameter that can be passed by keyword"
                    )
                dependencies[parameter.name] = mark
    return dependencies


def app_dependencies(dependencies: Iterable[Any]) -> tuple[Dependency, ...]:
    """Validate the ``dependencies`` of an app, and return them as a tuple.

    Raises:
        TypeError: the value is not a list of ``Depends(...)``.
    """
    listed = tuple(dependencies) if isinstance(dependencies, Iterable) else (None,)
    if not all(isinstance(dependency, Dependency) for dependency in listed):
        raise TypeError("dependencies must be a list such as [Depends(provider)]")
    return listed


def _is_task(provider: Provider, parameter: inspect.Parameter) -> bool:
    try:
        hint = type_of(provider, parameter.name, None)
    except TypeError:
        return False
    return parameter.name == "task" if hint is None else task_class_of(hint) is not None


def _parameters(function: Callable[..., Any]) -> Iterable[inspect.Parameter]:
    try:
        return signature_of(function).parameters.values()
    except ValueError:  # some built-ins, such as `dict`, have no signature
        return ()


def _metadata(function: Callable[..., Any], parameter: inspect.Parameter) -> tuple[Any, ...]:
    """Return a parameter's ``Annotated`` metadata, or ``()`` if the annotation cannot be resolved.

    A library's class may be annotated with types that are not imported at run time.
    """
    annotation = parameter.annotation
    if isinstance(annotation, str):
        visible = names_in_function(
            underlying_function(function), may_import=parameter.default is parameter.empty
        )
        try:
            annotation = resolve(annotation, visible)
        except NameError:
            return ()
    return getattr(annotation, "__metadata__", ())
