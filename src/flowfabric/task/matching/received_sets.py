"""Proving that a re-run has picked another item from a recorded set, whose order differs between processes.

If a recorded call's arguments have changed, the items among them are replaced by the set's other items. If
that gives the recorded fingerprint, nothing but the pick has changed. No other change counts as evidence, so
batches of items, items inside objects, and sets that the handler builds itself go unnoticed.

Looser evidence would stop correct handlers, and a set subclass with a fixed order would change the type of
results.
"""

import bisect
import functools
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from enum import Enum
from typing import Any, Final

from flowfabric.codec.type_shapes import shape_of
from flowfabric.task.matching.fingerprints import encoded
from flowfabric.task.matching.user_values import items_of, members_of, record_fields
from flowfabric.util.classes import is_a

EFFORT_MAX: Final = 500_000
"""The bytes of arguments that one run may go through for the calls of one name, in search of a proof."""
RUN_EFFORT_MAX: Final = 10 * EFFORT_MAX
"""The bytes of arguments that one run may go through for all its calls together."""
_EFFORT_PER_TRY: Final = 50
_DEPTH_MAX: Final = 3


@functools.lru_cache(1_024)
def searched_calls(_execution_id: str, _release: str) -> set[int]:
    """Return the recorded fingerprints that this process has searched in vain. Its sets keep their order."""
    return set()


class ReceivedSets:
    """The sets of strings and enum members that a re-run of a handler has received, smallest first.

    A set of numbers has the same order in every process.
    """

    def __init__(self) -> None:
        self._sets: list[frozenset[str | Enum]] = []
        self._effort: Counter[str] = Counter()
        self._total_effort = 0

    def __bool__(self) -> bool:
        return bool(self._sets)

    def note(self, value: Any, kind: Any) -> None:
        """Remember the sets in a value that was decoded as ``kind``."""
        pending = [value] if kind is not Any and _may_hold_sets(kind) else []
        seen = set()
        for part in pending:
            if issubclass(type(part), (set, frozenset)):
                if len(items := frozenset(one for one in members_of(part) if is_a(one, (str, Enum)))) > 1:
                    bisect.insort(self._sets, items, key=len)
            elif id(part) not in seen:
                seen.add(id(part))
                fields = items_of(part) if issubclass(type(part), dict) else record_fields(part)
                inner = members_of(part) if issubclass(type(part), (list, tuple)) else (fields or {}).values()
                pending += [one for one in inner if type(one) not in (str, int, float)]

    def with_other_picks(self, name: str, values: Sequence[Any]) -> Iterator[Sequence[Any]]:
        """Yield a call's values with an item replaced by another one of its set, in one place or in all."""
        if self._effort[name] > EFFORT_MAX or self._total_effort > RUN_EFFORT_MAX:
            return
        effort = _EFFORT_PER_TRY + len(data := encoded(values))
        for changed in self._tries(list(values), data.decode(errors="replace")):
            self._effort[name] += effort
            self._total_effort += effort
            if self._effort[name] > EFFORT_MAX:
                return
            if changed is not None:
                yield changed

    def _tries(self, values: list[Any], text: str) -> Iterator[list[Any] | None]:
        """Yield the changed values, and None for each search for an item."""
        for items in self._sets:
            for item in items:
                yield None
                if _text_of(item) not in text:
                    continue
                (search := _Replacement(item, item, None)).apply(values)
                for other in items - {item} if search.found else ():
                    for place in (None, *range(search.found if search.found > 1 else 0)):
                        yield _Replacement(item, other, place).apply(values)


class _Replacement:
    """Replaces an item in plain data and inside its strings, at the numbered ``place`` or else everywhere."""

    def __init__(self, item: str | Enum, other: str | Enum, place: int | None) -> None:
        self._item, self._other, self._place = item, other, place
        self._text, self._other_text = _text_of(item), _text_of(other)
        self.found = 0

    def apply(self, value: Any, depth: int = _DEPTH_MAX) -> Any:
        kind = type(value)
        if value is self._item or (kind is str and value == self._text != ""):
            return self._other if self._is_chosen() else value
        if kind is str and self._text and self._text in value:
            return re.sub(rf"(?<![^\W_]){re.escape(self._text)}(?![^\W_])", self._word, value)
        if depth and kind in (list, tuple):
            return [self.apply(part, depth - 1) for part in value]
        if depth and kind is dict:
            return {self.apply(key, 0): self.apply(part, depth - 1) for key, part in value.items()}
        return value

    def _word(self, match: re.Match[str]) -> str:
        return self._other_text if self._is_chosen() else match[0]

    def _is_chosen(self) -> bool:
        self.found += 1
        return self._place in (None, self.found - 1)


def _text_of(item: str | Enum) -> str:
    """Return an item's text, or an empty string for an enum member whose value is not a string."""
    text = item if type(item) is str or not isinstance(item, Enum) else item._value_
    return text if isinstance(text, str) else ""


def _may_hold_sets(kind: Any) -> bool:
    try:
        return _has_set_type(kind)
    except TypeError:  # an annotation may be unhashable
        return _has_set_type.__wrapped__(kind)


@functools.lru_cache(4_096)
def _has_set_type(kind: Any) -> bool:
    with suppress(NameError):
        origins = (shape.origin for shape in shape_of(kind).reachable(into_models=True))
        return any(isinstance(origin, type) and issubclass(origin, AbstractSet) for origin in origins)
    return False
