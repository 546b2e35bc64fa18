"""Detection of duplicate and unknown keys in JSON objects, which a decoder would drop silently."""

from __future__ import annotations

import json
from collections import Counter
from functools import cache
from typing import TYPE_CHECKING, Any, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable


class _Repeated(Exception):
    """Raised inside the JSON decoder to report a repeated member name."""


def repeated_member(data: bytes, decoded: Any) -> str | None:
    """Return a key that occurs twice in one object of a JSON document, or None if there is no such key.

    Args:
        data: a valid JSON document.
        decoded: the decoded value of ``data``. It nearly always makes a second parse unnecessary.

    >>> repeated_member(b'{"a": {"b": 1, "b": 2}}', {"a": {"b": 2}})
    'b'
    """
    try:
        # A duplicate key is lost in decoding, so the re-encoded document has fewer colons than the original.
        # An escaped colon could hide that difference, so a document with a backslash is always parsed again.
        if b"\\" in data or data.count(b":") != msgspec.json.encode(decoded).count(b":"):
            _NAMES.decode(data.decode())
    except _Repeated as repeated:
        return str(repeated)
    except (ValueError, RecursionError):
        # The document is nested too deeply for this decoder. The depth limit will reject it later.
        return None
    return None


def unknown_member(decoded: Any, value: Any) -> str | None:
    """Return the path of a key in ``decoded`` that has no matching struct field in ``value``, or None.

    >>> class Point(msgspec.Struct):
    ...     x: int
    >>> unknown_member([{"x": 1}, {"x": 1, "z": 2}], [Point(1), Point(1)])
    '1.z'
    """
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
        if isinstance(part, (dict, list)) and (path := unknown_member(part, read)) is not None:
            return f"{name}.{path}"
    return None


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
