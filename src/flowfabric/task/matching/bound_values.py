"""The digest of the plain data that a compensation will run with.

It shows whether a corrected input has changed a compensation. Unlike a step's fingerprint it must miss no
change, so it covers the arguments in full, a method's object, and the variables that a closure uses. Other
objects may be clients whose state differs in every run, so they count only with their class and the parts of
the input that they hold. A dependency, or an object that the handler's module or closure holds, counts only
with its name, because it exists outside the run and cannot come from the input. So does a record in one of
its attributes, or in the module of the record's class.
"""

from __future__ import annotations

import functools
import hashlib
import sys
from types import (
    BuiltinMethodType,
    FunctionType,
    MethodType,
    ModuleType,
)
from typing import TYPE_CHECKING, Any

from flowfabric.handlers import BoundCall
from flowfabric.task.matching.user_values import (
    ADDRESS_MODULES,
    MAPPINGS,
    SCALARS,
    SEQUENCES,
    SETS,
    attributes_of,
    closure_of,
    closure_paths,
    follow,
    record_fields,
)

if TYPE_CHECKING:
    from flowfabric.task.matching.sources import Sources


def bound_digest(call: functools.partial[Any], sources: Sources) -> bytes:
    """Return the digest of a compensation's call."""
    try:
        text = _Writer(sources).text(call)
    except RecursionError:
        text = str(id(call))  # It equals no other run's.
    return hashlib.sha256(text.encode(errors="surrogatepass")).digest()


class _Writer:
    """Turns a value into a text that is equal for equal plain data."""

    def __init__(self, sources: Sources) -> None:
        self._sources, self._shared = sources, sources.shared()
        self._names: dict[int, str] = {id(value): name for name, value in self._shared.items()}
        """The objects that are not looked into: the shared ones, and those that enclose the current one."""

    def text(self, value: Any) -> str:
        if isinstance(value, SCALARS) or type(value).__module__ in ADDRESS_MODULES:
            return f"{value:x}" if type(value) is int else f"{type(value).__name__} {str(value)!r}"
        if id(value) in self._names:
            return self._names[id(value)]
        self._names[id(value)] = "cycle"
        try:
            return self._composite(value)
        finally:
            del self._names[id(value)]

    def _composite(self, value: Any) -> str:
        if isinstance(value, SEQUENCES):
            return f"[{','.join(map(self.text, value))}]"
        if isinstance(value, SETS):
            return f"{{{','.join(sorted(map(self.text, value)))}}}"
        if isinstance(value, MAPPINGS):
            return (
                f"{{{','.join(sorted(f'{self.text(key)}:{self.text(one)}' for key, one in value.items()))}}}"
            )
        return self._composite(self._parts_of(value))

    def _parts_of(self, value: Any) -> list[Any]:
        """Return the values that stand for a callable or an object."""
        if isinstance(value, functools.partial):
            return [value.func, value.args, value.keywords]
        if isinstance(value, MethodType):
            return [value.__self__, value.__func__]
        # The object of a built-in method, as in `undone.append`, is what it changes.
        if isinstance(value, (BuiltinMethodType, type, ModuleType)):
            return [value.__name__]
        if isinstance(value, FunctionType):
            closure, paths = closure_of(value), closure_paths(value.__code__)
            used = [
                follow(closure[name], path, self._is_shared, record_fields)
                for name, *path in paths
                if name in closure
            ]
            # The handler's own module may be `__main__` in one worker only.
            module = "" if value.__module__ == self._shared.get("__name__") else value.__module__
            return [module, value.__name__, used, value.__defaults__, value.__kwdefaults__]
        return [value.arguments] if isinstance(value, BoundCall) else self._contents_of(value)

    def _contents_of(self, value: Any) -> list[Any]:
        """Return a record's fields, or another object's class and the parts of the input that it holds."""
        parts = self._sources.input_parts
        if (fields := record_fields(value)) is None:
            held = {name: one for name, one in attributes_of(value).items() if id(one) in parts}
            return [type(value).__name__, held]
        if id(value) in parts:
            return [fields]
        own_module = attributes_of(sys.modules.get(type(value).__module__))
        name = next((name for name, one in own_module.items() if one is value), None)
        return [name or self._members.get(id(value), fields)]

    @functools.cached_property
    def _members(self) -> dict[int, str]:
        """The names of the attributes of shared objects and modules, by id."""
        return {
            id(member): f"{name}.{attribute}"
            for name, value in self._shared.items()
            if not isinstance(value, (type, FunctionType)) and name not in sys.stdlib_module_names
            for attribute, member in attributes_of(value).items()
        }

    def _is_shared(self, value: Any) -> bool:
        return self._names.get(id(value), "cycle") != "cycle"
