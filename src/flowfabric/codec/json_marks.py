"""Annotating a value's JSON with class names and with the Pydantic fields that were not set.

This module adds these marks when encoding, and restores the unset fields after decoding.
``core.payloads.payload_marks`` defines the format of the marks.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from typing import Any, Final

import msgspec

from flowfabric.codec.json_form import (
    field_keys,
    fields_of,
    is_model,
    is_root_model,
    is_sequence,
    parse_json,
    records_in,
)
from flowfabric.core.payloads.payload_marks import CLASS_KEY, UNSET, without_class_tags

_TOKENS: Final = re.compile(rb'("[^"\\]*+(?:\\.[^"\\]*+)*+")(:?)|\{(\})?|\}')
"""A pattern for a JSON string (with its colon, if it is a key), or the start or end of an object."""


def add_marks(data: bytes, value: Any, is_tagged: Callable[[Any], bool] | None = None) -> bytes:
    """Mark the unset fields of every Pydantic model in a value's JSON, leaving all other bytes unchanged.

    Args:
        data: the value's JSON.
        value: the value that ``data`` encodes.
        is_tagged: a predicate that selects the dataclasses, models and structs whose class name is added to
            their JSON. It is called for an outer object before the objects nested in it.
    """
    if is_tagged is None and not any(map(_unset_keys, records_in(value))):
        return data
    repeats = []

    def members(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        unique = dict(pairs)
        repeats.append(len(unique) < len(pairs))
        return unique

    parsed = json.loads(data, object_pairs_hook=members)
    # Marks are positioned by counting JSON objects. Duplicate keys make that count wrong, so return the data
    # without marks.
    if any(repeats):
        return data
    records = (record for record, _ in _objects(value, parsed, in_sets=True))
    unset_keys: list[set[str]] = []

    def mark(token: re.Match[bytes]) -> bytes:
        text, colon, closed = token.groups()
        if text:
            is_unset = colon and unset_keys[-1] and parse_json(text) in unset_keys[-1]
            return text + UNSET + colon if is_unset else token[0]
        if token[0] == b"}":
            unset_keys.pop()
            return token[0]
        record = next(records)
        if not closed:
            unset_keys.append(_unset_keys(record))
        if record is None or is_tagged is None or not is_tagged(record):
            return token[0]
        return b"{" + CLASS_KEY + b":" + msgspec.json.encode(type(record).__qualname__) + (closed or b",")

    return _TOKENS.sub(mark, data)


def restore_unset(value: Any, data: bytes) -> None:
    """Remove the fields that ``data`` marks as unset from ``model_fields_set`` of the decoded models."""
    # An unset field is marked with whitespace, which the parser ignores. Replace the whitespace with a NUL at
    # the end of the field's key, so that it survives parsing.
    parsed = parse_json(without_class_tags(data).replace(b'"' + UNSET + b":", rb'\u0000":'))
    for record, members in _objects(value, parsed, in_sets=False):
        if is_model(record):
            unset = {name for name, key in _model_keys(record).items() if f"{key}\0" in members}
            record.model_fields_set.difference_update(unset)


def _unset_keys(record: Any) -> set[str]:
    if not is_model(record):
        return set()
    set_fields = record.model_fields_set
    return {key for name, key in _model_keys(record).items() if name not in set_fields}


def _model_keys(model: Any) -> dict[str, str]:
    kind: Any = type(model)
    return {name: name for name in model.model_extra or ()} | (field_keys(kind) or {})


def _objects(value: Any, parsed: Any, *, in_sets: bool) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield every JSON object of a parsed document, in order, with the Python object that it encodes.

    The Python object is None unless it is a dataclass, model, struct or attrs instance. With ``in_sets``, the
    items of sets are matched too. Use that only when encoding, because a set iterates in the order of its
    JSON only in the process that encoded it.
    """
    kind: Any = type(value)
    if is_root_model(kind):
        yield from _objects(value.root, parsed, in_sets=in_sets)
        return
    parts: list[Any] = []
    if isinstance(parsed, dict):
        if (fields := fields_of(value)) is not None:
            keys = field_keys(kind) or {}
            by_key = {keys.get(name, name): part for name, part in fields.items()}
            parts = [by_key.get(key.removesuffix("\0")) for key in parsed]
        elif isinstance(value, Mapping):
            is_by_key = all(key in value for key in parsed)
            parts = [value[key] for key in parsed] if is_by_key else list(value.values())
        yield (None if fields is None else value), parsed
        items = list(parsed.values())
    elif isinstance(parsed, list):
        if is_sequence(value) or (in_sets and isinstance(value, AbstractSet)):
            parts = list(value)
        items = parsed
    else:
        return
    for index, item in enumerate(items):
        if isinstance(item, (dict, list)):
            yield from _objects(parts[index] if len(parts) == len(items) else None, item, in_sets=in_sets)
