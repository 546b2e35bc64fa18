"""Suggestions for mistyped names."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable


def similar_names(name: str, known: Iterable[str], similarity_min: float = 0.6) -> list[str]:
    """Return a list of the known name that is most like ``name``, or an empty list if none is close."""
    import difflib  # noqa: PLC0415 - only error messages need it

    return difflib.get_close_matches(name, known, 1, similarity_min)


def is_one_letter_apart(first: str, second: str) -> bool:
    """Return whether two names differ in at most one letter, which is added, replaced or moved."""
    import difflib  # noqa: PLC0415 - only error messages need it

    common = sum(block.size for block in difflib.SequenceMatcher(None, first, second).get_matching_blocks())
    return max(len(first), len(second)) - common <= 1
