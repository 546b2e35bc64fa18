"""The digest of the plain data that a compensation will run with.

It shows whether a corrected input has changed a compensation. Unlike a step's fingerprint it must miss no
change, so it covers the arguments in full, a method's object, and the variables that a closure uses. Other
objects may be clients whose state differs in every run, so they count only with their class and the parts of
the input that they hold. A dependency, or an object that the handler's module or closure holds, counts only
with its name, because it exists outside the run and cannot come from the input. So does a record in one of
its attributes, or in the module of the record's class.
"""

from __future__ import annotations

import dis
import functools
import hashlib
import sys
from collections import UserDict, UserList, deque
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from inspect import unwrap
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from flowfabric.codec.json_form import fields_of
from flowfabric.handlers import BoundCall

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

SCALARS: Final = (
    str,
    int,
    float,
    complex,
    bytes,
    type(None),
    Decimal,
    Fraction,
    UUID,
    PurePath,
    Enum,
    range,
    date,
    time,
    timedelta,
)
_SEQUENCES: Final = (list, tuple, deque, bytearray, UserList)
_SETS: Final[tuple[type[Any], ...]] = (set, frozenset, type({}.keys()), type({}.values()), type({}.items()))
_MAPPINGS: Final = (dict, UserDict, MappingProxyType)
_ADDRESS_MODULES: Final = ("ipaddress", "pydantic.networks")


class Sources:
    """The places from which a handler's run gets its values.

    Args:
        handler: the handler function.
        arguments: its decoded input, by parameter.
        dependencies: the values of its dependencies, by parameter.
    """

    def __init__(self, handler: Any, arguments: Mapping[str, Any], dependencies: Mapping[str, Any]) -> None:
        self._handler, self._arguments, self._dependencies = handler, arguments, dependencies

    @property
    def function(self) -> Any:
        """The handler function, without its decorators."""
        return unwrap(getattr(self._handler, "func", self._handler))

    def shared(self) -> dict[str, Any]:
        """Return the values that exist outside the run, by name."""
        function = self.function
        own = {"self": getattr(function, "__self__", None)}
        return {**getattr(function, "__globals__", {}), **closure_of(function), **own, **self._dependencies}

    @functools.cached_property
    def input_parts(self) -> dict[int, Any]:
        """The objects that make up the input, by id.

        Every flag and counter is the same object as an equal value of the input, so those are left out.
        """
        parts: dict[int, Any] = {}
        pending = list(self._arguments.values())
        while pending:
            value = pending.pop()
            if id(value) in parts or any(value is common for common in (None, False, True, 0, 1, "", ())):
                continue
            parts[id(value)] = value
            if isinstance(value, _MAPPINGS):
                pending += (*value, *value.values())
            elif isinstance(value, _SEQUENCES + _SETS):
                pending += value
            elif not isinstance(value, (*SCALARS, type, ModuleType)):
                pending += (record_fields(value) or attributes_of(value)).values()
        return parts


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
        if isinstance(value, SCALARS) or type(value).__module__ in _ADDRESS_MODULES:
            return f"{value:x}" if type(value) is int else f"{type(value).__name__} {str(value)!r}"
        if id(value) in self._names:
            return self._names[id(value)]
        self._names[id(value)] = "cycle"
        try:
            return self._composite(value)
        finally:
            del self._names[id(value)]

    def _composite(self, value: Any) -> str:
        if isinstance(value, _SEQUENCES):
            return f"[{','.join(map(self.text, value))}]"
        if isinstance(value, _SETS):
            return f"{{{','.join(sorted(map(self.text, value)))}}}"
        if isinstance(value, _MAPPINGS):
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


def follow(
    value: Any,
    path: list[str],
    is_shared: Callable[[Any], bool],
    read: Callable[[Any], dict[str, Any] | None],
) -> Any:
    """Return the part of a value that a path selects. A method or a property selects the whole object.

    ``read`` returns a record's fields.
    """
    for name in path:
        fields = value if type(value) is dict else read(value)
        if (
            is_shared(value)
            or fields is None
            or name not in fields
            or (fields is value and hasattr(dict, name))
        ):
            break
        value = fields[name]
    return value


def attributes_of(value: Any) -> dict[str, Any]:
    """Return what an object stores in its dict and its slots, without running its code."""
    attributes: dict[str, Any] = {}
    with suppress(AttributeError, TypeError):
        attributes.update(object.__getattribute__(value, "__dict__"))
    for kind in type(value).__mro__:
        for name, slot in vars(kind).items() if "__slots__" in vars(kind) else ():
            if isinstance(slot, MemberDescriptorType):
                with suppress(AttributeError):
                    attributes[name] = slot.__get__(value)
    return attributes


def record_fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of a record, such as a dataclass, or None for any other value."""
    if isinstance(value, SimpleNamespace):
        return vars(value)
    return fields_of(value)


def closure_of(function: Any) -> dict[str, Any]:
    """Return the values of a function's closure variables, by name."""
    values = {}
    if isinstance(function, FunctionType):
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable is not assigned yet.
                values[name] = cell.cell_contents
    return values


@functools.lru_cache(1_024)
def closure_paths(code: CodeType) -> list[list[Any]]:
    """Return each use of a closure variable, with the attributes and constant keys that follow it.

    So ``lambda: refund(order.cents)`` is not changed by the order's address. Unknown bytecode ends a path
    early, and then more is compared.
    """
    instructions = list(dis.get_instructions(code))
    paths = [
        [one.argval, *_selectors(instructions, index + 1)]
        for index, one in enumerate(instructions)
        if one.opname in ("LOAD_DEREF", "LOAD_CLASSDEREF", "LOAD_FROM_DICT_OR_DEREF")
    ]
    return paths + [
        path for inner in code.co_consts if isinstance(inner, CodeType) for path in closure_paths(inner)
    ]


def _selectors(instructions: list[dis.Instruction], index: int) -> Iterator[Any]:
    while index + 1 < len(instructions):
        one, following = instructions[index : index + 2]
        is_subscript = following.opname == "BINARY_SUBSCR" or following.argrepr == "[]"
        if one.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            index += 1
        elif one.opname == "LOAD_CONST" and type(one.argval) is str and is_subscript:
            index += 2
        else:
            return
        yield one.argval
