"""Slips: mistakes in a handler that the engine observes, and for which it holds the run back."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

lazy from flowfabric.reruns.calls import Call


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


class Lack(NamedTuple):
    """A change that a recorded step's arguments had when it ended, and that a re-run has not repeated.

    Another branch may have made the change while the step ran. The re-run then repeats it before the step
    returns, so a lack is tested again at each event until then.
    """

    slip: Slip
    call: Call
    remains: Callable[[], bool]
    concerns_rollback: Callable[[], bool]


def still_lacking(lacks: Sequence[Lack]) -> list[Lack]:
    """Return the lacks without those that another branch has mended in time."""
    return [lack for lack in lacks if lack.call.is_delivered or lack.remains()]
