"""The checks that hold a strict handler back after it has returned or raised."""

from __future__ import annotations

from types import CoroutineType
from typing import TYPE_CHECKING, Any

from flowfabric.reruns.dropped_coroutines import name_of
from flowfabric.task.journal.slips import require_no_slip

if TYPE_CHECKING:
    from flowfabric.task.runtime import Runtime


def check_return(runtime: Runtime, value: Any) -> None:
    """Hold the run back if the handler has left out an ``await``, or has returned before a recorded step."""
    run, journal = runtime.run, runtime.journal
    if type(value) is CoroutineType and journal.holds_slips:
        run.dropped = run.dropped or name_of(value)
    if run.dropped or journal.slip:
        require_no_slip(journal)
    if runtime.matcher.is_rerun and runtime.next_round is None and not runtime.leased.lease.is_interrupted:
        runtime.matcher.guard.require_steps()


def check_error(runtime: Runtime, error: BaseException) -> None:
    """Hold the run back if the handler's exception follows a slip, or comes before a recorded call."""
    lease = runtime.leased.lease
    if not isinstance(error, Exception) or lease.claim.rollback or lease.is_rehearsal:
        return
    if runtime.run.dropped or (runtime.has("journal") and runtime.journal.slip):
        require_no_slip(runtime.journal)
    if lease.is_waiting or (runtime.has("journal") and runtime.matcher.is_rerun):
        runtime.matcher.guard.require_progress(error)
