"""Suggestions for mistyped names."""

from collections.abc import Collection, Iterable
from typing import Final
lazy import difflib

NAMES_SHOWN: Final = 10


def similar_names(name: str, known: Iterable[str], similarity_min: float = 0.6) -> list[str]:
    """Return a list of the known name that is most like ``name``, or an empty list if none is close."""
    return difflib.get_close_matches(name, known, 1, similarity_min)


def unknown_name_warnings(names: Iterable[str], known: Collection[str], problem: str) -> list[str]:
    """Return a warning for each name that is not known. ``problem`` is a clause that ends before the name."""
    warnings = []
    for name in sorted(set(names).difference(known)):
        listed = ", ".join(map(repr, sorted(known)[:NAMES_SHOWN])) + ", ..." * (len(known) > NAMES_SHOWN)
        similar = similar_names(name, known)
        hint = f" Did you mean {similar[0]!r}?" if similar else f" Known: {listed}." * bool(known)
        warnings.append(f"{problem} {name!r}.{hint}")
    return warnings


def is_one_letter_apart(first: str, second: str) -> bool:
    """Return whether two names differ in at most one letter, which is added, replaced or moved."""
    common = sum(block.size for block in difflib.SequenceMatcher(None, first, second).get_matching_blocks())
    return max(len(first), len(second)) - common <= 1
