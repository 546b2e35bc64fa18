"""The warning about a worker that a notebook has left running, with an earlier app's handlers."""

import asyncio
import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final, NamedTuple

from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.worker.claims import ClaimState

log = logging.getLogger("flowfabric.worker")


class _Running(NamedTuple):
    source: object
    handlers: Mapping[str, object]
    claims: ClaimState
    loop: asyncio.AbstractEventLoop


_running: Final[dict[int, _Running]] = {}
"""The session's workers in the order of their starts, by the id of their claim state."""


@contextmanager
def listed_in_session(source: object, handlers: Mapping[str, object], claims: ClaimState) -> Iterator[None]:
    """List a running worker during the block, and warn if an earlier one competes with it.

    Args:
        source: the worker's store and namespace, or None if it is not to be listed.
        handlers: its app's handlers, which also identify the app.
        claims: its state.
    """
    if source is not None:
        _running[id(claims)] = _Running(source, handlers, claims, asyncio.get_running_loop())
    try:
        warn_of_earlier_worker(claims)
        yield
    finally:
        _running.pop(id(claims), None)


def warn_of_earlier_worker(claims: ClaimState) -> None:
    """Warn if another app's earlier worker may take the runs of a listed worker."""
    if (own := _running.get(id(claims))) is None:
        return
    for other in list(_running.values()):
        if other is own:
            return
        is_other_app = other.source == own.source and other.handlers is not own.handlers
        # A notebook's first cell starts a worker before it is known which handlers the app will have.
        has_other_work = own.handlers and other.handlers and own.handlers.keys().isdisjoint(other.handlers)
        if is_other_app and not (has_other_work or other.claims.has_ended or other.loop.is_closed()):
            warn(
                log,
                Code.EARLIER_WORKER_RUNNING,
                "an earlier app of this session still has a worker on the same store, which takes runs and "
                "handles them with its old code",
                "Stop that worker or restart the kernel, and keep the app when its cell runs again, as "
                "in: if 'worker' not in globals()",
            )
