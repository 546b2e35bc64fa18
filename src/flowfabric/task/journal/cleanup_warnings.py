"""The warnings about clean-up in ``finally`` and ``except`` blocks, each logged once for a handler."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from flowfabric.core.journal.contract import Rule

if TYPE_CHECKING:
    from flowfabric.handlers import Handler

log = logging.getLogger("flowfabric.worker")

MAY_BE_SKIPPED: Final = (
    "the handler %r calls %r in a finally or except block, and that call can be skipped if the run "
    "is cancelled or expires"
)
SKIPS_CLAUSE: Final = (
    "the handler %r has an except CancelledError block at %s, which can be skipped if the run is cancelled "
    "while it waits"
)
PRECEDED_RETRY: Final = (
    "the handler %r has called %r while an attempt was failing, as in a finally block, so its retry has "
    "worked after that call, and does not repeat it"
)

_warned: Final[WeakKeyDictionary[Handler[..., Any], set[str]]] = WeakKeyDictionary()


def warn_of_cleanup(
    problem: str, handler: Handler[..., Any] | None, place: str, *, remedy: str = "on_end"
) -> None:
    """Log one of this module's problems, unless this process has logged it for the handler."""
    if handler is not None and problem not in (warned := _warned.setdefault(handler, set())):
        warned.add(problem)
        log.warning(Rule.CLEANUP.cited(problem, f"Register it with task.{remedy}"), handler.kind, place)
