"""Detection of duplicate and unknown keys in JSON objects, which a decoder would drop silently.

Decoded without a type, JSON can take thirty times its size. So both checks also accept a large document as a
``msgspec.Raw``, and then read it in parts.
"""

import json
import re
from collections import Counter
from collections.abc import Iterable
from functools import cache
from typing import Any, Final

import msgspec

_STRING_OR_BRACE: Final = re.compile(rb'"([^"\\]*+(?:\\.[^"\\]*+)*+)"(\s*+:)?|\{(?!\})|\}(?<!\{\})')
"""Matches a string, with its colon if it is a key, or a brace that is not part of ``{}``."""


class _Repeated(Exception):
    """Raised inside the JSON decoder to report a repeated member name."""


def repeated_member(data: bytes, decoded: Any) -> str | None:
    """Return a key that occurs twice in one object of a JSON document, or None if there is no such key.

    Args:
        data: a valid JSON document.
        decoded: the decoded value of ``data``, which nearly always saves a second parse, or a ``Raw``.

    >>> repeated_member(b'{"a": {"b": 1, "b": 2}}', {"a": {"b": 2}})
    'b'
    """
    try:
        if isinstance(decoded, msgspec.Raw):
            return _scan_for_repeated(data)
        # A duplicate key is lost in decoding, so the re-encoded document has fewer colons than the original.
        # An escaped colon could hide that difference, so a document with a backslash is always parsed again.
        if b"\\" in data or data.count(b":") != msgspec.json.encode(decoded).count(b":"):
            _NAMES.decode(data.decode())
    except _Repeated as repeated:
        return str(repeated)
    except ValueError, msgspec.DecodeError, RecursionError:
        # The document is malformed or nested too deeply, for which its reader will reject it.
        return None
    return None


def unknown_member(decoded: Any, value: Any, tolerated: tuple[str, ...] = ()) -> str | None:
    """Return the path of a key in ``decoded`` that has no matching struct field in ``value``, or None.

    The ``tolerated`` keys of the outermost object are not checked.

    >>> class Point(msgspec.Struct):
    ...     x: int
    >>> unknown_member([{"x": 1}, {"x": 1, "z": 2}], [Point(1), Point(1)])
    '1.z'
    """
    if isinstance(decoded, msgspec.Raw):
        decoded = _outer_level(decoded, value, tolerated)
    if tolerated and isinstance(decoded, dict):
        decoded = {name: part for name, part in decoded.items() if name not in tolerated}
    parts: Iterable[tuple[Any, Any, Any]]
    if isinstance(value, msgspec.Struct) and isinstance(decoded, dict):
        fields = _fields_of(type(value))
        if unknown := decoded.keys() - fields.keys() - {value.__struct_config__.tag_field}:
            return str(min(unknown))
        parts = (
            (name, part, getattr(value, fields[name])) for name, part in decoded.items() if name in fields
        )
    elif isinstance(value, dict) and isinstance(decoded, dict) and _holds_structs(value.values()):
        parts = ((name, part, value.get(name)) for name, part in decoded.items())
    elif isinstance(value, (list, tuple)) and isinstance(decoded, list) and _holds_structs(value):
        parts = zip(range(len(value)), decoded, value, strict=False)
    else:
        return None
    for name, part, read in parts:
        if isinstance(part, (dict, list, msgspec.Raw)) and (path := unknown_member(part, read)) is not None:
            return f"{name}.{path}"
    return None


def _scan_for_repeated(data: bytes) -> str | None:
    """Return the first repeated key, keeping only the keys of the objects that are still open."""
    msgspec.json.decode(data, type=msgspec.Raw)  # The scan relies on valid syntax.
    # A large dict takes less memory than a set.
    open_objects: list[dict[bytes, None]] = []
    for token in _STRING_OR_BRACE.finditer(data):
        if token[2]:
            name: bytes = token[1]
            if b"\\" in name:
                name = msgspec.json.decode(b'"%b"' % name).encode()
            if name in open_objects[-1]:
                return name.decode()
            open_objects[-1][name] = None
        elif token[0] == b"{":
            open_objects.append({})
        elif token[0] == b"}":
            open_objects.pop()
    return None


def _outer_level(text: msgspec.Raw, value: Any, tolerated: tuple[str, ...]) -> Any:
    """Decode one level of the JSON that ``value`` was read from, or return None if it has no structs.

    An object with unknown keys is reduced to the first of them.
    """
    if isinstance(value, msgspec.Struct) and not value.__struct_config__.array_like:
        try:
            members = msgspec.json.decode(text, type=_with_raw_fields(type(value), tolerated))
        except msgspec.ValidationError as error:
            _, is_unknown, name = str(error).partition("unknown field `")
            return {name.removesuffix("`"): None} if is_unknown else None
        return msgspec.to_builtins(members, builtin_types=[msgspec.Raw])
    if isinstance(value, dict) and _holds_structs(value.values()):
        return msgspec.json.decode(text, type=dict[str, msgspec.Raw] | None)
    if isinstance(value, (list, tuple)) and _holds_structs(value):
        return msgspec.json.decode(text, type=list[msgspec.Raw] | None)
    return None


@cache
def _with_raw_fields(kind: type[msgspec.Struct], tolerated: tuple[str, ...]) -> Any:
    """Return a type that accepts only the keys of ``kind`` and ``tolerated``, and decodes no value."""
    keys = dict.fromkeys([*_fields_of(kind), *tolerated, kind.__struct_config__.tag_field])
    names = {f"field_{number}": key for number, key in enumerate(keys) if key is not None}
    fields = [(name, msgspec.Raw, msgspec.UNSET) for name in names]
    return msgspec.defstruct(kind.__name__, fields, rename=names, forbid_unknown_fields=True) | None


def _holds_structs(items: Iterable[Any]) -> bool:
    """Return whether the first item is a struct.

    The other items are not examined, to avoid iterating over large user payloads.
    """
    return isinstance(next(iter(items), None), msgspec.Struct)


@cache
def _fields_of(kind: type[msgspec.Struct]) -> dict[str, str]:
    return dict(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))


def _require_distinct(pairs: list[tuple[str, Any]]) -> None:
    if len(dict(pairs)) < len(pairs):
        [(name, _)] = Counter(name for name, _ in pairs).most_common(1)
        raise _Repeated(name)


_NAMES: Final = json.JSONDecoder(object_pairs_hook=_require_distinct)
