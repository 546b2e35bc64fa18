"""The executions' timers that this engine has set itself, and that are due soon.

The engine knows these timers from its own commits, so it fires them without reading the index. They are only
a short cut: the rules decide whether a timer is due, and the regular sweeps find every timer in the index.
"""

import math
from typing import Final

from flowfabric.core.indexes import DUE_EXECUTION
from flowfabric.engine.notifications.notifier import NEAR_MS, Subscription
lazy from flowfabric.stores.base import Commit

TIMERS_MAX: Final = 1_024
"""The maximum number of timers in memory. A further timer starts a sweep, which finds it in the index."""


class OwnTimers:
    """The due times of the timers that one engine has set, by execution id.

    Args:
        changes: the subscription on which the duty waits between its sweeps.
    """

    def __init__(self, changes: Subscription) -> None:
        self._changes = changes
        self._due_at: dict[str, int] = {}

    @property
    def has_any(self) -> bool:
        """Whether there is a timer."""
        return bool(self._due_at)

    @property
    def first_at(self) -> float:
        """The earliest due time, or infinity if there is no timer."""
        return min(self._due_at.values(), default=math.inf)

    def note_commit(self, commit: Commit) -> None:
        """Follow a commit's changes to the timers, and wake the duty if it has added one."""
        due_at, horizon = self._due_at, commit.now + NEAR_MS
        if due_at:
            for index, _, _, execution_id in commit.rows_removed:
                if index == DUE_EXECUTION:
                    due_at.pop(execution_id, None)
        for index, _, at, execution_id in commit.rows_added:
            if index == DUE_EXECUTION and at < horizon:
                if len(due_at) < TIMERS_MAX:
                    due_at[execution_id] = at
                else:
                    self._changes.is_informed = False
                self._changes.waker.set()

    def pop_due(self, now: int, limit: int) -> list[tuple[int, str]]:
        """Remove the first timers that are due, and return their index rows."""
        rows = sorted((at, execution_id) for execution_id, at in self._due_at.items() if at <= now)[:limit]
        for _, execution_id in rows:
            del self._due_at[execution_id]
        return rows
