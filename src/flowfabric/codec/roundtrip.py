"""What a value loses on its way to a store and back.

JSON has no classes, and the author of a class may keep fields out of it. So what was sent and what is
read are compared part by part. A part that has merely come as another type is not lost: its reader has
asked for that type. Where the type allows what was sent, a label restores it (``core.payload_marks``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from datetime import datetime, time
from ipaddress import IPv4Interface, IPv6Interface
from typing import Any, Final, NamedTuple

from flowfabric.codec.json_form import (
    field_keys,
    fields_of,
    is_json_key,
    is_root_model,
    is_sequence,
    with_fields,
    write_json,
    zone_class,
)
from flowfabric.codec.type_shapes import Form, Shape, collection_of, shape_of

_STANDARD_SUBCLASSES: Final = (datetime, bool, IPv4Interface, IPv6Interface)
"""The classes of the standard library that are written differently from their bases."""

_LEAVES: Final = frozenset({str, int, float, bool, type(None), datetime})

_ABSENT: Final = object()
"""In the place of a part of a document that the value does not have."""


class Part(NamedTuple):
    """A value or a key of a document.

    Attributes:
        value: what it stands for in the Python value.
        parsed: its JSON, parsed.
        shapes: the types that the annotation allows here.
        is_key: whether it is the key of a mapping.
    """

    value: Any
    parsed: Any
    shapes: tuple[Shape, ...]
    is_key: bool = False


def lost_part(sent: Any, read: Any, where: str = "value", *, is_exact: bool = False) -> str:
    """Find a part of a value that did not come back.

    Args:
        sent: the value.
        read: what has come back of it.
        where: its name.
        is_exact: whether it is a field of something that has come back as its own class, so that
            nobody has asked for anything else.

    Returns:
        The path of the part, such as ``value.items[0].name``; empty if all is there.
    """
    if is_equal(sent, read):
        return ""
    if _differs_in_size(sent, read):
        return where
    if hasattr(sent, "get_secret_value"):
        return "" if is_equal(sent.get_secret_value(), read) else where
    fields, found = fields_of(sent), fields_of(read)
    parts: list[tuple[str, Any, Any]] = []
    if fields is not None and (found is not None or isinstance(read, Mapping)):
        is_exact = type(sent) is type(read)
        came = read if found is None else found
        for name, part in fields.items():
            if name in came:
                parts.append((f"{where}.{name}", part, came[name]))
            elif found is not None and part is not None:
                return f"{where}.{name}"
    elif isinstance(sent, Mapping) and found is not None:
        parts = [(f"{where}.{name}", part, found[name]) for name, part in sent.items() if name in found]
    elif isinstance(sent, Mapping) and isinstance(read, Mapping):
        parts = [(f"{where}[{key!r}]", part, came) for key, part, came in _items(sent, read)]
    elif is_sequence(sent) and is_sequence(read):
        pairs = zip(sent, read, strict=False)
        parts = [(f"{where}[{place}]", part, came) for place, (part, came) in enumerate(pairs)]
    elif is_exact and (read is None or type(sent) is type(read)):
        compare: Any = type(sent).__eq__
        return "" if compare is object.__eq__ else where  # most classes know no equals
    losses = (lost_part(part, came, name, is_exact=is_exact) for name, part, came in parts)
    return next(filter(None, losses), "")


def changed_class(sent: Any, read: Any, members: tuple[type[Any], ...]) -> tuple[Any, Any] | None:
    """Find a part of a value that has come back as another class without its reader asking for that.

    Args:
        sent: the value.
        read: what has come back of it.
        members: the classes in the unions of the reader's type, which JSON may not tell apart.

    Returns:
        The part, and what has come back of it; None if there is none.
    """
    fields, found = fields_of(sent), fields_of(read)
    are_records = fields is not None and found is not None
    is_other_member = any(isinstance(sent, kind) and not isinstance(read, kind) for kind in members)
    if is_other_member or (are_records and type(sent) is not type(read)):
        return sent, read
    if are_records:
        sent, read = fields, found
    pairs: Iterable[tuple[Any, Any]] = ()
    if isinstance(sent, Mapping) and isinstance(read, Mapping):
        pairs = ((part, came) for _, part, came in _items(sent, read))
    elif is_sequence(sent) and is_sequence(read):
        pairs = zip(sent, read, strict=False)
    elif isinstance(sent, AbstractSet) and isinstance(read, AbstractSet):
        pairs = zip(sent - read, read - sent, strict=False)
    return next(filter(None, (changed_class(part, came, members) for part, came in pairs)), None)


def parts_in(value: Any, parsed: Any, shape: Shape) -> list[Part]:
    """List every value and key of a parsed document, in the order of its labels."""
    found: list[Part] = []

    def collect(part: Part) -> Any:
        found.append(part)
        return part.value

    _replace_parts(Part(value, parsed, shape.members), collect)
    return found


def zone_label(value: Any) -> str:
    """The label of a time with a ``ZoneInfo``; empty for any other value."""
    zone: Any = value.tzinfo if isinstance(value, (datetime, time)) else None
    return f"@{zone.key}" if isinstance(zone, zone_class() or ()) and zone.key else ""


def class_label(sent: Part, read: Any) -> str:
    """Name the class of a part that its annotation allows, but that has come back as another; else empty."""
    value = sent.value
    if type(value) is type(read) or read is _ABSENT:
        return ""
    allowed = _classes(sent.shapes)
    kind = next((base for base in type(value).__mro__ if base in allowed), None)
    if kind is None:
        is_typed = bool(sent.shapes) and all(one.form is not Form.ANY for one in sent.shapes)
        is_changed = sent.is_key and is_typed and is_json_key(value) and type(read) is str
        return type(value).__qualname__ if is_changed else ""
    is_kept = type(read) is kind or (type(value) is not kind and is_equal(value, read))
    return "" if is_kept else kind.__qualname__


def restored(
    value: Any, parsed: Any, shape: Shape, labels: list[str], read: Callable[[Shape, Part], Any] | None
) -> Any:
    """Return a value with the classes and zones that its labels name. One that does not fit is ignored.

    Args:
        value: what was read.
        parsed: its document.
        shape: its type. A label selects only among the classes that this allows.
        labels: those of the document.
        read: reads a part as a type; None to restore only zones.
    """
    remaining = iter(labels)

    def restore(part: Part) -> Any:
        if not (label := next(remaining, "")):
            return part.value
        name, _, zone = label.partition("@")
        found = part.value
        if name and read is not None and found is not _ABSENT:
            for kind, member in _classes(part.shapes).items():
                if kind.__qualname__ == name:
                    with suppress(TypeError, ValueError, LookupError):
                        found = read(member, part)
                        break
        return _in_zone(found, zone) if zone and isinstance(found, (datetime, time)) else found

    with suppress(Exception):  # a class may refuse to be copied; its value is still better than none
        return _replace_parts(Part(value, parsed, shape.members), restore)
    return value


def _classes(shapes: tuple[Shape, ...]) -> dict[type[Any], Shape]:
    """The classes that a label may name, each with the type that reads it. Records have class tags."""
    forms = (Form.SCALAR, Form.ARRAY, Form.TUPLE, Form.MAPPING)
    named = {one.origin: one for one in shapes if one.form in forms and isinstance(one.origin, type)}
    return {kind: shape_of(kind) for kind in _STANDARD_SUBCLASSES if kind.__base__ in named} | named


def _in_zone(value: datetime | time, name: str) -> datetime | time:
    """The instant never changes: if the zone is unknown, or its rules have changed, the offset stays."""
    from zoneinfo import ZoneInfo  # noqa: PLC0415 - few programs need it

    with suppress(LookupError, ValueError, OSError):
        for fold in (0, 1):
            zoned = value.replace(tzinfo=ZoneInfo(name), fold=fold)
            if zoned.utcoffset() == value.utcoffset():
                return zoned
    return value


def _replace_parts(whole: Part, replace: Callable[[Part], Any]) -> Any:
    """Call a function for every part, outer ones first, and return the value with its results.

    The number and order of the calls depend only on the document. What contains a replaced part is copied.
    """
    kind: Any = type(whole.value)
    if kind in _LEAVES and not isinstance(whole.parsed, (dict, list)):
        return replace(whole)
    if is_root_model(kind):
        root = Part(whole.value.root, whole.parsed, _field_shapes(whole.shapes, kind).get("root", ()))
        new = _replace_parts(root, replace)
        return whole.value if new is root.value else with_fields(whole.value, {"root": new})
    value, parsed = replace(whole), whole.parsed
    if not isinstance(parsed, (dict, list)):
        return value

    kind = type(value)
    fields = fields_of(value)
    names: list[str] = []
    if fields is not None:
        by_key = {key: name for name, key in (field_keys(kind) or {}).items()}
        is_whole = isinstance(parsed, dict) or len(parsed) == len(fields)  # a struct may be an array
        names = [by_key.get(key) or key for key in parsed] if isinstance(parsed, dict) else list(fields)
        shapes = _field_shapes(whole.shapes, kind)
        found = [(fields.get(name, _ABSENT), shapes.get(name, ())) for name in names] if is_whole else []
    else:
        found = _members(value, parsed, whole.shapes)
    is_matched = len(found) == len(parsed)
    if not is_matched:
        found = [(_ABSENT, ())] * len(parsed)

    is_mapping = is_matched and fields is None and isinstance(parsed, dict) and isinstance(value, Mapping)
    old_keys = _keys(value, parsed) if is_mapping else [_ABSENT] * len(parsed)
    key_shapes = tuple(
        key for one in whole.shapes if one.form is Form.MAPPING for key in one.arguments[0].members
    )
    keys, items = [], []
    for old_key, entry, (item, item_shapes) in zip(old_keys, parsed, found, strict=True):
        is_member = isinstance(parsed, dict)
        keys.append(replace(Part(old_key, entry, key_shapes, is_key=True)) if is_member else old_key)
        items.append(_replace_parts(Part(item, parsed[entry] if is_member else entry, item_shapes), replace))

    changed = [
        at for at, (item, _) in enumerate(found) if items[at] is not item or keys[at] is not old_keys[at]
    ]
    if not changed:
        return value
    if fields is not None:
        return with_fields(value, {names[at]: items[at] for at in changed})
    if is_mapping:
        return collection_of(
            kind, {key: item for key, item in zip(keys, items, strict=True) if item is not _ABSENT}
        )
    return kind._make(items) if hasattr(kind, "_make") else kind(items)


def _members(value: Any, parsed: Any, shapes: tuple[Shape, ...]) -> list[tuple[Any, tuple[Shape, ...]]]:
    """The values of a mapping or the items of a collection in the order of its JSON, each with its types."""
    if isinstance(parsed, dict) and isinstance(value, Mapping):
        items, keys, form = (
            [value.get(key, _ABSENT) for key in _keys(value, parsed)],
            list(parsed),
            Form.MAPPING,
        )
    elif isinstance(parsed, list) and is_sequence(value):
        items, keys, form = list(value), list(map(str, range(len(parsed)))), Form.ARRAY
    elif isinstance(parsed, list) and isinstance(value, AbstractSet):
        with suppress(
            TypeError, ValueError, KeyError
        ):  # a set has the order of its JSON only where it was written
            by_text = {write_json(item): item for item in value}
            return _members([by_text[write_json(item)] for item in parsed], parsed, shapes)
        return []
    else:
        return []
    common = tuple(member for one in shapes if one.form is form for member in one.arguments[-1].members)
    own: dict[str, tuple[Shape, ...]] = {}
    for shape in shapes:
        if shape.form is (Form.TUPLE if form is Form.ARRAY else Form.TYPED_DICT):
            for at, field in enumerate(shape.fields):
                key = str(at) if form is Form.ARRAY else field.key
                own[key] = own.get(key, ()) + field.shape.members
    return (
        [(item, common + own.get(key, ())) for item, key in zip(items, keys, strict=False)]
        if len(items) == len(keys)
        else []
    )


def _keys(mapping: Mapping[Any, Any], parsed: Iterable[str]) -> list[Any]:
    """The keys in the order of the JSON. A typed dict may be read in another, and without undeclared keys."""
    return list(parsed if all(type(key) is str and key in parsed for key in mapping) else mapping)


def _field_shapes(shapes: tuple[Shape, ...], kind: type[Any]) -> dict[str, tuple[Shape, ...]]:
    """The types of a record's fields; none where the annotation names no record, so that it is plain data."""
    records = [one for one in shapes if one.form is Form.RECORD]
    with suppress(NameError):
        if records:
            shape = next((one for one in records if one.origin is kind), None) or shape_of(kind)
            return {field.name: field.shape.members for field in shape.fields}
    return {}


def _differs_in_size(sent: Any, read: Any) -> bool:
    if isinstance(sent, Mapping) and isinstance(read, Mapping):
        return len(read) < len(sent)
    return is_sequence(sent) and is_sequence(read) and len(sent) != len(read)


def _items(sent: Mapping[Any, Any], read: Mapping[Any, Any]) -> list[tuple[Any, Any, Any]]:
    """Each key with its value before and after. Keys that have changed their type are matched by order."""
    if all(key in read for key in sent):
        return [(key, part, read[key]) for key, part in sent.items()]
    return [(key, part, came) for (key, part), came in zip(sent.items(), read.values(), strict=False)]


def is_equal(sent: Any, read: Any) -> bool:
    """Whether two values are the same, as far as that can be told. NaN is NaN."""
    try:
        return bool(sent == read) or (sent != sent and read != read)  # noqa: PLR0124
    except Exception:  # noqa: BLE001 - whatever a class does when it is compared, it is no fault of the value
        return False
