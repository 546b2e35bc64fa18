"""Proving that a re-run has picked another item from a recorded set, whose order differs between processes.

If a recorded call's arguments have changed, the items among them are replaced by the set's other items. If
that gives the recorded fingerprint, nothing but the pick has changed. No other change counts as evidence, so
batches of items, items inside objects, and sets that the handler builds itself go unnoticed.
"""

from __future__ import annotations

import functools
from collections.abc import Set as AbstractSet
from contextlib import suppress
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final

from flowfabric.codec.type_shapes import shape_of
from flowfabric.task.journal.bound_values import record_fields

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

EFFORT_MAX: Final = 200_000
"""The number of values that one run may visit while it looks for a proof."""
_TEXT_CHARS_PER_EFFORT: Final = 500
_DEPTH_MAX: Final = 3


class ReceivedSets:
    """The sets that a re-run of a handler has received."""

    def __init__(self) -> None:
        self._sets: list[frozenset[Any]] = []
        self._effort = 0

    def note(self, value: Any, kind: Any) -> None:
        """Remember the sets in a value that was decoded as ``kind``."""
        pending = [value] if kind is not Any and _may_hold_sets(kind) else []
        seen = set()
        for part in pending:
            if isinstance(part, AbstractSet):
                self._sets += [frozenset(part)] if len(part) > 1 else []
            elif id(part) not in seen:
                seen.add(id(part))
                fields = part if isinstance(part, dict) else record_fields(part)
                pending += part if isinstance(part, (list, tuple)) else (fields or {}).values()

    def with_other_picks(self, values: Sequence[Any]) -> Iterator[Sequence[Any]]:
        """Yield a call's values with an item replaced by another one of its set, in one place or in all."""
        for replacement in takewhile(self._has_effort_left, self._replacements(values)):
            yield replacement.apply(list(values))

    def _replacements(self, values: Sequence[Any]) -> Iterator[_Replacement]:
        for items in takewhile(self._has_effort_left, self._sets):
            for item in takewhile(self._has_effort_left, items):
                count = _Replacement(self, item, item, None).count_in(values)
                for other in items - {item} if count else ():
                    for place in (None, *range(count if count > 1 else 0)):
                        yield _Replacement(self, item, other, place)

    def _has_effort_left(self, _next: object) -> bool:
        return self._effort < EFFORT_MAX

    def spend(self, effort: int) -> None:
        """Count work against ``EFFORT_MAX``."""
        self._effort += effort


class _Replacement:
    """Replaces an item in plain data and inside its strings, at the numbered ``place`` or else everywhere."""

    def __init__(self, sets: ReceivedSets, item: Any, other: Any, place: int | None) -> None:
        self._sets, self._item, self._other, self._place = sets, item, other, place
        self._found = 0

    def count_in(self, values: Sequence[Any]) -> int:
        self.apply(list(values))
        return self._found

    def apply(self, value: Any, depth: int = _DEPTH_MAX) -> Any:
        kind, item = type(value), self._item
        self._sets.spend(1 + len(value) // _TEXT_CHARS_PER_EFFORT if kind in (str, bytes) else 1)
        if kind is type(item) and value == item:
            return self._other if self._is_chosen() else value
        if kind is str and isinstance(item, str) and isinstance(self._other, str) and item and item in value:
            return value.replace(item, self._other) if self._is_chosen() else value
        if depth and kind in (list, tuple):
            return [self.apply(part, depth - 1) for part in value]
        if depth and kind is dict:
            return {key: self.apply(part, depth - 1) for key, part in value.items()}
        return value

    def _is_chosen(self) -> bool:
        self._found += 1
        return self._place in (None, self._found - 1)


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
