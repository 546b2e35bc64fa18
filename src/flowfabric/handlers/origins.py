"""The source files from which a handler comes, which are the roots of a worker's source digest."""

import functools
import inspect
from collections.abc import Mapping
from types import CodeType
from typing import Any, NamedTuple


class SourceFile(NamedTuple):
    """A module's file, and the name of its top-level package or an empty string."""

    path: str
    package: str


class Origin(NamedTuple):
    """The place of a handler's definition and registration.

    Attributes:
        source: the function's file, if it is written in Python.
        code: its code.
        callers: the files that have registered it, such as a factory and the module that calls the factory.
    """

    source: SourceFile | None
    code: CodeType | None
    callers: frozenset[SourceFile]


def origin_of(function: Any) -> Origin:
    """Return the origin of a function that the calling code is registering."""
    callers, frame = set[SourceFile](), inspect.currentframe()
    while frame is not None:
        caller = _source_file(frame.f_code, frame.f_globals)
        if caller.package != "flowfabric" and not frame.f_code.co_filename.startswith("<"):
            callers.add(caller)
        frame = None if frame.f_code.co_name == "<module>" else frame.f_back
    while isinstance(function := inspect.unwrap(function), functools.partial):
        function = function.func
    function = (
        getattr(function, "__func__", function) if inspect.isroutine(function) else type(function).__call__
    )
    if not inspect.isfunction(function):
        return Origin(None, None, frozenset(callers))
    return Origin(
        _source_file(function.__code__, function.__globals__), function.__code__, frozenset(callers)
    )


def _source_file(code: CodeType, variables: Mapping[str, Any]) -> SourceFile:
    package = str(variables.get("__package__") or "").partition(".")[0]
    return SourceFile(code.co_filename, package)
