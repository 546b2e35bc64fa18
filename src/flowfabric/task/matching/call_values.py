"""The values of a call: its function, its arguments and the data that its closure uses.

Each part gets a digest of its own, so that a part which changes by itself can be left out of a comparison.
A text is split into words. The members of a collection form one *column*, and so does each of their fields:
a table has a few digests however long it is, and most of the work on it is done by built-in functions.

Reading is bounded, runs none of the user's code, and never raises. A part that cannot be read is unknown.

A list of more than 16 scalars, a text after its 32nd word, and whatever follows a call's first 150 or so
digests have one digest for all their parts. Members after the first million count as equal, and the contents
of dependencies are ignored. A repeatedly passed collection of more than 1,000 items, or 10,000 nested ones,
is read again only when an item is added, removed or replaced.
"""

import hashlib
import re
import zlib
from collections import deque
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from itertools import chain, takewhile
from operator import is_, itemgetter, methodcaller
from types import BuiltinMethodType, EllipsisType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from flowfabric.handlers import BoundCall
from flowfabric.task.matching.fingerprints import purpose_of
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

Values: TypeAlias = dict[int, int]
"""The digest of each part, by its *path*: a checksum of the way to the part, with the flags below."""
LargeValues: TypeAlias = dict[int, tuple[list[Any], list[int], Values]]
"""By path, the members of the large collections that a line has passed last, their numbers and values."""

ATTRIBUTE: Final = 1
"""The part belongs to an object that is not plain data, such as a client."""
CLOSURE: Final = 2
"""The part is reached through a closure variable."""
WHOLE: Final = 4
"""The digest covers several values that are not compared one by one."""
AFFIX: Final = 8
"""The part is a run of letters at an end of a word with digits, as in ``reports/failed/<id>.json``."""
UNKNOWN: Final = ATTRIBUTE
"""The path that is present if a part could not be read."""

LARGE: Final = 1_000
"""The length above which a collection is read only once, while one line passes the same members.

So are the collections of a column that have ten times as many members together.
"""
MEMBERS_MAX: Final = 1_000_000
COLUMNS_MAX: Final = 2_000
PATHS_MAX: Final = 400
"""The number of digests for one call. Further parts share one."""
_FIELDS_MAX: Final = 64
_POSITIONS_MAX: Final = 16
_WORDS_MAX: Final = 32
_SEPARATORS: Final = re.compile(r"""[\s,;&"']+""")
_WORD_CHARS_MAX: Final = 1_000
_DIGIT: Final = re.compile(r"\d")
_RUNS: Final = re.compile(r"[^\W_]+")
_WRITES: Final = frozenset({"append", "appendleft", "extend", "add", "update", "discard", "remove", "clear"})
_ENCODED: Final = (str, int, float, bool, bytes, type(None))


class Opaque(NamedTuple):
    """A digest that stands for several values, such as that of a request's body."""

    digest: int | str


def values_of_call(
    function: int,
    arguments: Any,
    sources: Callable[[], Sources],
    large: LargeValues,
    errors: Mapping[str, str],
) -> tuple[Values, ...]:
    """Return a call's values and, if they quote an error, also its values without the error's text.

    Args:
        function: the digest of a step's function, or 0.
        arguments: a step's function with its arguments, or the arguments of another call.
        sources: a function that returns the places from which the handler gets its values.
        large: the cache for the line that makes the call.
        errors: a replacement for the text of each recent error.
    """
    reader = _Reader(sources, large, errors)
    values = reader.read_call("call", function, arguments)
    if not reader.has_error_text:
        return (values,)
    reader = _Reader(sources, large, errors, replaces_errors=True)
    return values, reader.read_call("call without errors", function, arguments)


def plain_digest(values: Values) -> int:
    """Return one digest of all values apart from attributes."""
    return _digest(sorted(item for item in values.items() if not item[0] & ATTRIBUTE))


def differences(one: Values, other: Values) -> set[int]:
    """Return the paths whose digests differ, or that only one side has."""
    return {path for path, _ in one.items() ^ other.items()}


class _Reader:
    """A breadth-first reader of columns. Attributes come last, so the limits cut them off first."""

    def __init__(
        self,
        sources: Callable[[], Sources],
        large: LargeValues | None,
        errors: Mapping[str, str],
        *,
        replaces_errors: bool = False,
    ) -> None:
        self.has_error_text = False
        self._sources, self._large = sources, large
        self._errors, self._replaces_errors = errors, replaces_errors
        self._members_left, self._columns_left = MEMBERS_MAX, COLUMNS_MAX
        self._values: Values = {}
        self._affixes: Values = {}
        """These do not count towards ``PATHS_MAX``, because a random id may have some by chance."""
        self._pending: tuple[deque[tuple[int, list[Any]]], ...] = deque(), deque()
        self._seen: dict[tuple[int, ...], tuple[int, list[Any]]] = {}
        """The path of each column that was read, by the ids of its values, which the entry keeps alive."""

    def read_call(self, label: str, function: int, arguments: Any) -> Values:
        root = _below(0, label)
        self._values[_below(root, "function")] = function
        return self.read(root, [purpose_of(arguments) or arguments])

    def read(self, root: int, first: list[Any]) -> Values:
        self._push(root, first)
        while pending := self._pending[0] or self._pending[1]:
            path, column = pending.popleft()
            try:
                self._columns_left -= 1
                self._spend(0)
                self._read_column(path, column)
            except Exception:  # noqa: BLE001 - a limit is reached, or another thread has changed the value
                self._values[UNKNOWN] = 0
        return self._values | self._affixes

    def _read_column(self, path: int, column: list[Any]) -> None:
        kind = type(column[0])
        if len(kinds := set(map(type, column))) > 1:
            self._put(path, [type(one).__name__ for one in column])
            for own in sorted(kinds, key=lambda one: (one.__name__, one.__module__)):
                self._spend(len(column))
                self._push(
                    _below(path, own.__name__, path & WHOLE), [one for one in column if type(one) is own]
                )
        elif is_scalar(kind):
            self._read_scalars(path, column, kind)
        else:
            self._put(path, kind.__name__)
            if distinct := self._unread(path, column):
                self._read_composites(path, distinct, kind)

    def _unread(self, path: int, column: list[Any]) -> list[Any]:
        """Return a column's distinct objects, or none if they were read under another path, as in a cycle."""
        distinct = dict(zip(map(id, column), column, strict=True))
        if len(distinct) < len(column):
            numbers = dict(zip(distinct, range(len(distinct)), strict=True))
            self._put(_below(path, "repeats"), list(map(numbers.get, map(id, column))))
        first, _ = self._seen.setdefault((path & (ATTRIBUTE | CLOSURE), *distinct), (path, column))
        if first != path:
            self._put(_below(path, "same as"), first)
        return list(distinct.values()) if first == path else []

    def _read_scalars(self, path: int, column: list[Any], kind: type) -> None:
        column = column if kind in _ENCODED else list(map(scalar_text, column))
        if kind is str and self._errors:
            joined = "\0".join(column)
            for text in [text for text in self._errors if text in joined]:
                self.has_error_text = True
                if self._replaces_errors:
                    column = [one.replace(text, self._errors[text]) for one in column]
        words = []
        if len(column) == 1 and kind in (str, bytes) and column[0] and not path & ATTRIBUTE:
            words = _SEPARATORS.split(column[0] if kind is str else column[0].decode("latin-1"), _WORDS_MAX)
        self._put(path, (kind.__name__, min(len(words), 2)))
        self._put(_below(path, f"{len(column)} values", path & WHOLE), column)
        if len(words) > 1:
            self._put(_below(path, "words"), len(words))
            for index, word in enumerate(words):
                self._put(_below(path, index, WHOLE * (index == _WORDS_MAX)), [word])
        for index, word in enumerate(words[:_WORDS_MAX] if len(self._values) < PATHS_MAX else ()):
            for position, affix in _affixes(word).items():
                self._affixes[_below(path, (index, position), AFFIX)] = _digest([affix])

    def _read_composites(self, path: int, column: list[Any], kind: type) -> None:
        first = column[0]
        if kind is Opaque:
            self._put(_below(path, "digest", WHOLE), column)
        elif issubclass(kind, (type, ModuleType)):
            self._put(_below(path, "name"), [one.__name__ for one in column if issubclass(kind, type)])
        elif kind in (MethodType, BuiltinMethodType):
            self._put(_below(path, "name"), [one.__name__ for one in column])
            self._read_objects(path, [one.__self__ for one in column])
        elif issubclass(kind, (FunctionType, partial, BoundCall)):
            flags = CLOSURE if kind is FunctionType else 0
            self._read_fields(path, [] if path & ATTRIBUTE else list(map(self._bound_by, column)), flags)
        elif not (issubclass(kind, SEQUENCES + SETS + MAPPINGS) or _is_record(first, path)):
            self._read_objects(path, column)
        elif path & (CLOSURE | ATTRIBUTE) and len(column) == 1 and self._is_shared(first):
            self._put(_below(path, "name"), self._shared_names[id(first)])
        elif issubclass(kind, SEQUENCES + SETS + MAPPINGS):
            self._read_collections(path, column, kind)
        else:
            self._read_fields(path, [record_fields(one) or {} for one in column])

    def _read_objects(self, path: int, column: list[Any]) -> None:
        """Read objects that are not plain data. One from outside the run counts only with its name."""
        if path & ATTRIBUTE:
            return
        own = [
            one
            for one in column
            if not issubclass(type(one), (type, ModuleType, BaseException, EllipsisType))
        ]
        if own:
            self._put(_below(path, "names", ATTRIBUTE), [self._shared_names.get(id(one)) for one in own])
            self._read_fields(
                path, [attributes_of(one) for one in own if not self._is_shared(one)], ATTRIBUTE
            )

    def _read_collections(self, path: int, column: list[Any], kind: type) -> None:
        is_mapping, given = issubclass(kind, MAPPINGS), column
        if kind not in (dict, list, tuple):
            column = list(map(items_of if is_mapping else members_of, column))
        sizes = list(map(len, column))
        if self._large is not None and (max(sizes) > LARGE or sum(sizes) > 10 * LARGE):
            self._spend(sum(sizes))
            cached, members = self._large.get(path), [*chain.from_iterable(column)]
            members += chain.from_iterable(map(dict.values, column)) if is_mapping else ()
            if cached is None or cached[1] != sizes or not all(map(is_, cached[0], members, strict=False)):
                # It has limits of its own, so that the other values are the same with and without the cache.
                cached = self._large[path] = (
                    members,
                    sizes,
                    _Reader(self._sources, None, {}).read(path, given),
                )
            self._values.update(
                cached[2] if len(self._values) < PATHS_MAX else {path: plain_digest(cached[2])}
            )
            return
        self._put(_below(path, "sizes"), sizes)
        self._spend(sum(sizes))
        if is_mapping:
            self._read_mappings(path, column)
        elif issubclass(kind, SETS):
            self._push(
                _below(path, "*", WHOLE), [one for own in column for one in sorted(own, key=self._rank)]
            )
        elif min(sizes) == max(sizes) <= _POSITIONS_MAX and (
            issubclass(kind, tuple) or all(map(is_scalar, map(type, column[0])))
        ):
            for index in range(sizes[0]):
                self._push(_below(path, index), list(map(itemgetter(index), column)))
        else:
            self._push(_below(path, "*", WHOLE), list(chain.from_iterable(column)))

    def _read_mappings(self, path: int, column: list[dict[Any, Any]]) -> None:
        keys = list(chain.from_iterable(column))
        if set(map(type, keys)) <= {str} and len(names := set(keys)) <= _FIELDS_MAX:
            self._put(_below(path, "keys"), sorted(names))
            self._read_fields(path, column)
            return
        items = [one for own in column for one in sorted(own.items(), key=lambda item: self._rank(item[0]))]
        self._push(_below(path, "keys", WHOLE), list(map(itemgetter(0), items)))
        self._push(_below(path, "*", WHOLE), list(map(itemgetter(1), items)))

    def _read_fields(self, path: int, column: list[dict[str, Any]], flags: int = 0) -> None:
        names = sorted(set(chain.from_iterable(column)))
        self._spend(len(names) * len(column))
        for name in names:
            self._push(_below(path, f".{name}", flags), list(map(methodcaller("get", name, ...), column)))

    def _bound_by(self, function: Any) -> dict[str, Any]:
        """Return the values that a callable has bound during the run."""
        if issubclass(type(function), BoundCall):
            return dict(function.arguments)
        if type(function) is not FunctionType:
            given = {str(index): one for index, one in enumerate((function.func, *function.args))}
            return {**given, **function.keywords}
        code, closure = function.__code__, closure_of(function)
        if "<" not in code.co_qualname or self._is_shared(function):
            return {"()": function.__name__}
        if "__wrapped__" in vars(function) or self._sources().is_from_library(function):
            # The variables of a decorator or a library are its own state, apart from the wrapped function.
            return {
                name: one for name, one in closure.items() if type(one) in (FunctionType, MethodType, partial)
            }
        outer = set(map(id, getattr(self._sources().function, "__closure__", None) or ()))
        cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
        used = {
            ".".join((name, *selectors)): follow(closure[name], selectors, self._is_shared, attributes_of)
            for name, *selectors in closure_paths(code)
            if name in closure and id(cells[name]) not in outer and not _only_writes(closure[name], selectors)
        }
        defaults = {str(index): one for index, one in enumerate(function.__defaults__ or ())}
        return {"()": function.__name__, **used, **defaults, **(function.__kwdefaults__ or {})}

    @cached_property
    def _shared_names(self) -> dict[int, str]:
        return {id(value): name for name, value in self._sources().shared().items()}

    def _is_shared(self, value: Any) -> bool:
        return type(value) not in (tuple, frozenset) and id(value) in self._shared_names

    def _rank(self, value: Any) -> str:
        """Return a key that sorts a set's members, or a dict's keys, in the same way in every process."""
        if is_scalar(type(value)):
            return f"{type(value).__name__} {scalar_text(value)}"
        self._spend(1)
        parts = members_of(value) if issubclass(type(value), tuple) else None
        fields = attributes_of(value).values()
        return ",".join(map(self._rank, parts or [one for one in fields if is_scalar(type(one))]))

    def _spend(self, members: int) -> None:
        if members > self._members_left or self._columns_left < 0:
            raise OverflowError
        self._members_left -= members

    def _push(self, path: int, column: list[Any]) -> None:
        if column:
            self._pending[path & ATTRIBUTE].append((path, column))

    def _put(self, path: int, data: Any) -> None:
        if len(self._values) >= PATHS_MAX:
            rest = _below(path & ATTRIBUTE, ("rest", self._replaces_errors), WHOLE)
            path, data = rest, (self._values.get(rest), path, _digest(data))
        self._values[path] = _digest(data)


def _affixes(word: str) -> dict[int, str]:
    """Return the runs of letters before a word's first digit and after its last, by their positions."""
    if len(word) > _WORD_CHARS_MAX or not _DIGIT.search(word):
        return {}
    runs = _RUNS.findall(word)
    first, last = (
        takewhile(str.isalpha, runs[:_POSITIONS_MAX]),
        takewhile(str.isalpha, runs[:-_POSITIONS_MAX:-1]),
    )
    return dict(enumerate(first)) | {~index: run for index, run in enumerate(last)}


def _is_record(value: Any, path: int) -> bool:
    """Return whether an object is plain data. A closure's ORM row is not, because each commit empties it."""
    is_row = "_sa_instance_state" in attributes_of(value)
    return record_fields(value) is not None and not (is_row and path & CLOSURE)


def _only_writes(value: Any, selectors: list[str]) -> bool:
    """Return whether a use of a variable only changes a built-in collection, as ``log.append`` does."""
    target = follow(value, selectors[:-1], lambda _: False, attributes_of)
    is_write = bool(selectors) and selectors[-1] in _WRITES
    return is_write and type(target) in (list, dict, set, deque) and hasattr(target, selectors[-1])


def _below(path: int, label: object, flags: int = 0) -> int:
    return zlib.crc32(f"/{label!a}".encode(), path >> 4) << 4 | path & (ATTRIBUTE | CLOSURE) | flags


def _digest(data: Any) -> int:
    try:
        encoded = msgspec.msgpack.encode(data)
    except OverflowError, UnicodeError:  # a huge integer, or a lone surrogate
        encoded = ascii(list(map(scalar_text, data))).encode()
    return int.from_bytes(hashlib.sha256(encoded).digest()[:6])
