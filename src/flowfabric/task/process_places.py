"""The places in a worker's process pool, which limit both its calls and the worker's claims."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

lazy from flowfabric.task.leases.pool_wait import PoolWait

RESERVED_S: Final = 5.0
"""How long a place is kept for a claimed run that has not asked for it. The run then counts as a step.

Its dependencies may be waiting for another run that needs the place.
"""


class ProcessPlaces:
    """The count of a pool's processes that are in use, or reserved for claimed runs.

    A handler with ``process=True`` has a place from its claim on. A step asks for one when it is reached.

    Args:
        size: the maximum number of processes. Defaults to the number of cores available to this process.
        freed: a callback for when a place is given up.
    """

    def __init__(self, size: int | None = None, freed: Callable[[], None] = lambda: None) -> None:
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
        self.size = size or cores or 1
        self._room = asyncio.Semaphore(self.size)
        self._freed = freed
        self._reserved: dict[object, asyncio.TimerHandle] = {}
        self._steps = 0
        """The number of steps that have a process or wait for one."""
        self._has_step_ended = False

    @property
    def is_full(self) -> bool:
        """Whether every place is reserved for a run."""
        return len(self._reserved) >= self.size

    def offer(self, prefetched: int = 0) -> int:
        """Return how many runs that need a process the next claim may take; see ``Prefetch.wanted``.

        After a step has ended, one run may join the steps that wait. They would otherwise pass the processes
        among themselves for as long as they keep coming.
        """
        has_turn, self._has_step_ended = self._has_step_ended, False
        unreserved = self.size - len(self._reserved) + (min(prefetched, 0) if self._steps else prefetched)
        return max(unreserved - self._steps, int(has_turn and unreserved > 0))

    def reserve(self, run: object) -> None:
        """Keep a place for a claimed run, until its call has ended or ``release`` is called."""
        self._reserved[run] = asyncio.get_running_loop().call_later(RESERVED_S, self.release, run)

    def release(self, run: object) -> None:
        """Give up the place that is reserved for a run, if there is one."""
        if run in self._reserved:
            self._reserved.pop(run).cancel()
            self._freed()

    @asynccontextmanager
    async def taken(self, run: object, wait: PoolWait) -> AsyncIterator[None]:
        """Wait for the right to use a process, and keep it during the block."""
        is_step, has_process = run not in self._reserved, False
        if is_step:
            self._steps += 1
        else:
            self._reserved[run].cancel()
        wait.count(waiting=1, running=0)
        try:
            async with self._room:
                has_process = True
                wait.count(waiting=-1, running=1)
                yield
        finally:
            wait.count(waiting=0 if has_process else -1, running=-1 if has_process else 0)
            self._steps -= is_step
            self._has_step_ended |= is_step and has_process
            self._reserved.pop(run, None)
            self._freed()
