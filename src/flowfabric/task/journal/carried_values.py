"""Digests of a step's closure variables, and of the objects among its arguments or bound to its method.

A retry compares them before it takes a failed attempt's record; see ``failed_cleanups``. They may differ
although the call is the same, so a difference holds the execution back, and never makes a call run again.
"""

from __future__ import annotations

import functools
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric.task.journal.bound_values import (
    SCALARS,
    attributes_of,
    closure_of,
    closure_paths,
    follow,
    is_orm_row,
    record_fields,
)
from flowfabric.task.journal.fingerprints import digest_of, value_digest
from flowfabric.util.classes import is_a

if TYPE_CHECKING:
    from flowfabric.task.journal.bound_values import Sources

_COLLECTIONS: Final = (list, tuple, dict, set, frozenset)
_DEPTH_MAX: Final = 4


class Carried(msgspec.Struct, frozen=True, array_like=True):
    """The two digests of a step's values that its fingerprint does not cover.

    Attributes:
        data: a digest of the plain data that its functions use, other than what exists outside the run.
        objects: a digest of the names of the objects from outside the run, and of the other objects' scalar
            attributes. These may be a client's state, which differs in every run.
    """

    data: int = 0
    objects: int = 0


def carried_by(call: functools.partial[Any], sources: Sources) -> Carried:
    """Return the digests of the closure variables and objects in a step's function and arguments."""
    collector = _Collector(sources)
    for value in (call.func, *call.args, *call.keywords.values()):
        if callable(value) or not _is_data(value):
            collector.add(value, _DEPTH_MAX)
    return Carried(digest_of("data", collector.data), digest_of("objects", collector.objects))


class _Collector:
    """Walks functions and partials, and digests their plain data and their objects separately."""

    def __init__(self, sources: Sources) -> None:
        self._names = {id(value): name for name, value in sources.shared().items()}
        self._shared_cells = set(map(id, getattr(sources.function, "__closure__", None) or ()))
        self.data: list[int] = []
        self.objects: list[Any] = []

    def add(self, value: Any, depth: int) -> None:
        if is_a(value, (MethodType, BuiltinMethodType)):
            self._add_object(value.__self__)
        elif self._is_shared(value):
            self._add_object(value)
        elif is_a(value, (FunctionType, functools.partial)):
            for part in self._parts_of(value) if depth else ():
                self.add(part, depth - 1)
        elif _is_data(value):
            self.data.append(value_digest(value))
        else:
            self._add_object(value)

    def _is_shared(self, value: Any) -> bool:
        return id(value) in self._names and not is_a(value, SCALARS)

    def _parts_of(self, function: FunctionType | functools.partial[Any]) -> list[Any]:
        if isinstance(function, functools.partial):
            return [function.func, *function.args, *function.keywords.values()]
        if "<" not in function.__code__.co_qualname:
            return []  # It was defined on import, so its defaults exist outside the run.
        closure = closure_of(function)
        # The variables of a decorator or of the engine are their own state, apart from the wrapped function.
        if hasattr(function, "__wrapped__") or str(function.__module__).startswith("flowfabric."):
            return [one for one in closure.values() if is_a(one, (FunctionType, MethodType))]
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        outer = {name for name, cell in cells if id(cell) in self._shared_cells}
        used = [
            follow(closure[name], path, self._is_shared)
            for name, *path in closure_paths(function.__code__)
            if name in closure and name not in outer
        ]
        return [*used, *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]

    def _add_object(self, value: Any) -> None:
        if self._is_shared(value):
            self.objects.append(self._names[id(value)])
        elif not (is_a(value, (type, ModuleType)) or type(value).__module__.startswith("flowfabric.")):
            own = [one for one in attributes_of(value).values() if is_a(one, SCALARS)]
            self.objects.append([type(value).__name__, *map(value_digest, own)])


def _is_data(value: Any) -> bool:
    return is_a(value, SCALARS + _COLLECTIONS) or (record_fields(value) is not None and not is_orm_row(value))
