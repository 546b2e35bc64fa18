"""Carrying the marks of a JSON payload over to an edited copy of it.

People see and edit plain JSON. The parts that they did not edit keep their classes, time zones and unset
fields. If an edit does not show which part became which, and that matters, it is refused.

Value labels also pass to edited and added parts, so that a corrected price is still a ``Decimal``.
"""

import json
import re
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import suppress
from decimal import Decimal
from typing import Final, NamedTuple

from flowfabric.core.payloads.payload_marks import (
    CLASS_KEY,
    UNSET,
    VALUE_LABEL,
    split_labels,
    with_labels,
    without_marks,
    without_value_labels,
)

COMPARISONS_MAX: Final = 10_000
"""How many pairs of an old and a new item are compared in one collection. A larger edit is refused."""
_TOKEN: Final = re.compile(rb'"(?:[^"\\]|\\.)*+"(?:\s*:)?|[{}\[\]]|[^\s,:{}\[\]"]+')


class _Part(NamedTuple):
    """A JSON value with its marks."""

    text: bytes
    """The value's JSON, or its opening bracket if it is an array or an object."""
    value: Hashable
    """The value without marks, for comparisons."""
    label: str
    tag: bytes = b""
    parts: tuple[_Part, ...] = ()
    keys: tuple[_Part, ...] = ()
    """An object's keys, in the order of ``parts``. Their text ends with the colon."""


def with_marks_of(original: bytes, edited: bytes) -> bytes:
    """Return an edited JSON document with the marks of the parts that it has kept from ``original``.

    Raises:
        ValueError: the marks cannot be assigned. The message begins with the path of the value.
    """
    marked = without_value_labels(original)
    try:
        if without_marks(marked, "json") != marked:
            labels: list[str] = []
            document = _written(_merged(_parsed(marked), _parsed(edited), "$"), labels)
            edited = with_labels(document, labels) if any(labels) else document
        return with_value_labels_of(original, edited)
    except RecursionError:
        raise ValueError("$: nested too deeply to be edited") from None


def with_value_labels_of(original: bytes, edited: bytes) -> bytes:
    """Return an edited JSON document with the value labels of the parts of ``original`` that it resembles.

    A part gets the label on which these agree, in this order: the equal parts in its column, the part at its
    place, and the whole column. A *column* is a path without its positions and its keys that have labels.
    """
    if without_value_labels(original) == original:
        return edited
    known: dict[Hashable, set[str]] = defaultdict(set)

    def learn(part: _Part, traits: list[Hashable]) -> str:
        own = part.label.partition("@")[0] if part.label.startswith(VALUE_LABEL) else ""
        for trait in traits:
            known[trait].add(own)
        return own

    labels: list[str] = []

    def assign(part: _Part, traits: list[Hashable]) -> str:
        own = next((min(known[trait]) for trait in traits if len(known[trait]) == 1), "")
        is_zone = part.label.startswith("@")
        labels.append(own.partition(" ")[0] + part.label if is_zone else part.label or own)
        return own

    _visit(_parsed(original), (), (), learn)
    _visit(_parsed(edited), (), (), assign)
    return with_labels(split_labels(edited)[0], labels) if any(labels) else edited


def _visit(
    part: _Part,
    place: tuple[Hashable, ...],
    column: tuple[Hashable, ...],
    label_of: Callable[[_Part, list[Hashable]], str],
) -> str:
    """Call ``label_of`` with each value and key and its traits, in order. Return the label of ``part``."""
    kind = type(part.value)
    label = label_of(part, [("value", column, part.value), ("place", place, kind), ("column", column, kind)])
    for index, item in enumerate(part.parts):
        if not part.keys:
            _visit(item, (*place, index), (*column, None), label_of)
            continue
        key = part.keys[index]
        has_label = _visit(key, (*place, key.value, ()), (*column, ()), label_of)
        _visit(item, (*place, key.value), (*column, None if has_label else key.value), label_of)
    return label


def _parsed(data: bytes) -> _Part:
    document, labels = split_labels(data)
    tokens = iter(_TOKEN.findall(document))
    return _read(next(tokens), tokens, iter(labels))


def _read(token: bytes, tokens: Iterator[bytes], labels: Iterator[str]) -> _Part:
    label, tag, keys, parts = next(labels, ""), b"", [], []
    if token.startswith(b'"'):
        return _Part(token, json.loads(token.removesuffix(b":").decode()), label)
    if token not in b"[{":
        with suppress(ArithmeticError):
            if (number := Decimal(token.decode())).is_finite():
                return _Part(token, number, label)
        return _Part(token, ("constant", token), label)
    while (following := next(tokens)) not in b"]}":
        if following == CLASS_KEY + b":":
            tag = next(tokens)
            continue
        if token == b"{":
            keys.append(_read(following, tokens, labels))
            following = next(tokens)
        parts.append(_read(following, tokens, labels))
    values = tuple(part.value for part in parts)
    value = values if token == b"[" else frozenset(zip((key.value for key in keys), values, strict=True))
    return _Part(token, value, label, tag, tuple(parts), tuple(keys))


def _written(part: _Part, labels: list[str]) -> bytes:
    labels.append(part.label)
    if part.text == b"[":
        return b"[" + b",".join([_written(item, labels) for item in part.parts]) + b"]"
    if part.text != b"{":
        return part.text
    members = [CLASS_KEY + b":" + part.tag] if part.tag else []
    for key, member in zip(part.keys, part.parts, strict=True):
        members.append(_written(key, labels) + _written(member, labels))
    return b"{" + b",".join(members) + b"}"


def _merged(old: _Part, new: _Part, path: str) -> _Part:
    """Return ``new`` with the marks of ``old``, of which it is an edit."""
    if old.text == new.text == b"[":
        return new._replace(label=old.label, parts=_merged_items(old.parts, new.parts, path))
    if not old.text == new.text == b"{":
        return new._replace(label=old.label) if old.value == new.value else new
    before = {key.value: (key, part) for key, part in zip(old.keys, old.parts, strict=True)}
    names = {key.value for key in new.keys}
    added = [part for key, part in zip(new.keys, new.parts, strict=True) if key.value not in before]
    if added and old.tag and not new.tag:
        raise ValueError(f"{path}: fields cannot be added to this {json.loads(old.tag)}")
    renamed = iter(_matched([part for name, (_, part) in before.items() if name not in names], added, path))
    keys, parts = [], []
    for key, part in zip(new.keys, new.parts, strict=True):
        if key.value not in before:
            keys.append(key)
            parts.append(next(renamed))
            continue
        old_key, old_part = before[key.value]
        # A field that was edited has been set.
        text = old_key.text if old_part.value == part.value else old_key.text.replace(UNSET + b":", b":")
        keys.append(old_key._replace(text=text))
        parts.append(_merged(old_part, part, f"{path}.{key.value}"))
    return new._replace(label=old.label, tag=new.tag or old.tag, keys=tuple(keys), parts=tuple(parts))


def _merged_items(old: tuple[_Part, ...], new: tuple[_Part, ...], path: str) -> tuple[_Part, ...]:
    """Match items by position if they were only edited in place, or only appended, and else by value."""
    pairs = list(zip(old, new, strict=False))
    changed = [(one.value, other.value) for one, other in pairs if one.value != other.value]
    has_moved = not {before for before, _ in changed}.isdisjoint(after for _, after in changed)
    if (len(old) == len(new) and not has_moved) or (len(old) < len(new) and not changed):
        return *(_merged(*pair, f"{path}[{index}]") for index, pair in enumerate(pairs)), *new[len(old) :]
    return tuple(_matched(list(old), list(new), path))


def _matched(old: list[_Part], new: list[_Part], path: str) -> list[_Part]:
    """Give each new item the marks on which all old items that it may come from agree."""
    unclear = ValueError(
        f"{path}: the items have classes, time zones or unset fields that are not shown, and this edit does "
        "not tell which item is which; edit items in place, or only add, remove and move them"
    )
    by_value: dict[Hashable, deque[_Part]] = defaultdict(deque)
    for item in old:
        by_value[item.value].append(item)
    if any(len(set(by_value[value])) > 1 for value in {item.value for item in new}):
        raise unclear
    originals = [by_value[item.value].popleft() if by_value[item.value] else None for item in new]

    # A new item without an equal original was either added, or edited from one of the leftover old items.
    unmatched_count = originals.count(None)
    leftovers = [item for items in by_value.values() for item in items]
    marked_leftovers = [item for item in leftovers if _has_marks(item)]
    if len(marked_leftovers) * unmatched_count > COMPARISONS_MAX:
        raise unclear
    has_added_item = unmatched_count > len(leftovers)
    has_unmarked_leftover = len(marked_leftovers) < len(leftovers)

    items = []
    for item, original in zip(new, originals, strict=True):
        if original is not None:
            items.append(_merged(original, item, f"{path}[]"))
            continue
        candidates = {_merged(leftover, item, f"{path}[]") for leftover in marked_leftovers}
        if has_added_item or has_unmarked_leftover:
            candidates.add(item)  # In both cases, the item may inherit no marks.
        if len({_marked_text(one) for one in candidates}) > 1:
            raise unclear
        items.append(candidates.pop())
    return items


def _marked_text(part: _Part) -> tuple[bytes, tuple[str, ...]]:
    labels: list[str] = []
    return _written(part, labels), tuple(labels)


def _has_marks(part: _Part) -> bool:
    text, labels = _marked_text(part)
    return any(labels) or without_marks(text, "json") != text
