"""Running the clean-up blocks of a step that was waiting when its run was cancelled or expired.

The rollback calls the step's function again, as the end of the wait would have, and cancels it at that wait;
see ``journal.cleanup``. Whatever the function then returns or raises, the step counts as cancelled.
"""

import logging
from functools import partial
from typing import Any

from flowfabric.core.journal.roles import JournalKey
from flowfabric.reruns.ordering.gate import Gate
from flowfabric.task.calls.tries import Invoke, Tries
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.journal.step_options import StepOptions
from flowfabric.task.runtime import Runtime

log = logging.getLogger("flowfabric.worker")


async def begin_in_rollback(
    runtime: Runtime,
    call: JournalCall,
    journal_key: JournalKey,
    function: partial[Any],
    *,
    options: StepOptions,
    invoke: Invoke | None,
) -> None:
    """Replace ``Runtime.begin`` for a step without a result, in a rollback that runs clean-up blocks."""
    journal, cleanup = runtime.journal, runtime.journal.cleanup
    assert cleanup is not None
    if cleanup.reenters(call, journal_key):
        tries, gate = Tries(runtime, call, journal_key, options, invoke), Gate(runtime.run, call.task)
        cleanup.add_gate(gate)
        call.stop_looking()
        try:
            await tries.without_limits(function, gate)
        except Exception as error:
            if all(error is not listed for _, listed in cleanup.errors):
                log.exception("%s has failed while it was called again to clean up", tries.describe())
        finally:
            journal.logs.pop(gate, None)
    await runtime.begin()
