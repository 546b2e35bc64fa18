"""Running the steps of a stopped handler's clean-up blocks, which ``journal.stopped_cleanup`` admits."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.task.calls.tries import Invoke, Tries
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.journal.step_options import StepOptions
from flowfabric.task.journal.step_values import return_type
from flowfabric.task.journal.stopped_cleanup import Place
from flowfabric.task.runtime import Runtime


async def as_cleanup(
    runtime: Runtime,
    call: JournalCall,
    journal_key: JournalKey,
    options: StepOptions,
    invoke: Invoke | None,
    *,
    is_plain: bool,
) -> Callable[[partial[Any]], Awaitable[Any]] | None:
    """Return a function that runs a stopped handler's new step, or None if the usual rules apply to it.

    ``is_plain`` says that its entry needs no further fields.
    """
    journal, tries = runtime.journal, Tries(runtime, call, journal_key, options, invoke)

    async def run_here(function: partial[Any]) -> Any:
        with journal.stopped_cleanup.deferring_stop(call.branch):
            return await tries.without_record(function)

    async def run_and_record(function: partial[Any]) -> Any:
        with journal.stopped_cleanup.before_rollback():
            value, returns = await tries.without_record(function), return_type(function)
            # A re-run lacks the variables of the interrupted work, so it may omit the call or change it.
            entry = await journal.record_result(
                journal_key,
                Role.STEP,
                value,
                returns,
                took_ms=tries.took_ms,
                is_optional=True,
                is_cleanup=True,
            )
        return journal.value_of(entry, returns)

    # A re-run that has not caught up may be outside the blocks that an earlier run has entered.
    is_caught_up = journal.compensations.is_caught_up or runtime.matcher.last_unreached(None) is None
    is_ready = is_plain and call.is_step and not options.shield and is_caught_up
    with journal.stopped_cleanup.deferring_stop(call.branch):
        place = await journal.stopped_cleanup.place_of_step(call.branch, may_precede_rollback=is_ready)
    return {Place.HERE: run_here, Place.BEFORE_ROLLBACK: run_and_record}.get(place)
