"""The state of a value that the JSON encoders do not see, or that equality does not compare.

msgspec and Pydantic read an object's raw storage, which lacks the expired fields of an ORM object and the
order of an ``OrderedDict``. ``encodable`` puts such state where they find it. Other state, such as the
``maxlen`` of a deque, has no JSON form, and ``lost_settings`` finds it.
"""

import copy
import functools
import gc
import inspect
import sys
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from datetime import UTC, datetime, time
from itertools import chain, repeat
from operator import is_
from types import MemberDescriptorType, NoneType
from typing import Any, Final, NamedTuple

import msgspec

from flowfabric.codec.errors import Unencodable
from flowfabric.codec.json_form import (
    field_keys,
    has_offset_seconds,
    is_pydantic,
    is_table_model,
    read_field,
    set_fields,
    zone_name,
)
from flowfabric.codec.roundtrip import paired_items
from flowfabric.codec.type_shapes import DEFAULT_FACTORIES

UNKNOWN = sentinel("UNKNOWN")
"""Stands for the decoded value if the reader's type is not known."""

_ATOMS: Final = frozenset({str, int, float, bool, NoneType})
_CONTAINERS: Final = frozenset({dict, list, tuple})
_PLAIN: Final = _ATOMS | _CONTAINERS
_COLLECTIONS: Final = (list, tuple, deque, AbstractSet)

_encode: Final = msgspec.json.Encoder().encode


class Loss(NamedTuple):
    """A setting that decoding does not restore.

    Attributes:
        message: what is lost, and how to avoid that.
        is_refused: whether an input with this setting is refused, instead of being sent with a warning.
    """

    message: str
    is_refused: bool = True


def has_hidden_state(value: Any) -> bool:
    """Return whether ``encodable`` or ``lost_settings`` may find anything in a value.

    Every encoded value is checked, so the parts of one class at one depth are examined together.
    """
    level = _below_plain_data(value)
    seen: dict[int, Any] = {}
    while kinds := set(map(type, level)) - _ATOMS:
        inner: list[Any] = []
        for kind in kinds:
            names = _stored_fields(kind)
            parts: list[Any] = [part for part in level if type(part) is kind and id(part) not in seen]
            if names is not None:
                if _descriptor_fields(kind) or is_table_model(kind):
                    return True
                if is_pydantic(kind):
                    inner += chain.from_iterable(_fields(part).values() for part in parts)
                else:
                    inner += [getattr(part, name, None) for name in names for part in parts]
            elif issubclass(kind, (datetime, time)):
                unusual = (part for part in parts if part.fold or part.tzinfo not in (None, UTC))
                if any(has_offset_seconds(part) or _time_loss(part) for part in unusual):
                    return True
            elif kind is not dict and issubclass(kind, (dict, deque)):
                return True
            elif issubclass(kind, Mapping):
                inner += chain(*parts, *map(kind.values, parts))
            elif issubclass(kind, _COLLECTIONS):
                inner += chain.from_iterable(parts)
            seen.update(zip(map(id, parts), parts, strict=True))
        level = inner
    return False


def encodable(value: Any) -> Any:
    """Return a stand-in whose raw storage holds what a program reads from a value, or else the value itself.

    Raises:
        Unencodable: a field cannot be read.
        RecursionError: the value contains itself.
    """
    kind: Any = type(value)
    if kind in _ATOMS:
        return value
    if isinstance(value, datetime):
        # An offset is written in whole minutes, which would move the instant.
        with suppress(OverflowError):  # `datetime.min` stands for no instant
            return value.astimezone(UTC) if has_offset_seconds(value) else value
        return value
    if _stored_fields(kind) is not None:
        return _encodable_record(value)
    if isinstance(value, Mapping):
        pairs = list(_items(value).items())
        old = list(dict.items(value)) if isinstance(value, dict) else pairs
        items = [(encodable(key), encodable(part)) for key, part in pairs]
        is_same = _are_identical([*chain(*old)], [*chain(*items)])
        return value if is_same else dict(items)
    if isinstance(value, _COLLECTIONS):
        parts = list(map(encodable, value))
        if not _are_identical(list(value), parts):
            return tuple(parts) if isinstance(value, tuple) else parts
    return value


def lost_settings(sent: Any, read: Any = UNKNOWN, path: str = "value") -> Iterator[Loss]:
    """Yield the settings of a value that its decoded form lacks.

    A part that is decoded as another type, such as a deque as a list, loses nothing: its reader asked for
    that type.
    """
    kind: Any = type(sent)
    if kind in _ATOMS:
        return
    if loss := _own_loss(sent, read):
        yield loss._replace(message=f"{path} {loss.message}")
    read_kind: Any = type(read)
    is_record, is_read_record = _stored_fields(kind) is not None, _stored_fields(read_kind) is not None
    if is_record or isinstance(sent, Mapping):
        parts = _fields(sent) if is_record else _items(sent)
        decoded = (
            dict.fromkeys(parts, UNKNOWN) if read is UNKNOWN else _fields(read) if is_read_record else read
        )
        if not isinstance(decoded, Mapping):
            return
        if is_record or is_read_record or len(decoded) != len(parts):
            items = [(key, part, decoded[key]) for key, part in parts.items() if key in decoded]
        else:
            items = paired_items(parts, decoded)
            for key, read_key in zip(parts, decoded, strict=True):
                yield from lost_settings(key, read if read is UNKNOWN else read_key, f"a key of {path}")
        for key, part, other in items:
            if type(part) not in _ATOMS:
                yield from lost_settings(part, other, f"{path}.{key}" if is_record else f"{path}[…]")
    elif isinstance(sent, _COLLECTIONS) and (read is UNKNOWN or isinstance(read, _COLLECTIONS)):
        others: Iterable[Any] = read if isinstance(read, _COLLECTIONS) else repeat(UNKNOWN)
        for index, (part, other) in enumerate(zip(sent, others, strict=False)):
            yield from lost_settings(part, other, f"{path}[{index}]")


def _below_plain_data(value: Any) -> list[Any]:
    """Return the first level of a value's parts that has more than built-in containers and JSON scalars.

    Most values have no such level, and this finds that out without a loop in Python over their parts.
    """
    level = [value]
    if type(value) in _CONTAINERS:
        try:
            _encode(value)  # It refuses a cycle, in which the loop below would never end.
        except Exception:  # noqa: BLE001 - reading a field may raise anything, and `encodable` reports it
            return level
        while level and _PLAIN.issuperset(map(type, level)):
            level = gc.get_referents(*level)
    return level


def _own_loss(sent: Any, read: Any) -> Loss | None:
    """Return the setting that a part itself loses, apart from its items and fields."""
    kind: Any = type(sent)
    is_unknown = read is UNKNOWN
    if isinstance(sent, (datetime, time)):
        return _time_loss(sent) if is_unknown or isinstance(read, (datetime, time)) else None
    if isinstance(sent, deque) and (is_unknown or isinstance(read, deque)):
        if sent.maxlen not in (None, getattr(read, "maxlen", None)):
            return Loss("loses its maxlen; use a list, and make the deque where it is read")
    elif isinstance(sent, defaultdict) and (is_unknown or isinstance(read, defaultdict)):
        expected = (None, *DEFAULT_FACTORIES) if is_unknown else (read.default_factory,)
        # A factory that the class's own code has set again, such as a lambda, is a new object each time.
        if sent.default_factory not in expected and expected[0] in (None, *DEFAULT_FACTORIES):
            return Loss("loses its default_factory; use a dict, and make the defaultdict where it is read")
    elif isinstance(sent, dict) and kind is not dict and kind is type(read):
        if sent.keys() == read.keys() and list(sent) != list(read):
            return Loss("loses the order of its keys; use a dict")
    elif is_table_model(kind) and (is_unknown or kind is type(read)):
        for name in _relationships(kind):
            if vars(sent).get(name):
                return Loss(f"loses its relationship {name!r}; use a model that has it as a field")
    return None


def _time_loss(value: datetime | time) -> Loss | None:
    if value.tzinfo is None:
        # `datetime.now()` sets `fold` for one hour of the year, and must not be refused in just that hour.
        return Loss("loses its fold; give it a time zone", is_refused=False) if value.fold else None
    if zone_name(value.tzinfo):
        return None
    year = (
        [value.replace(month=month, day=1) for month in range(1, 13)] if isinstance(value, datetime) else []
    )
    if has_offset_seconds(value) or len({day.utcoffset() for day in (value, *year)}) > 1:
        return Loss("loses its time zone; use a ZoneInfo or UTC")
    return None


def _encodable_record(record: Any) -> Any:
    kind: Any = type(record)
    missing = [name for name in _descriptor_fields(kind) if name not in vars(record)]
    loaded = {name: part for name in missing if (part := _load(record, name)) is not UNKNOWN}
    fields = _fields(record)
    new = {name: encodable(part) for name, part in (fields | loaded).items()}
    changed = {name: part for name, part in new.items() if name not in fields or part is not fields[name]}
    if not changed:
        return record
    # The copy of an ORM object shares its state with the original, so its setters must not run.
    record = copy.copy(record)
    direct = {name: changed.pop(name) for name in _descriptor_fields(kind) if name in changed}
    if direct:
        vars(record).update(direct)
    set_fields(record, changed)
    return record


def _load(record: Any, name: str) -> Any:
    """Read a field that is not loaded; a relationship that cannot be loaded is ``UNSET``, and so left out."""
    try:
        return read_field(record, name, UNKNOWN)
    except Unencodable:
        if name in _relationships(record.__class__):
            return msgspec.UNSET
        raise


def _fields(record: Any) -> dict[str, Any]:
    """Return the fields of a record that are written, without loading any."""
    kind: Any = type(record)
    names, indirect = _stored_fields(kind) or (), _descriptor_fields(kind)
    if is_pydantic(kind):
        stored = vars(record)
        return {name: stored[name] for name in names if name in stored} | (record.model_extra or {})
    return {
        name: vars(record)[name] if name in indirect else getattr(record, name, None)
        for name in names
        if name not in indirect or name in vars(record)
    }


def _items(mapping: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Return a mapping's items in the order of its iteration.

    A dict subclass keeps its stored values, because a multi-value dict's ``items`` give one per key.
    """
    if type(mapping) is dict or not isinstance(mapping, dict):
        return mapping
    stored = dict(dict.items(mapping))
    return {key: stored[key] if key in stored else mapping[key] for key in mapping}


def _are_identical(old: list[Any], new: list[Any]) -> bool:
    return len(old) == len(new) and all(map(is_, old, new, strict=True))


@functools.lru_cache(1_024)
def _stored_fields(kind: Any) -> tuple[str, ...] | None:
    """Return the names of the fields that a record class writes, or None for any other class."""
    if (keys := field_keys(kind)) is None:
        return None
    return tuple(name for name in keys if not (is_pydantic(kind) and kind.model_fields[name].exclude))


@functools.lru_cache(1_024)
def _descriptor_fields(kind: Any) -> tuple[str, ...]:
    """Return the fields that a descriptor provides, and that the instance dict may therefore lack."""
    if not kind.__dictoffset__:
        return ()
    attributes = {name: type(inspect.getattr_static(kind, name, None)) for name in _stored_fields(kind) or ()}
    return tuple(
        name
        for name, attribute in attributes.items()
        if hasattr(attribute, "__set__") and attribute is not MemberDescriptorType
    )


@functools.lru_cache(1_024)
def _relationships(kind: Any) -> list[str]:
    """Return the names of the relationships of a class that SQLAlchemy maps."""
    sqlalchemy = sys.modules.get("sqlalchemy")
    mapper = sqlalchemy and sqlalchemy.inspect(kind, raiseerr=False)
    return list(mapper.relationships.keys()) if mapper else []
