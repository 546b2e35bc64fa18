"""Slips: mistakes in a handler that the engine observes, and for which it holds the run back."""

from __future__ import annotations

from typing import NamedTuple


class Slip(NamedTuple):
    """The reason for a hold-back, and the effect of a waiver."""

    reason: str
    if_waived: str


def missing_await(call: str) -> Slip:
    """Describe a call whose coroutine the handler has dropped."""
    return Slip(
        f"{call} was called without `await`, so it has not run. Add `await`, or call `close()` on a "
        "coroutine that is not needed",
        f"the run continues without {call}",
    )
