"""What a value loses on its way to a store and back.

JSON has no classes, and the author of a class may keep fields out of it. So what was sent and what is
read are compared part by part. A part that has merely come as another type is not lost: its reader has
asked for that type.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from typing import Any

from flowfabric.json_form import fields_of, is_sequence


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
