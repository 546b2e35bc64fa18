"""Digests of a step's closure variables, and of the objects among its arguments or bound to its method.

A retry compares them before it takes a failed attempt's record; see ``failed_cleanups``. They may differ
although the call is the same, so a difference holds the execution back, and never makes a call run again.
"""

import functools
import hashlib
from collections import deque
from contextlib import suppress
from itertools import islice, repeat, takewhile
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final

import msgspec

from flowfabric.codec.json_form import fields_of
from flowfabric.task.matching.fingerprints import digest_of, value_digest
from flowfabric.task.matching.sources import Sources
from flowfabric.task.matching.user_values import (
    SCALARS,
    attributes_of,
    closure_of,
    closure_paths,
    follow,
)
from flowfabric.util.classes import is_a

_COLLECTIONS: Final = (list, tuple, dict, set, frozenset, deque)
_WRITES: Final = frozenset({"append", "appendleft", "extend", "add", "update", "discard", "remove", "clear"})
_DEPTH_MAX: Final = 4
_PARTS_MAX: Final = 1_000
_SLOW_PARTS_MAX: Final = 30_000
"""The number of parts that count in data that the faster encoder cannot take."""
_MEMBERS_MAX: Final = 100
"""The number of members of a shared collection or object that are recognised as shared too."""


class Carried(msgspec.Struct, frozen=True, array_like=True):
    """The digests of a step's values that its fingerprint does not cover.

    Attributes:
        data: the digests of the plain data that its functions use, or of its name outside the run.
            Each key is a digest of the name or the position under which a function has the value.
        objects: a digest of the names of the objects from outside the run, and of the other objects' scalar
            attributes. These may be a client's state, which differs in every run.
    """

    data: dict[str, int] = {}
    objects: int = 0

    def has_other_data(self, other: Carried) -> bool:
        """Return whether a value has changed. One that a deployment has added or removed does not count."""
        return any(other.data.get(key, digest) != digest for key, digest in self.data.items())


def carried_by(call: functools.partial[Any], sources: Sources) -> Carried:
    """Return the digests of the closure variables and objects in a step's function and arguments."""
    collector = _Collector(sources)
    for key, value in _parts_of_partial(call).items():
        if callable(value) or not _is_data(value):
            collector.add((key,), value)
    return Carried(collector.data, digest_of("objects", collector.objects))


class _Collector:
    """Walks functions and partials, and digests their plain data and their objects separately."""

    def __init__(self, sources: Sources) -> None:
        self._shared = sources.shared()
        self._names = {id(value): name for name, value in self._shared.items()}
        self._shared_cells = set(map(id, getattr(sources.function, "__closure__", None) or ()))
        self._is_from_library = sources.is_from_library
        self.data: dict[str, int] = {}
        self.objects: list[Any] = []

    def add(self, keys: tuple[object, ...], value: Any) -> None:
        if is_a(value, (MethodType, BuiltinMethodType)):
            self._add_object(value.__self__)
        elif _is_data(value):
            self._add_data(keys, value)
        elif is_a(value, (FunctionType, functools.partial)) and not self._is_shared(value):
            for part_key, part in self._parts_of(value).items() if len(keys) <= _DEPTH_MAX else ():
                self.add((*keys, part_key), part)
        else:
            self._add_object(value)

    def _add_data(self, keys: tuple[object, ...], value: Any) -> None:
        """Add the digest of a value, or of its name if it is mutable and shared between runs."""
        names: dict[str, str] = {}
        if not is_a(value, (*SCALARS, tuple, frozenset)):
            names = (
                {"": self._names[id(value)]} if self._is_shared(value) else self._members.get(id(value), {})
            )
        # Each field has a key of its own, because a deployment may add one.
        for key, part in (names or _stored_fields(value) or {"": value}).items():
            self.data[f"{digest_of('data', (bool(names), key, keys)):x}"] = _digest_of_data(part)

    def _is_shared(self, value: Any) -> bool:
        return id(value) in self._names and not is_a(value, SCALARS)

    @functools.cached_property
    def _members(self) -> dict[int, dict[str, str]]:
        """By id, the keys under which shared collections and objects hold a value, by the holder's name.

        A position in a list is no key, because it may shift.
        """
        members: dict[int, dict[str, str]] = {}
        for name, value in self._shared.items():
            held = value if type(value) is dict else attributes_of(value)
            items = zip(repeat(""), value) if type(value) in (list, tuple) else held.items()
            with suppress(RuntimeError):  # Another thread may change it.
                for key, member in islice(items, _MEMBERS_MAX):
                    members.setdefault(id(member), {})[name] = str(key) if is_a(key, SCALARS) else ""
        return members

    def _parts_of(self, function: FunctionType | functools.partial[Any]) -> dict[Any, Any]:
        if isinstance(function, functools.partial):
            return _parts_of_partial(function)
        if "<" not in function.__code__.co_qualname:
            return {}  # It was defined on import, so its defaults exist outside the run.
        closure = closure_of(function)
        # The variables of a decorator or of a library are their own state, apart from the wrapped function.
        if hasattr(function, "__wrapped__") or self._is_from_library(function):
            return {name: one for name, one in closure.items() if is_a(one, (FunctionType, MethodType))}
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        outer = {name for name, cell in cells if id(cell) in self._shared_cells}
        used = {
            (name, *path): follow(closure[name], path, self._is_shared, _stored_fields)
            for name, *path in closure_paths(function.__code__)
            if name in closure and name not in outer and not _only_writes(closure[name], path)
        }
        return {**used, **dict(enumerate(function.__defaults__ or ())), **(function.__kwdefaults__ or {})}

    def _add_object(self, value: Any) -> None:
        if self._is_shared(value):
            self.objects.append(self._names[id(value)])
        elif not (is_a(value, (type, ModuleType)) or type(value).__module__.startswith("flowfabric.")):
            own = [one for one in attributes_of(value).values() if is_a(one, SCALARS)]
            self.objects.append([type(value).__name__, *map(value_digest, own)])


def _parts_of_partial(call: functools.partial[Any]) -> dict[Any, Any]:
    return {**dict(enumerate((call.func, *call.args))), **call.keywords}


def _only_writes(value: Any, path: list[str]) -> bool:
    """Return whether a use of a variable only changes a built-in collection, as ``log.append`` does."""
    return type(value) in _COLLECTIONS and len(path) == 1 and path[0] in _WRITES and hasattr(value, path[0])


def _is_orm_row(value: Any) -> bool:
    """Return whether a value is mapped by SQLAlchemy, which loads an expired field when it is read."""
    return hasattr(type(value), "_sa_class_manager")


def _stored_fields(value: Any) -> dict[str, Any] | None:
    """Return a record's fields, or None for any other value, and for a row that may have to load them."""
    if _is_orm_row(value):
        return None
    return vars(value) if type(value) is SimpleNamespace else fields_of(value)


def _is_data(value: Any) -> bool:
    return is_a(value, SCALARS + _COLLECTIONS) or _stored_fields(value) is not None


def _digest_of_data(value: Any) -> int:
    """Return a digest of plain data.

    Data of more than ``_PARTS_MAX`` parts is left to the faster encoder, if that can sort its keys and sets.
    """
    with suppress(RecursionError, RuntimeError):  # It has a cycle, or another thread changes it.
        parts = (head := _PartWriter(_PARTS_MAX)).written(value)
        if head.left <= 0:
            parts = (None if head.has_rows else _encoded(value)) or _PartWriter(_SLOW_PARTS_MAX).written(
                value
            )
        return int.from_bytes(hashlib.blake2b(parts, digest_size=6).digest())
    return 0


def _encoded(value: Any) -> bytes | None:
    with suppress(Exception):  # Encoding fails for cycles, huge integers and keys that have no order.
        return _encode(value)
    return None


class _PartWriter:
    """Writes the first parts of a value as bytes that are equal for equal data. It loads nothing."""

    def __init__(self, parts_max: int) -> None:
        self.left = parts_max
        self.has_rows = False

    def written(self, value: Any) -> bytes:
        self.left -= 1
        if is_a(value, SCALARS):
            text = f"{value:x}" if type(value) is int else value if type(value) is bytes else str(value)
            return _encode(text.encode(errors="surrogatepass") if isinstance(text, str) else text)
        if not _is_data(value):
            self.has_rows |= _is_orm_row(value)
            return type(value).__name__.encode()
        fields: Any = value if is_a(value, _COLLECTIONS) else _stored_fields(value)
        is_unordered = is_a(fields, (dict, set, frozenset))
        items = fields.items() if is_a(fields, dict) else fields
        parts = [self.written(item) for item in takewhile(lambda _item: self.left > 0, items)]
        if self.left <= 0 and is_unordered:
            parts = []  # Its first parts are not the same in every process.
        return b"%d[%b]" % (len(fields), b",".join(sorted(parts) if is_unordered else parts))


def _plain(value: Any) -> Any:
    """Convert a value that MessagePack cannot encode to its text, items, fields or class name."""
    if is_a(value, SCALARS):
        return str(value)
    return list(value) if is_a(value, deque) else _stored_fields(value) or type(value).__name__


_encode: Final = msgspec.msgpack.Encoder(enc_hook=_plain, order="deterministic").encode
