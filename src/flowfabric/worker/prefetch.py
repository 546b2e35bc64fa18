"""Prefetching: claiming runs ahead of a pool's processes, so that no process is idle during a commit.

A worker prefetches as many runs as the pool has finished within ``RECENT_S``, so it does that only for short
work. A prefetched run has a lease, but no slot and no asyncio task, and none of its code has run. It starts
before any later claim, or else returns to the front of its queue.

The store cannot tell such a run from one that has started. So only runs wait here for which that makes no
difference; see ``may_wait``.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextvars import Context
from typing import Any, Final, NamedTuple, Protocol

from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.handlers import Handler
from flowfabric.task.leases.lease import FRESH_S, Lease, Stop

RECENT_S: Final = 0.05
RUNS_PER_PROCESS: Final = 3
RUNS_MAX: Final = 12
GIVE_BACK_S: Final = 0.25
"""How long a prefetched run waits for a process."""
SHORT_S: Final = GIVE_BACK_S / 2
"""The longest run whose end counts. A run that is claimed behind longer ones would only be given back."""
PAUSE_S: Final = 5.0
"""How long nothing is prefetched after a claim has returned a run that may not wait."""


class Pool(Protocol):
    """The places of a process pool, or the slots of a group of handlers that stands for one."""

    size: int

    @property
    def is_full(self) -> bool:
        """Whether no further run can start."""


class Starter(NamedTuple):
    """The parts of a worker that start a claimed run.

    Attributes:
        has_slot: a function that tells whether a run may take a slot that no claim has reserved.
        start: a function that starts a run, or returns it to the queue if its lease is stopped.
        context: the worker's context, so that no run inherits that of the run which has made room for it.
    """

    has_slot: Callable[[], bool]
    start: Callable[[Lease], None]
    context: Context


def prefetches_for(
    handlers: Mapping[str, Handler[..., Any]], processes: Pool, groups: Mapping[str, Pool], worker: Starter
) -> dict[str, Prefetch]:
    """Return the ``Prefetch`` of each handler whose pool has one. ``groups`` has the slots of each kind.

    A claim takes a pool's runs in their order. So the worker's own pool has one only if all runs may wait.
    """
    found: dict[str, Prefetch] = {}
    own = {kind: handler for kind, handler in handlers.items() if handler.process}
    if all(handler.per_worker is None and may_wait(handler.policy) for handler in own.values()):
        found |= dict.fromkeys(own, Prefetch(processes, frozenset(own), worker))
    allowed = frozenset(kind for kind, handler in handlers.items() if handler.is_prefetched)
    for pool in {groups[kind] for kind in allowed}:
        members = [kind for kind in groups if groups[kind] is pool]
        found |= dict.fromkeys(members, Prefetch(pool, allowed, worker))
    return found


def may_wait(policy: ExecutionPolicy | None) -> bool:
    """Return whether a policy counts neither a run's claims, nor its crashes, nor the time from its claim."""
    return policy is None or not (
        policy.max_reclaim_count is not None
        or policy.timeout_policy
        or policy.quota_policy_id
        or policy.budget_ids
    )


class Prefetch:
    """The prefetched runs of one pool.

    Args:
        pool: the pool.
        kinds: the handlers whose runs may wait.
        worker: the worker.
    """

    def __init__(self, pool: Pool, kinds: frozenset[str], worker: Starter) -> None:
        self._pool, self._kinds, self._worker = pool, kinds, worker
        self._waiting: deque[tuple[Lease, float]] = deque()
        """The runs, each with the monotonic time since which it has waited."""
        self._ends: deque[float] = deque(maxlen=min(RUNS_PER_PROCESS * pool.size, RUNS_MAX))
        self._paused_until = 0.0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def wanted(self) -> int:
        """The number of runs to claim beyond the free processes. It is negative if too many are waiting.

        It is positive only once half of them are missing, so that each claim serves several runs.
        """
        now, ends = time.monotonic(), self._ends
        while ends and (ends[0] < now - RECENT_S or now < self._paused_until):
            ends.popleft()
        missing = len(ends) - len(self._waiting)
        return missing if missing >= len(self._waiting) else min(missing, 0)

    @property
    def has_waiting(self) -> bool:
        """Whether runs are waiting, so that the pool's next claim is near."""
        return bool(self._waiting)

    def add(self, lease: Lease) -> None:
        """Start a claimed run in the slot of its claim if the pool has room, or else let it wait."""
        claim = lease.claim
        if not (self._waiting or self._pool.is_full):
            self._worker.start(lease)
        # A crash must not count twice against a run that has not started, or it would have to run alone.
        elif claim.lost_leases or not (claim.execution_kind in self._kinds and may_wait(claim.policy)):
            self._paused_until = time.monotonic() + PAUSE_S
            self._give_back(lease)
        else:
            self._waiting.append((lease, time.monotonic()))
            if self._timer is None:
                self._give_back_overdue()

    def note_end(self, lease: Lease, started_at: float, _task: object) -> None:
        """Count the end of a run that has started at this monotonic time, unless it was given back."""
        if (now := time.monotonic()) - started_at < SHORT_S and lease.stop_reason is None:
            self._ends.append(now)

    def note_room(self) -> None:
        """Start waiting runs soon, because a process or a slot is being freed. Any run may call this."""
        if self._waiting:
            asyncio.get_running_loop().call_soon(self.start_waiting, context=self._worker.context)

    def start_waiting(self) -> None:
        """Start the waiting runs for which there is room."""
        while self._waiting and not self._pool.is_full and self._worker.has_slot():
            lease, since = self._waiting.popleft()
            lease.is_stale = time.monotonic() - since > FRESH_S
            self._worker.start(lease)

    def close(self) -> None:
        """Give all waiting runs back."""
        self._ends.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._waiting:
            self._give_back(self._waiting.popleft()[0])

    def _give_back(self, lease: Lease) -> None:
        lease.stop(Stop.HAND_OVER)
        self._worker.start(lease)

    def _give_back_overdue(self) -> None:
        overdue, self._timer = time.monotonic() - GIVE_BACK_S, None
        while self._waiting and self._waiting[0][1] <= overdue:
            self._give_back(self._waiting.popleft()[0])
        if self._waiting:
            delay_s, loop = self._waiting[0][1] - overdue, asyncio.get_running_loop()
            self._timer = loop.call_later(delay_s, self._give_back_overdue, context=self._worker.context)
