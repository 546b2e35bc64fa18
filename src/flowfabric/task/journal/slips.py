"""Slips: mistakes in a handler that the engine observes, and for which it holds the run back."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from flowfabric.task.journal.journal import Journal


class Slip(NamedTuple):
    """The reason for a hold-back, and the effect of a waiver."""

    reason: str
    if_waived: str


def require_no_slip(journal: Journal) -> None:
    """Hold a strict handler back if it has dropped a coroutine, or if ``journal.slip`` is set.

    A rollback goes on after a dropped coroutine, so that a run which is held back for it can be cancelled.
    """
    slip, dropped, lease = journal.slip, journal.run.dropped, journal.leased.lease
    if dropped and journal.holds_slips and journal.claim.rollback is None:
        slip = Slip(
            f"{dropped} was called without `await`, so it has not run. Add `await`, or call `close()` on a "
            "coroutine that is not needed",
            f"the run continues without {dropped}",
        )
    if slip is not None and not lease.is_interrupted:
        lease.hold_back(slip.reason, if_waived=slip.if_waived)


def refuse_call(journal: Journal, slip: Slip) -> None:
    """Hold any handler back before a call that would go wrong, unless an earlier run has got past it."""
    claim, lease = journal.claim, journal.leased.lease
    is_exempt = claim.has_earlier_rules or claim.is_strictness_waived or claim.rollback or lease.is_rehearsal
    if not (is_exempt or lease.is_interrupted or journal.checks.has_unreached_since(0)):
        lease.hold_back(slip.reason, if_waived=slip.if_waived)
