"""The warnings about clean-up in ``finally`` and ``except`` blocks."""

import logging
from typing import Any, Final

from flowfabric.core.journal.contract import Rule
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.handlers import Handler

log = logging.getLogger("flowfabric.worker")

MAY_BE_SKIPPED: Final = (
    "the handler %r calls %r in a finally or except block, and that call can be skipped if the run "
    "is cancelled or expires"
)
IN_STEP_IN_RACE: Final = (
    "the handler %r calls %r in a finally or except block inside a step, and that call is skipped if the "
    "step loses its race while it waits"
)
SKIPS_CLAUSE: Final = (
    "the handler %r has an except CancelledError block at %s, which can be skipped if the run is cancelled "
    "while it waits"
)
PRECEDED_RETRY: Final = (
    "the handler %r has called %r while an attempt was failing, as in a finally block, so its retry has "
    "worked after that call, and does not repeat it"
)


def warn_of_cleanup(
    problem: str, handler: Handler[..., Any] | None, place: str, *, remedy: str = "on_end"
) -> None:
    """Warn of one of this module's problems, once for a handler, because a block often has several calls."""
    if handler is not None:
        code = Code.CLEANUP_BEFORE_RETRY if problem == PRECEDED_RETRY else Code.CLEANUP_SKIPPABLE
        advice = Rule.CLEANUP.advice(f"Register it with task.{remedy}")
        warn(log, code, problem % (handler.kind, place), advice, place=problem)
