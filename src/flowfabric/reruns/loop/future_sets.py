"""The order of the futures in ``asyncio.wait`` and ``asyncio.as_completed``, which is the same in every run.

Both functions put their futures into sets. In handler code, a hook replaces the name ``set`` that they use.
"""

import asyncio
import sys
from collections.abc import Iterable, Iterator
from typing import Any, Final

from flowfabric.reruns.awaits import AWAITED, inner_futures
from flowfabric.reruns.branches import active_branch, current_gate
from flowfabric.reruns.calls import next_tick

RANK: Final = "_flowfabric_rank"
"""The attribute with the value of ``next_tick`` when a task was created, or a future was first awaited."""


class FutureSet(set[Any]):
    """A set of futures that yields them in the order of their ranks."""

    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(super().__iter__(), key=_rank))

    def pop(self) -> Any:
        """Remove and return the first future."""
        if not self:
            raise KeyError("pop from an empty set")
        self.remove(first := min(super().__iter__(), key=_rank))
        return first


def set_in_order(*items: Any) -> Any:
    """Act as the ``set`` of ``asyncio.tasks``."""
    if active_branch.get() is None or (current := current_gate()) is None:
        return set(*items)
    caller = sys._getframe(1)  # noqa: SLF001 - only the caller tells which set this is
    function, variables = caller.f_code.co_qualname, caller.f_locals
    if items and function in ("as_completed", "_AsCompletedIterator.__init__"):
        awaitables = dict.fromkeys(*items)
        queue = variables.get("done") or getattr(variables.get("self"), "_done", None)
        if queue is not None:
            setattr(queue, AWAITED, [one for one in awaitables if asyncio.isfuture(one)])
        return awaitables
    if items and function == "wait":
        return set(_ranked(*items))
    if function == "_wait" and not items:
        # Earlier journals were written with the order of the tasks' hashes.
        is_old = current[0].run.has_old_order and all(hasattr(one, "task_hash") for one in variables["fs"])
        return set() if is_old else FutureSet()
    return set(*items)


def _ranked(futures: Iterable[Any]) -> list[Any]:
    """Give a rank to each future that has none, in the order in which they are listed."""
    listed = list(futures)
    for future in filter(asyncio.isfuture, listed):
        if not hasattr(future, RANK):
            # The position in a set means nothing, but the tasks inside were created in order.
            ranks = [_rank(inner) for inner in inner_futures(future) if hasattr(inner, RANK)]
            setattr(future, RANK, min(ranks) if ranks and type(futures) is set else next_tick())
    return listed


def _rank(future: object) -> int:
    return getattr(future, RANK, sys.maxsize)
