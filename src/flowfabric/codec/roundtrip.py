"""Detecting and repairing the changes that a round trip through JSON makes to a value.

JSON does not record classes, and a class may exclude fields from its JSON. This module therefore compares the
original and the decoded value part by part. A part that only changed its type does not count as lost, because
the reader asked for the new type. If the reader's type also allows the original type, a label appended to the
JSON restores it (see ``core.payloads.payload_marks``).
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from datetime import datetime, time
from ipaddress import IPv4Interface, IPv6Interface
from typing import Any, Final, NamedTuple
lazy from zoneinfo import ZoneInfo

from flowfabric.codec.json_form import (
    field_keys,
    fields_of,
    has_offset_seconds,
    is_json_key,
    is_root_model,
    is_sequence,
    parse_json,
    with_fields,
    write_json,
    zone_name,
)
from flowfabric.codec.type_shapes import Form, Shape, collection_of, shape_of
from flowfabric.core.payloads.payload_marks import with_labels, without_class_tags

_STANDARD_SUBCLASSES: Final = (datetime, bool, IPv4Interface, IPv6Interface)
"""The standard library classes that are encoded differently from their base classes."""

_LEAVES: Final = frozenset({str, int, float, bool, type(None), datetime})

_ABSENT = sentinel("_ABSENT")
"""The placeholder for a part of a document that has no counterpart in the Python value."""


class Part(NamedTuple):
    """A value or key in a JSON document.

    Attributes:
        value: the corresponding part of the Python value.
        parsed: the part's parsed JSON.
        shapes: the types that the annotation allows at this position.
        is_key: whether the part is the key of a mapping.
    """

    value: Any
    parsed: Any
    shapes: tuple[Shape, ...]
    is_key: bool = False


def lost_part(sent: Any, read: Any, path: str = "value", *, is_exact: bool = False) -> str:
    """Find a part of a value that was lost in a round trip.

    Args:
        sent: the original value.
        read: the decoded value.
        path: the path of ``sent``, which prefixes the result.
        is_exact: whether ``sent`` is a field of an object that was decoded as its original class. The reader
            has then asked for no conversion, so the field is expected to be unchanged.

    Returns:
        The path of the lost part, such as ``value.items[0].name``, or an empty string if nothing was lost.
    """
    if is_equal(sent, read):
        return ""
    if _differs_in_size(sent, read):
        return path
    if hasattr(sent, "get_secret_value"):
        return "" if is_equal(sent.get_secret_value(), read) else path
    fields, read_fields = fields_of(sent), fields_of(read)
    parts: list[tuple[str, Any, Any]] = []
    if fields is not None and (read_fields is not None or isinstance(read, Mapping)):
        is_exact = type(sent) is type(read)
        decoded = read if read_fields is None else read_fields
        for name, part in fields.items():
            if name in decoded:
                parts.append((f"{path}.{name}", part, decoded[name]))
            elif read_fields is not None and part is not None:
                return f"{path}.{name}"
    elif isinstance(sent, Mapping) and read_fields is not None:
        parts = [
            (f"{path}.{name}", part, read_fields[name]) for name, part in sent.items() if name in read_fields
        ]
    elif isinstance(sent, Mapping) and isinstance(read, Mapping):
        parts = [(f"{path}[{key!r}]", part, decoded) for key, part, decoded in paired_items(sent, read)]
    elif is_sequence(sent) and is_sequence(read):
        pairs = zip(sent, read, strict=False)
        parts = [(f"{path}[{index}]", part, decoded) for index, (part, decoded) in enumerate(pairs)]
    elif is_exact and (read is None or type(sent) is type(read)):
        compare: Any = type(sent).__eq__
        # Instances of a class without `__eq__` are compared by identity, so being unequal does not mean that
        # data was lost.
        return "" if compare is object.__eq__ else path
    losses = (lost_part(part, decoded, name, is_exact=is_exact) for name, part, decoded in parts)
    return next(filter(None, losses), "")


def changed_class(sent: Any, read: Any, members: tuple[type[Any], ...]) -> tuple[Any, Any] | None:
    """Find a part of a value that was decoded as a different class without the reader's type requiring it.

    Args:
        sent: the original value.
        read: the decoded value.
        members: the classes in the unions of the reader's type, which JSON may not distinguish.

    Returns:
        The original and the decoded part, or None if no part changed its class.
    """
    fields, read_fields = fields_of(sent), fields_of(read)
    are_records = fields is not None and read_fields is not None
    is_other_member = any(isinstance(sent, kind) and not isinstance(read, kind) for kind in members)
    if is_other_member or (are_records and type(sent) is not type(read)):
        return sent, read
    if are_records:
        sent, read = fields, read_fields
    pairs: Iterable[tuple[Any, Any]] = ()
    if isinstance(sent, Mapping) and isinstance(read, Mapping):
        pairs = ((part, decoded) for _, part, decoded in paired_items(sent, read))
    elif is_sequence(sent) and is_sequence(read):
        pairs = zip(sent, read, strict=False)
    elif isinstance(sent, AbstractSet) and isinstance(read, AbstractSet):
        pairs = zip(sent - read, read - sent, strict=False)
    return next(filter(None, (changed_class(part, decoded, members) for part, decoded in pairs)), None)


def parts_in(value: Any, parsed: Any, shape: Shape) -> list[Part]:
    """List every value and key of a parsed document, in the order in which their labels are stored."""
    parts: list[Part] = []

    def collect(part: Part) -> Any:
        parts.append(part)
        return part.value

    replace_parts(Part(value, parsed, shape.members), collect)
    return parts


def zone_label(value: Any) -> str:
    """Return the label ``@<zone name>`` for a datetime or time whose zone has a name.

    Return an empty string for any other value.
    """
    name = zone_name(value.tzinfo) if isinstance(value, (datetime, time)) else ""
    return name and f"@{name}"


def with_zones(data: bytes, value: Any) -> bytes:
    """Append a time zone label to the JSON for each datetime or time in the value whose zone has a name."""
    with suppress(RecursionError):
        parts = parts_in(value, parse_json(without_class_tags(data)), shape_of(Any))
        return with_labels(data, [zone_label(part.value) for part in parts])
    return data


def class_label(sent: Part, read: Any) -> str:
    """Return the class name to store for a part of a value that was decoded as a different class.

    The name is that of a class that the part's annotation allows. Return an empty string if the part needs no
    such label.
    """
    value = sent.value
    if type(value) is type(read) or read is _ABSENT:
        return ""
    allowed = _classes(sent.shapes)
    kind = next((base for base in type(value).__mro__ if base in allowed), None)
    if kind is None:
        is_typed = bool(sent.shapes) and all(shape.form is not Form.ANY for shape in sent.shapes)
        is_changed = sent.is_key and is_typed and is_json_key(value) and type(read) is str
        return type(value).__qualname__ if is_changed else ""
    is_kept = type(read) is kind or (type(value) is not kind and is_equal(value, read))
    return "" if is_kept else kind.__qualname__


def restored(
    value: Any, parsed: Any, shape: Shape, labels: list[str], read: Callable[[Shape, Part], Any] | None
) -> Any:
    """Restore the classes and time zones named in a document's labels. Inapplicable labels are ignored.

    Args:
        value: the decoded value.
        parsed: the parsed document that ``value`` was decoded from.
        shape: the value's type. A label can select only a class that this type allows.
        labels: the document's labels.
        read: a function that decodes a part as a given type, or None to restore only time zones.
    """
    remaining = iter(labels)

    def restore(part: Part) -> Any:
        if not (label := next(remaining, "")):
            return part.value
        name, _, zone = label.partition("@")
        result = part.value
        if name and read is not None and result is not _ABSENT:
            for kind, member in _classes(part.shapes).items():
                if kind.__qualname__ == name:
                    with suppress(TypeError, ValueError, LookupError):
                        result = read(member, part)
                        break
        return in_zone(result, zone) if zone and isinstance(result, (datetime, time)) else result

    # Restoring copies objects, which some classes do not support. The value is then returned as it is.
    with suppress(Exception):
        return replace_parts(Part(value, parsed, shape.members), restore)
    return value


def _classes(shapes: tuple[Shape, ...]) -> dict[type[Any], Shape]:
    """Return the classes that a stored type label may name, each with its ``Shape``.

    Dataclasses, models and structs are excluded, because their class name is stored inside their JSON object.
    """
    forms = (Form.SCALAR, Form.ARRAY, Form.TUPLE, Form.MAPPING)
    named = {
        shape.origin: shape for shape in shapes if shape.form in forms and isinstance(shape.origin, type)
    }
    return {kind: shape_of(kind) for kind in _STANDARD_SUBCLASSES if kind.__base__ in named} | named


def in_zone(value: datetime | time, name: str) -> datetime | time:
    """Attach a time zone without changing the instant.

    If the zone is unknown, or its rules have changed, the value keeps its fixed offset.
    """
    with suppress(LookupError, ValueError, OSError, OverflowError):
        for fold in (0, 1):
            zoned = value.replace(tzinfo=ZoneInfo(name), fold=fold)
            if zoned.utcoffset() == value.utcoffset():
                return zoned
        # A datetime whose offset has seconds is stored in UTC.
        if isinstance(value, datetime) and not value.utcoffset():
            zoned = value.astimezone(ZoneInfo(name))
            if has_offset_seconds(zoned):
                return zoned
    return value


def replace_parts(
    whole: Part, replace: Callable[[Part], Any], replace_all: Callable[[Part], Any] | None = None
) -> Any:
    """Call ``replace`` on every part, outermost first, and return the value with the parts replaced.

    The number and order of the calls depend only on the JSON document. Containers are not mutated: a
    container is copied if any of its parts is replaced. ``replace_all`` may replace a list or a dict together
    with its parts, or return ``NotImplemented``.
    """
    kind: Any = type(whole.value)
    if kind in _LEAVES and not isinstance(whole.parsed, (dict, list)):
        return replace(whole)
    if replace_all is not None and kind in (dict, list) and (new := replace_all(whole)) is not NotImplemented:
        return new
    if is_root_model(kind):
        root = Part(whole.value.root, whole.parsed, _field_shapes(whole.shapes, kind).get("root", ()))
        new = replace_parts(root, replace, replace_all)
        return whole.value if new is root.value else with_fields(whole.value, {"root": new})
    value, parsed = replace(whole), whole.parsed
    if not isinstance(parsed, (dict, list)):
        return value

    kind = type(value)
    fields = fields_of(value)
    names: list[str] = []
    if fields is not None:
        by_key = {key: name for name, key in (field_keys(kind) or {}).items()}
        # A msgspec struct may be encoded as an array: any tag, and then one item for each field.
        tag = [""] * (getattr(getattr(kind, "__struct_config__", None), "tag", None) is not None)
        names = [by_key.get(key) or key for key in parsed] if isinstance(parsed, dict) else [*tag, *fields]
        is_whole = len(parsed) == len(names)
        shapes = _field_shapes(whole.shapes, kind)
        children = [(fields.get(name, _ABSENT), shapes.get(name, ())) for name in names] if is_whole else []
    else:
        children = _members(value, parsed, whole.shapes)
    is_matched = len(children) == len(parsed)
    if not is_matched:
        children = [(_ABSENT, ())] * len(parsed)

    is_mapping = is_matched and fields is None and isinstance(parsed, dict) and isinstance(value, Mapping)
    old_keys = _keys(value, parsed) if is_mapping else [_ABSENT] * len(parsed)
    key_shapes = tuple(
        key for shape in whole.shapes if shape.form is Form.MAPPING for key in shape.arguments[0].members
    )
    keys, items = [], []
    for old_key, entry, (item, item_shapes) in zip(old_keys, parsed, children, strict=True):
        is_member = isinstance(parsed, dict)
        keys.append(replace(Part(old_key, entry, key_shapes, is_key=True)) if is_member else old_key)
        inner = Part(item, parsed[entry] if is_member else entry, item_shapes)
        items.append(replace_parts(inner, replace, replace_all))

    changed = [
        index
        for index, (item, _) in enumerate(children)
        if items[index] is not item or keys[index] is not old_keys[index]
    ]
    if not changed:
        return value
    if fields is not None:
        return with_fields(value, {names[index]: items[index] for index in changed})
    if is_mapping:
        members = {key: item for key, item in zip(keys, items, strict=True) if item is not _ABSENT}
        return collection_of(kind, members, getattr(value, "default_factory", None))
    if kind is deque:
        return deque(items, value.maxlen)
    return kind._make(items) if hasattr(kind, "_make") else kind(items)


def _members(value: Any, parsed: Any, shapes: tuple[Shape, ...]) -> list[tuple[Any, tuple[Shape, ...]]]:
    """Return a mapping's values or a collection's items in JSON order, each with its allowed types."""
    if isinstance(parsed, dict) and isinstance(value, Mapping):
        items, keys, form = (
            [value.get(key, _ABSENT) for key in _keys(value, parsed)],
            list(parsed),
            Form.MAPPING,
        )
    elif isinstance(parsed, list) and is_sequence(value):
        items, keys, form = list(value), list(map(str, range(len(parsed)))), Form.ARRAY
    elif isinstance(parsed, list) and isinstance(value, AbstractSet):
        # A set's iteration order differs between processes, so match its items by their JSON text.
        with suppress(TypeError, ValueError, KeyError):
            by_text = {write_json(item): item for item in value}
            return _members([by_text[write_json(item)] for item in parsed], parsed, shapes)
        return []
    else:
        return []
    common = tuple(
        member for parent in shapes if parent.form is form for member in parent.arguments[-1].members
    )
    field_shapes: dict[str, tuple[Shape, ...]] = {}
    for shape in shapes:
        if shape.form is (Form.TUPLE if form is Form.ARRAY else Form.TYPED_DICT):
            for index, field in enumerate(shape.fields):
                key = str(index) if form is Form.ARRAY else field.key
                field_shapes[key] = field_shapes.get(key, ()) + field.shape.members
    return (
        [(item, common + field_shapes.get(key, ())) for item, key in zip(items, keys, strict=False)]
        if len(items) == len(keys)
        else []
    )


def _keys(mapping: Mapping[Any, Any], parsed: Iterable[str]) -> list[Any]:
    """Return a mapping's keys in the order in which they appear in its JSON.

    The mapping's own order is not always usable, because decoding a typed dict may reorder its keys or drop
    undeclared keys.
    """
    return list(parsed if all(type(key) is str and key in parsed for key in mapping) else mapping)


def _field_shapes(shapes: tuple[Shape, ...], kind: type[Any]) -> dict[str, tuple[Shape, ...]]:
    """Return the allowed types of each field of a dataclass, model or struct.

    Return ``{}`` if the annotation names no such class.
    """
    records = [member for member in shapes if member.form is Form.RECORD]
    with suppress(NameError):
        if records:
            shape = next((member for member in records if member.origin is kind), None) or shape_of(kind)
            return {field.name: field.shape.members for field in shape.fields}
    return {}


def _differs_in_size(sent: Any, read: Any) -> bool:
    if isinstance(sent, Mapping) and isinstance(read, Mapping):
        return len(read) < len(sent)
    return is_sequence(sent) and is_sequence(read) and len(sent) != len(read)


def paired_items(sent: Mapping[Any, Any], read: Mapping[Any, Any]) -> list[tuple[Any, Any, Any]]:
    """Return ``(key, original value, decoded value)`` for each key of a mapping.

    If decoding changed the type of the keys, the two mappings are matched by position.
    """
    if all(key in read for key in sent):
        return [(key, part, read[key]) for key, part in sent.items()]
    return [(key, part, decoded) for (key, part), decoded in zip(sent.items(), read.values(), strict=False)]


def is_equal(sent: Any, read: Any) -> bool:
    """Return whether two values are equal.

    NaN counts as equal to NaN. If the comparison raises an error, the values count as different.
    """
    try:
        return bool(sent == read) or (sent != sent and read != read)  # noqa: PLR0124
    except Exception:  # noqa: BLE001 - __eq__ may raise any exception, which does not make the value invalid
        return False
