"""The checks of a handler that has returned or raised, before its run may end."""

from types import CoroutineType
from typing import Any

from flowfabric.handlers.exceptions import Fatal
from flowfabric.reruns.dropped_coroutines import name_of
from flowfabric.task.calls.restarts import NOT_RETURNED
from flowfabric.task.runtime import Runtime


def check_return(runtime: Runtime, value: Any) -> None:
    """Hold the run back if the handler has left out an ``await``, or has returned before a recorded step.

    Raises:
        Fatal: the handler has called ``task.restart``, and has not returned its value.
    """
    run = runtime.run
    if runtime.next_round is not None and value is not runtime.next_round:
        raise Fatal(NOT_RETURNED)
    if not (run.dropped or type(value) is CoroutineType or runtime.has("journal")):
        return
    journal = runtime.journal
    if type(value) is CoroutineType and journal.holds_slips:
        run.dropped = run.dropped or name_of(value)
    if run.dropped or journal.lacks:
        journal.require_no_slip()
    if runtime.matcher.is_rerun and runtime.next_round is None and not runtime.leased.lease.is_interrupted:
        runtime.matcher.guard.require_steps()


def check_error(runtime: Runtime, error: BaseException) -> None:
    """Hold the run back if the handler's exception follows a slip, or comes before a recorded call."""
    lease = runtime.leased.lease
    if not isinstance(error, Exception) or lease.claim.rollback or lease.is_rehearsal:
        return
    if runtime.run.dropped or (runtime.has("journal") and runtime.journal.lacks):
        runtime.journal.require_no_slip()
    if lease.is_waiting or (runtime.has("journal") and runtime.matcher.is_rerun):
        runtime.matcher.guard.require_progress(error)
