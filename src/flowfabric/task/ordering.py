"""The order in which the waits of a race end.

A worker that comes late finds several waits over at once: the signal came on Monday, and the timer ran out
on Thursday. The rules this module keeps:

- In a race that is not decided, waits for times, signals and children end one by one, the earliest first.
- A signal that reaches a member only after it has lost is kept for the next wait of that name.
"""

from __future__ import annotations

import asyncio
import bisect
import math
import time
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from flowfabric.branching.branches import current_branch, current_members, reach_present
from flowfabric.branching.handler_run import give_way
from flowfabric.contracts.journal import JournalKind

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.branching.branches import Member
    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.task.places import Claimed

CATCH_UP_S: Final = 1.0
"""How long the code outside of steps may take to bring a member to its next place, before others go first."""
CATCH_UP_LOOK_S: Final = 0.002


async def wake_in_order(instant: int, sequence: float = math.inf) -> None:
    """Return from a wait that was over at an instant; in a race, after those that were over before it.

    Within one millisecond signals come first, by their sequence numbers.
    """
    members = current_members()
    order = next((member.order for member in members if member.order), None)
    if order is not None:
        reach_present()
        await order.turn((instant, sequence))
        reach_present()
        for member in members:
            member.is_behind = True


async def receive_in_order(task: Claimed, wait: JournalEntry) -> None:
    """The same for a wait for signals, which are given back if its branch loses meanwhile."""
    moments = [(signal.accepted_at, signal.sequence) for signal in wait.signals]
    try:
        await wake_in_order(*max(moments, default=(wait.recorded_at, math.inf)))
    except asyncio.CancelledError:
        loser = next((member for member in current_members() if member.is_stopped), None)
        if loser is not None and not _was_acted_on(task, wait):
            loser.unused_signals += [sequence for _, sequence in moments]
        raise


def _was_acted_on(task: Claimed, wait: JournalEntry) -> bool:
    """Whether an earlier run of this branch has gone on from a wait to a step."""
    branch = current_branch()
    assert branch is not None
    return (wait.name, wait.ordinal) in task._journal and any(
        entry.kind is JournalKind.STEP
        and entry.recorded_at >= wait.recorded_at
        and entry.name.startswith(branch.path)
        for entry in task._journal.values()
    )


class WakeOrder:
    """The waits that are over in one race, and in the races within it."""

    def __init__(self, task: Claimed) -> None:
        self._task = task
        self._members: list[Member] = []
        self._queue: list[tuple[tuple[float, float], asyncio.Future[None]]] = []
        self._waking: asyncio.Task[None] | None = None

    def add(self, members: Iterable[Member]) -> None:
        """Have the waits of these members end in this order."""
        for member in members:
            member.order = self
            self._members.append(member)

    async def turn(self, moment: tuple[float, float]) -> None:
        """Wait until all that happened before a moment has been dealt with."""
        turn = asyncio.get_running_loop().create_future()
        bisect.insort(self._queue, (moment, turn), key=itemgetter(0))
        if self._waking is None or self._waking.done():
            self._waking = asyncio.create_task(self._wake(), name="flowfabric race")
        await turn

    async def _wake(self) -> None:
        while self._queue:
            await self._catch_up()
            await self._task._waits.look_for_new()
            _, turn = self._queue.pop(0)
            if not turn.done():
                turn.set_result(None)

    async def _catch_up(self) -> None:
        """Wait until each member has got to where it waits or works: it may have an earlier answer."""
        await give_way()
        until = time.monotonic() + CATCH_UP_S
        for member in self._members:
            while member.is_behind and not member.is_stopped and time.monotonic() < until:  # noqa: ASYNC110 - threads too
                await asyncio.sleep(CATCH_UP_LOOK_S)
            member.is_behind = False
