"""The synchronous ``Run`` of a child execution, for sync handlers."""

from collections.abc import Callable, Coroutine
from typing import Any

from flowfabric.client.runs import Run as AsyncRun
from flowfabric.client.sync.portal import Portal
from flowfabric.client.sync.runs import Run
from flowfabric.engine.event_loop import OwnerLoop


async def blocking_run[T](
    submitting: Coroutine[Any, Any, AsyncRun[T]], wait: Callable[[Coroutine[Any, Any, Any]], Any]
) -> Run[T]:
    """Await a child's submission, and return a synchronous ``Run`` for the child.

    The run's methods call ``wait`` to block the handler's thread until they have a result.
    """
    return Run(_WorkerPortal(wait), await submitting)


class _WorkerPortal(Portal):
    """A bridge through which a sync handler's thread runs coroutines in the worker's event loop.

    It must be created in that loop.
    """

    def __init__(self, wait: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        super().__init__()
        self._owner = OwnerLoop()
        self._wait = wait

    def call[T](self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        result: T = self._wait(make())
        return result
