"""The threads that one run of a handler has started and that have not ended. They outlive a cancellation."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

R = TypeVar("R")

running_threads: Final[ContextVar[set[object] | None]] = ContextVar("flowfabric_threads", default=None)
"""Has a member for each call that runs in a thread; None where nobody needs to know."""


def counted(job: Callable[[], R]) -> Callable[[], R]:
    """Count a job that is about to be handed to a thread as running until it returns."""
    threads = running_threads.get()
    if threads is None:
        return job

    def run() -> R:
        try:
            return job()
        finally:
            threads.discard(run)

    threads.add(run)
    return run
