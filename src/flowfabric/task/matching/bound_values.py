"""The digest of the plain data that a compensation will run with.

It shows whether a corrected input has changed a compensation. Unlike a step's fingerprint it must miss no
change, so it covers the arguments in full, a method's object, and the variables that a closure uses. Other
objects may be clients whose state differs in every run, so they count only with their class and the parts of
the input that they hold. A dependency, or an object that the handler's module or closure holds, counts only
with its name, because it exists outside the run and cannot come from the input. So does a record in one of
its attributes, or in the module of the record's class. A large table is read again only if a member is
replaced.
"""

import functools
import hashlib
import os
import sys
from types import (
    BuiltinMethodType,
    FunctionType,
    MethodType,
    ModuleType,
)
from typing import Any, Final

from flowfabric.handlers import BoundCall
from flowfabric.task.matching.call_values import UNKNOWN, values_of_call
from flowfabric.task.matching.sources import Sources
from flowfabric.task.matching.user_values import (
    MAPPINGS,
    SEQUENCES,
    SETS,
    attributes_of,
    closure_of,
    closure_paths,
    follow,
    is_scalar,
    items_of,
    members_of,
    record_fields,
    scalar_text,
)
from flowfabric.util.classes import is_a

PARTS_MAX: Final = 20_000
"""The number of values that are read one by one. With more, the compensation's values are unknown."""
TABLE_ROWS: Final = 100
"""The length above which a collection is read by columns; see ``call_values``."""


def bound_digest(call: functools.partial[Any], sources: Sources) -> bytes:
    """Return the digest of a compensation's call. If its values are unknown, it equals no other digest."""
    return Writer(sources).digest(call)


class Writer:
    """Turns a value into a text that is equal for equal plain data."""

    parts_left = PARTS_MAX

    def __init__(self, sources: Sources) -> None:
        self._sources, self._shared = sources, sources.shared()
        self._names: dict[int, str] = {id(value): name for name, value in self._shared.items()}
        self._seen: dict[int, tuple[str, Any]] = {}
        """By id, the text that stands for each object from now on, and the object."""
        self._tables = 0

    def digest(self, call: functools.partial[Any]) -> bytes:
        """Return the digest of a call. This never raises."""
        try:
            return hashlib.sha256(self._text(call).encode(errors="surrogatepass")).digest()
        except Exception:  # noqa: BLE001 - a limit is reached, or another thread has changed a value
            return os.urandom(32)

    def _text(self, value: Any) -> str:
        self.parts_left -= 1
        if self.parts_left < 0:
            raise OverflowError
        if is_scalar(type(value)):
            return self._scalar(value)
        if id(value) in self._seen:
            return self._seen[id(value)][0]
        if id(value) in self._names:
            return self._names[id(value)]
        self._seen[id(value)] = "cycle", value
        return self._first_text(value)

    def _scalar(self, value: Any) -> str:
        return f"{type(value).__name__} {scalar_text(value)!r}"

    def _first_text(self, value: Any) -> str:
        """Return an object's text, and keep it short, because many others may refer to the object."""
        kind = type(value)
        content = (
            items_of(value)
            if issubclass(kind, MAPPINGS)
            else members_of(value)
            if issubclass(kind, SEQUENCES + SETS)
            else ()
        )
        if len(content) > TABLE_ROWS:
            self._tables += 1
            [values] = values_of_call(0, value, lambda: self._sources, self._sources.tables[self._tables], {})
            if UNKNOWN in values:
                raise OverflowError
            text = str(sorted(values.items()))
        else:
            text = self._composite(value)
        text = hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()
        self._seen[id(value)] = text, value
        return text

    def _composite(self, value: Any) -> str:
        if issubclass(type(value), SEQUENCES):
            return f"[{','.join(map(self._text, members_of(value)))}]"
        if issubclass(type(value), SETS):
            return f"{{{','.join(sorted(map(self._text, members_of(value))))}}}"
        if issubclass(type(value), MAPPINGS):
            items = (f"{self._text(key)}:{self._text(one)}" for key, one in items_of(value).items())
            return f"{{{','.join(sorted(items))}}}"
        return self._composite(self._parts_of(value))

    def _parts_of(self, value: Any) -> list[Any]:
        """Return the values that stand for a callable or an object."""
        if is_a(value, functools.partial):
            return [value.func, value.args, value.keywords]
        if is_a(value, MethodType):
            return [value.__self__, value.__func__]
        # The object of a built-in method, as in `undone.append`, is what it changes.
        if is_a(value, (BuiltinMethodType, type, ModuleType)):
            return [value.__name__]
        if is_a(value, FunctionType):
            closure, paths = closure_of(value), closure_paths(value.__code__)
            used = [
                follow(closure[name], path, self._is_shared, record_fields)
                for name, *path in paths
                if name in closure
            ]
            # The handler's own module may be `__main__` in one worker only.
            module = "" if value.__module__ == self._shared.get("__name__") else value.__module__
            return [module, value.__name__, used, value.__defaults__, value.__kwdefaults__]
        return [value.arguments] if is_a(value, BoundCall) else self._contents_of(value)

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
            if not issubclass(type(value), (type, FunctionType)) and name not in sys.stdlib_module_names
            for attribute, member in attributes_of(value).items()
        }

    def _is_shared(self, value: Any) -> bool:
        return id(value) in self._names
