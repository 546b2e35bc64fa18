"""The digest of the plain data that a compensation will run with.

It shows whether a corrected input has changed a compensation. Unlike a step's fingerprint it must miss no
change, so it covers the arguments in full, a method's object, and the variables that a closure uses. Other
objects, such as clients, do not count. An object that the handler's module or closure holds counts only with
its variable's name, because it exists outside the run and cannot come from the input.
"""

from __future__ import annotations

import dis
import functools
import hashlib
from collections import deque
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from inspect import unwrap
from pathlib import PurePath
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, SimpleNamespace
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from flowfabric.codec.json_form import fields_of
from flowfabric.handlers import BoundCall

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_SCALARS: Final = (str, int, float, complex, bytes, type(None), Decimal, Fraction, UUID, PurePath, Enum)
_TIMES: Final = (date, time, timedelta)
_ADDRESS_MODULES: Final = ("ipaddress", "pydantic.networks")


def bound_digest(call: functools.partial[Any], handler: Callable[..., Any] | None) -> bytes:
    """Return the digest of a compensation's call. ``handler`` is the function that has registered it."""
    try:
        text = _Writer(handler).text(call)
    except RecursionError:
        text = str(id(call))  # It equals no other run's.
    return hashlib.sha256(text.encode(errors="surrogatepass")).digest()


class _Writer:
    """Turns a value into a text that is equal for equal plain data."""

    def __init__(self, handler: Callable[..., Any] | None) -> None:
        function: Any = unwrap(getattr(handler, "func", handler)) if handler else None
        shared = {**getattr(function, "__globals__", {}), **_closure_of(function)}
        shared["self"] = getattr(function, "__self__", None)
        self._names: dict[int, str] = {id(value): name for name, value in shared.items()}
        """The objects that are not looked into: the shared ones, and those that enclose the current one."""

    def text(self, value: Any) -> str:
        if isinstance(value, _SCALARS + _TIMES) or type(value).__module__ in _ADDRESS_MODULES:
            return f"{value:x}" if type(value) is int else f"{type(value).__name__} {str(value)!r}"
        if id(value) in self._names:
            return self._names[id(value)]
        self._names[id(value)] = "cycle"
        try:
            return self._composite(value)
        finally:
            del self._names[id(value)]

    def _composite(self, value: Any) -> str:
        if isinstance(value, (list, tuple, deque, bytearray)):
            return f"[{','.join(map(self.text, value))}]"
        if isinstance(value, (set, frozenset)):
            return f"{{{','.join(sorted(map(self.text, value)))}}}"
        if isinstance(value, dict):
            return (
                f"{{{','.join(sorted(f'{self.text(key)}:{self.text(one)}' for key, one in value.items()))}}}"
            )
        parts = _parts_of(value)
        return "object" if parts is None else self._composite(parts)


def _parts_of(value: Any) -> Any:
    """Return the values that a callable or a record is bound to, or None for any other object."""
    if isinstance(value, functools.partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, MethodType):
        return [value.__self__, value.__func__]
    if isinstance(value, BuiltinMethodType):
        return [value.__name__]  # Its object, as in `undone.append`, is what it changes.
    if isinstance(value, FunctionType):
        closure = _closure_of(value)
        used = [_follow(closure[name], path) for name, *path in _paths(value.__code__) if name in closure]
        return [value.__name__, used, value.__defaults__, value.__kwdefaults__]
    if isinstance(value, BoundCall):
        return value.arguments
    return _fields(value)


def _fields(value: Any) -> dict[str, Any] | None:
    if isinstance(value, SimpleNamespace):
        return vars(value)
    return fields_of(value)


def _closure_of(function: Any) -> dict[str, Any]:
    values = {}
    if isinstance(function, FunctionType):
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable is not assigned yet.
                values[name] = cell.cell_contents
    return values


@functools.lru_cache(1_024)
def _paths(code: CodeType) -> list[list[Any]]:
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
    return paths + [path for inner in code.co_consts if isinstance(inner, CodeType) for path in _paths(inner)]


def _selectors(instructions: list[dis.Instruction], index: int) -> Iterator[Any]:
    while index + 1 < len(instructions):
        one, following = instructions[index : index + 2]
        is_subscript = following.opname == "BINARY_SUBSCR" or following.argrepr == "[]"
        if one.opname == "LOAD_ATTR":
            index += 1
        elif one.opname == "LOAD_CONST" and type(one.argval) is str and is_subscript:
            index += 2
        else:
            return
        yield one.argval


def _follow(value: Any, path: list[str]) -> Any:
    """Return the part of a value that a path selects. A method or a property selects the whole object."""
    for name in path:
        fields = value if type(value) is dict else _fields(value)
        if fields is None or name not in fields or (fields is value and hasattr(dict, name)):
            break
        value = fields[name]
    return value
