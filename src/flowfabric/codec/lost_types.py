"""The search for a part of a value that JSON gives back as another class, because no type was declared.

The search only serves warnings, so it is bounded, and may miss a change late in a large value.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, Literal, NamedTuple

from flowfabric.codec.roundtrip import is_equal

VALUES_MAX: Final = 1_000
"""The number of values that a search compares. A container that is unchanged counts as one."""
SAMPLED_ITEMS: Final = 20
SAMPLED_KEYS: Final = 100


class Change(NamedTuple):
    """A value, or a dictionary's key, with the names of its classes before and after decoding."""

    part: Literal["value", "key"]
    before: str
    after: str


def first_change(value: Any, decoded: Any) -> Change | None:
    """Return the first part that decoding has changed, other than from a tuple to a list."""
    # Depth first, so that the columns of a table's first rows are reached within the bound.
    levels = [iter([(value, decoded)])]
    for _ in range(VALUES_MAX):
        while (pair := next(levels[-1], None)) is None:
            levels.pop()
            if not levels:
                return None
        before, after = pair
        if after is _RENAMED:
            return Change("key", type(before).__name__, "str")
        if is_equal(before, after):
            continue
        if isinstance(before, (list, tuple)) and isinstance(after, list) and len(before) == len(after):
            levels.append(zip(before, after, strict=True))
        elif isinstance(before, dict) and isinstance(after, dict):
            levels.append(_members(before, after))
        else:
            return Change("value", type(before).__name__, type(after).__name__)
    return None


def sample_of(value: Any, depth: int = 3) -> Any:
    """Return a value with only the first members of its outer lists and dicts, which is cheap to encode."""
    if depth and type(value) in (list, tuple):
        return [sample_of(item, depth - 1) for item in value[:SAMPLED_ITEMS]]
    if depth and type(value) is dict:
        return {key: sample_of(item, depth - 1) for key, item in islice(value.items(), SAMPLED_KEYS)}
    return value


_RENAMED = sentinel("_RENAMED")


def _members(before: dict[Any, Any], after: dict[Any, Any]) -> Iterator[tuple[Any, Any]]:
    """Pair each value with its decoded form, or its key with ``_RENAMED`` if that has become a text."""
    for key, value in before.items():
        yield (value, after[key]) if key in after else (key, _RENAMED)
