"""The runs of children, as a plain handler holds them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from flowfabric.client.sync.portal import Portal
from flowfabric.client.sync.runs import Run
from flowfabric.engine.event_loop import OwnerLoop

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from flowfabric.client.runs import Run as AsyncRun

T = TypeVar("T")


async def blocking_run(
    submitting: Coroutine[Any, Any, AsyncRun[T]], wait: Callable[[Coroutine[Any, Any, Any]], Any]
) -> Run[T]:
    """Submit a child, and return a run whose calls block the handler's thread with ``wait``."""
    return Run(_WorkerPortal(wait), await submitting)


class _WorkerPortal(Portal):
    """Leads into the event loop of the worker, in which it is made."""

    def __init__(self, wait: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        super().__init__()
        self._owner = OwnerLoop()
        self._wait = wait

    def call(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        result: T = self._wait(make())
        return result
