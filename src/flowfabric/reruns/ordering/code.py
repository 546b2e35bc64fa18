"""The handler code behind one gate: its asyncio tasks, its threads and its branches."""

import asyncio
from typing import Any

from flowfabric.core.journal.roles import shortened
from flowfabric.reruns.awaits import ThreadWatch, thread_states
from flowfabric.reruns.calls import REPEATS_MAX, Line
lazy from flowfabric.reruns.activity import HandlerRun


class GatedCode:
    """The code of one handler run outside steps, or of one try of a step.

    Args:
        run: the handler run.
        owner: the asyncio task that runs the main code, or None if a thread runs it.

    Attributes:
        tasks: the asyncio tasks of the code's branches.
        threads: the code's threads that are not currently in a call.
        branches: the number of branches that run concurrently with the main code.
        moves: the number of callbacks that the code has scheduled.
        activity: the number of branches started and events delivered. While it is unchanged, nothing has
            happened beside a call.
    """

    branches = moves = activity = 0

    def __init__(self, run: HandlerRun, owner: asyncio.Task[Any] | None) -> None:
        self.run = run
        self.tasks: set[asyncio.Task[Any]] = set() if owner is None else {owner}
        self.threads: dict[int, ThreadWatch] = {}
        self._lines: dict[str, Line] = {}

    def line(self, path: str) -> Line:
        """Return the counters that number the calls, timers and asyncio tasks of a branch."""
        return self._lines.get(path) or self._lines.setdefault(path, Line(shortened(path)))

    def has_line(self, path: str) -> bool:
        """Return whether a branch with this path has started."""
        return path in self._lines

    def add_branch(self, path: str, parent_path: str) -> None:
        """Register a branch that runs concurrently with the others."""
        self.branches += 1
        self.activity += 1
        # If the parent branch has reached `REPEATS_MAX`, the new branch starts at that limit too. Otherwise a
        # polling loop that starts a new task in each iteration would never reach the limit.
        if self.line(parent_path).repeats >= REPEATS_MAX:
            self.line(path).repeats = self.line(path).readings = REPEATS_MAX

    def remove_branch(self, path: str, parent_path: str) -> None:
        """Unregister a concurrent branch that has ended."""
        self.branches -= 1
        if path != parent_path and (self.line(path).repeats or self.line(path).readings):
            self.line(parent_path).repeats += 1

    @property
    def has_running_thread(self) -> bool:
        """Whether a thread is running, and may be about to call a ``Task`` method."""
        return bool(self.threads) and None in thread_states(self.threads.values())
