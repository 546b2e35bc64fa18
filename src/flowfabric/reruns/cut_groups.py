"""Task groups that a stop has cut short.

A stop lets running steps finish, and then raises ``CancelledError`` from each branch's next call. A task
group of asyncio or AnyIO ignores a cancelled task, so the code after the group runs as if all its tasks had
finished.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from flowfabric.reruns.branches import Branch


class CutGroups:
    """The task groups of one handler run that have lost a call, each with the branch that has opened it."""

    def __init__(self) -> None:
        self._hosts: dict[Any, Branch] = {}

    def note_cancelled_call(self, branch: Branch) -> None:
        """Add the groups around a branch, as far as the stop reaches: a race inside a task cuts none."""
        for inner in branch.lineage():
            if inner.begun_by is None or inner.begun_by.is_stopped != branch.is_stopped:
                return
            if inner.group is not None:
                self._hosts[inner.group] = inner.begun_by

    def precede(self, branch: Branch) -> bool:
        """Return whether a branch has got past such a group, itself or through a task that has returned."""
        lineage = list(branch.lineage())
        for group, host in self._hosts.items():
            if not _has_ended(group) or any(one.group is group for one in lineage):
                continue
            if host is branch or (
                _has_returned(host) and branch in host.lineage() and branch.is_stopped == host.is_stopped
            ):
                return True
        return False


def _has_ended(group: Any) -> bool:
    if isinstance(group, asyncio.TaskGroup):
        return getattr(group, "_exiting", False)
    return not getattr(group.cancel_scope, "_active", True)


def _has_returned(branch: Branch) -> bool:
    return isinstance(branch.caller, asyncio.Task) and branch.caller.done() and not branch.caller.cancelled()
