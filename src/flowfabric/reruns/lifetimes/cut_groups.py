"""Task groups that a stop has cut short.

A stop lets running steps finish, and then raises ``CancelledError`` from each branch's next call. A task
group of asyncio or AnyIO ignores a cancelled task, so the code after the group runs as if all its tasks had
finished.

A cut is detected in the rollback's re-run and is not stored, because a retry may complete the group.
"""

import asyncio
from typing import Any

from flowfabric.reruns.calls import next_tick
lazy from flowfabric.reruns.branches import Branch


class CutGroups:
    """The task groups of one handler run that have lost a call, each with its host and the time of that."""

    def __init__(self) -> None:
        self._groups: dict[Any, tuple[Branch, int]] = {}

    def note_cancelled_call(self, branch: Branch) -> None:
        """Add the groups around a branch, as far as the stop reaches: a race inside a task cuts none."""
        for inner in branch.lineage():
            if inner.begun_by is None or inner.begun_by.is_stopped != branch.is_stopped:
                return
            if inner.group is not None:
                self._groups[inner.group] = inner.begun_by, next_tick()

    def precede(self, branch: Branch) -> bool:
        """Return whether a branch has got past such a group, or was started by one that had."""
        for group, (host, cut_at) in self._groups.items():
            for outer in branch.lineage() if _has_ended(group) else ():
                if outer is host or _has_returned_to(host, outer):
                    return True
                if outer.begun_at < cut_at or outer.group is group:
                    break
        return False


def _has_ended(group: Any) -> bool:
    if isinstance(group, asyncio.TaskGroup):
        return getattr(group, "_exiting", False)
    return not getattr(group.cancel_scope, "_active", True)


def _has_returned_to(host: Branch, outer: Branch) -> bool:
    """Return whether a group's host has returned, and ``outer`` has started it within the same stop."""
    task = host.caller
    has_returned = isinstance(task, asyncio.Task) and task.done() and not task.cancelled()
    return has_returned and outer in host.lineage() and outer.is_stopped == host.is_stopped
