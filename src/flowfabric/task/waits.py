"""Everything that the branches of a handler wait for, all of it at once.

The rules this module keeps:

- The handler leaves its worker when there is nothing left but to wait. What has begun is on record then.
- Until then each wait ends where it is: no branch at work keeps an answer, or the time, from another one.
- A branch that does something outside of steps may begin again, so it is not waited for without end. It gets
  more time whenever that was not enough.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Protocol

from msgspec.structs import replace

from flowfabric.branching.branches import current_members
from flowfabric.branching.handler_run import give_way
from flowfabric.contracts.branches import (
    BranchesAnswered,
    BranchWait,
    HeadroomWait,
    QueuedWait,
    SuspendBranchesArgs,
)
from flowfabric.contracts.conditions import ByName, Single
from flowfabric.contracts.executions import DelayExecutionArgs
from flowfabric.contracts.limits import BRANCH_WAITS_MAX
from flowfabric.contracts.suspensions import (
    FreshWaitpoint,
    SuspendAlreadySatisfied,
    SuspendExecutionArgs,
    SuspensionReasonCode,
)
from flowfabric.engine.topics import execution_topic
from flowfabric.interrupts import ExecutionSuspendedInterrupt, Interrupt
from flowfabric.minting import new_suspension_id

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from flowfabric.branching.handler_run import HandlerRun
    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.leased import LeasedEngine
    from flowfabric.task.failures import Place

log = logging.getLogger("flowfabric.worker")

LOOK_S: Final = 1.0
"""How often it is looked what has come while a branch is at work, if no commit tells."""
LOOK_S_MIN: Final = 0.02
"""The same if commits tell all the time, as those of a branch that emits frames do."""

PATIENCE_S: Final = 300.0
"""How long a branch that is in no step keeps the handler from leaving, the first time."""
AWAY: Final = 10
"""How many times as long the handler is away afterwards, unless something wakes it."""
LEFT_AT_WORK: Final = "left at work"
"""The name in the journal of the sleeps after which such a branch gets another, longer time."""


class RecordSleep(Protocol):
    """Writes to the journal when a sleep ends."""

    async def __call__(self, place: Place, wake_at: int) -> JournalEntry:
        """Record it, unless it is on record."""


class Wait:
    """What one branch waits for: a time, signals, children, headroom, or its turn to send a command."""

    def __init__(
        self,
        *,
        wake_at: int | None = None,
        signals: BranchWait | None = None,
        group: int | None = None,
        headroom: HeadroomWait | None = None,
        command: SuspendExecutionArgs | DelayExecutionArgs | None = None,
        reason: SuspensionReasonCode = SuspensionReasonCode.WAITING_FOR_SIGNAL,
    ) -> None:
        self.wake_at = wake_at
        self.signals = signals
        self.group = group
        self.headroom = headroom
        self.queued: QueuedWait | None = None
        """What stands for it while more signals are waited for than one command opens."""
        match signals:
            case BranchWait(resume_condition=Single(matcher=ByName(name=name)), waitpoints=(only,)):
                self.queued = QueuedWait(
                    waitpoint_id=only.waitpoint_id, signal_name=name, timeout_at=signals.timeout_at
                )
        self.command = command
        self.reason = reason
        self.caller: object = asyncio.current_task()
        self.over: asyncio.Future[Any] = asyncio.get_running_loop().create_future()


class Waits:
    """The waits of one run of a handler that has branches."""

    def __init__(
        self,
        run: HandlerRun,
        leased: LeasedEngine,
        leased_work: dict[str, Any],
        journal: Mapping[Place, JournalEntry],
        record_sleep: RecordSleep,
    ) -> None:
        self._run = run
        self._leased = leased
        self._leased_work = leased_work
        self._journal = journal
        self._record_sleep = record_sleep
        self._waits: dict[Wait, None] = {}
        self._given_up: list[str] = []
        """Waitpoints of waits that the handler has cancelled."""
        self._attending: asyncio.Task[None] | None = None
        self._leaving = asyncio.Lock()
        """Held while the lease is given up: whatever a branch began then would not be recorded."""
        self._patient_since: float | None = None
        self._looking = asyncio.Lock()
        """Held while the store is asked, and until its answers are handed out."""
        self._unanswered: list[Wait] = []

    async def until_over(self, wait: Wait) -> Any:
        """Wait for something. The handler may be left meanwhile, and does not come back here then."""
        if wait.signals is not None:
            groups = (*wait.signals.groups, *(member.group for member in current_members()))
            wait.signals = replace(wait.signals, groups=groups)
        self._waits[wait] = None
        self._run.waiting[wait.caller] += 1
        self._run.notify()
        if self._attending is None or self._attending.done():
            self._attending = asyncio.create_task(self._attend(), name="flowfabric waits")
        try:
            return await wait.over
        except asyncio.CancelledError:
            if wait.signals is not None:
                fresh = [one for one in wait.signals.waitpoints if isinstance(one, FreshWaitpoint)]
                self._given_up += [waitpoint.waitpoint_id for waitpoint in fresh]
            raise
        finally:
            self._run.waiting[wait.caller] -= 1
            self._waits.pop(wait, None)

    async def may_begin(self) -> None:
        """Let a branch begin something, unless the handler is just leaving.

        Raises:
            LeaseLostInterrupt: it has left.
        """
        async with self._leaving:
            self._leased.require()

    async def deliver(self) -> None:
        """Let the answers that are on their way from the store reach their branches."""
        async with self._looking:
            await give_way()

    async def look_for_new(self) -> None:
        """End the waits for signals that are over by now, unless nothing has changed since the last call."""
        async with self._looking:
            asked = [wait for wait in self._waits if wait.signals is not None][:BRANCH_WAITS_MAX]
            if asked and asked != self._unanswered:
                with suppress(Interrupt, Exception):  # the next look meets it again, and deals with it
                    self._end(await self._ask(asked, keep_lease=True))
                self._unanswered = [wait for wait in asked if not wait.over.done()]
            await give_way()

    async def _attend(self) -> None:
        """End waits for as long as there are any, or leave with all of them."""
        notifier = self._leased.notifier
        with notifier.subscribe(execution_topic(self._leased_work["execution_id"])) as news:
            self._run.changed = news.event
            while self._waits:
                await self._run.settle()
                try:
                    async with self._looking:
                        pause_s = await self._look()
                except Interrupt:
                    self._leave()
                    return
                except Exception as error:  # noqa: BLE001 - it is raised where it can be dealt with
                    self._refuse(error)
                else:
                    if pause_s:
                        await asyncio.sleep(min(pause_s, LOOK_S_MIN))
                        await news.wait(pause_s * 1_000)

    async def _look(self) -> float:
        """End what is over, or else leave if nobody is at work.

        Returns:
            For how many seconds there is nothing to do if nothing happens.

        Raises:
            Interrupt: the lease was given up, or is lost.
        """
        now = await self._leased.now()
        waits = list(self._waits)
        slept = [wait for wait in waits if wait.wake_at is not None and wait.wake_at <= now]
        if slept:
            return self._end((wait, None) for wait in slept)
        asked = [wait for wait in waits if wait.signals is not None][:BRANCH_WAITS_MAX]
        asked += [wait for wait in waits if wait.group is not None or wait.headroom is not None]
        instants = [wait.wake_at for wait in waits if wait.wake_at is not None]
        if (patience_s := self._patience_s()) > 0:
            if asked and (ended := await self._ask(asked, keep_lease=True)):
                return self._end(ended)
            instants += [
                wait.signals.timeout_at for wait in asked if wait.signals and wait.signals.timeout_at
            ]
            return min([LOOK_S, patience_s, *((instant - now) / 1_000 for instant in instants)])
        async with self._leaving:
            if left_at_work := self._run.others_at_work():
                instants.append(await self._come_back(left_at_work, now))
            alone = next((wait for wait in waits if wait.command is not None), None)
            if alone is not None and alone.command is not None:
                outcome: Any = await self._leased.execute(alone.command)
                if isinstance(outcome, SuspendAlreadySatisfied):
                    return self._end([(alone, outcome)])
            elif asked:
                if ended := await self._ask(asked, wake_at=min(instants, default=None)):
                    return self._end(ended)
            else:
                delay = DelayExecutionArgs(
                    **self._leased_work, delay_until=min(instants), source="lease_holder"
                )
                await self._leased.execute(delay)
            raise ExecutionSuspendedInterrupt

    async def _ask(
        self, waits: list[Wait], *, wake_at: int | None = None, keep_lease: bool = False
    ) -> list[tuple[Wait, JournalEntry | None]]:
        """Which waits are over. If none is, the lease is given up unless it is to be kept."""
        given_up, self._given_up = self._given_up[:BRANCH_WAITS_MAX], self._given_up[BRANCH_WAITS_MAX:]
        wanted = {wait.headroom for wait in waits if wait.headroom is not None}
        asked = set(waits)
        queued = {wait: wait.queued for wait in self._waits if wait.queued and wait not in asked}
        outcome = await self._leased.execute(
            SuspendBranchesArgs(
                **self._leased_work,
                suspension_id=new_suspension_id(),
                waits=tuple(wait.signals for wait in waits if wait.signals is not None),
                queued=tuple(queued.values()),
                child_groups=tuple({wait.group: None for wait in waits if wait.group is not None}),
                headroom=tuple(sorted(wanted, key=lambda one: one.amount)[:BRANCH_WAITS_MAX]),
                wake_at=wake_at,
                reason_code=waits[0].reason,
                given_up=tuple(given_up),
                keep_lease=keep_lease,
            )
        )
        if not isinstance(outcome, BranchesAnswered):
            return []
        by_place = {(wait.signals.name, wait.signals.ordinal): wait for wait in waits if wait.signals}
        decided = set(outcome.child_groups)
        ended: list[tuple[Wait, JournalEntry | None]] = [
            *((by_place[entry.name, entry.ordinal], entry) for entry in outcome.entries),
            *((wait, None) for wait in waits if wait.group in decided or wait.headroom in outcome.headroom),
        ]
        due = [wait for wait, one in queued.items() if one.waitpoint_id in outcome.due][:BRANCH_WAITS_MAX]
        if ended or not due:
            return ended
        for wait in due:
            wait.queued = None  # once only, so that this ends even if the signal is of no use to it
        return await self._ask(due, keep_lease=True) or await self._ask(
            waits, wake_at=wake_at, keep_lease=keep_lease
        )

    def _patience_s(self) -> float:
        """For how long the handler still has to stay for a step or another branch that is at work."""
        now = asyncio.get_running_loop().time()
        if self._run.steps_at_work() or self._run.awaiting_others:
            self._patient_since = now
            return math.inf
        if not self._run.others_at_work():
            self._patient_since = None
            return 0.0
        if self._patient_since is None:
            self._patient_since = now
        patience_s: float = PATIENCE_S * 2 ** self._times_left()
        return self._patient_since + patience_s - now

    def _times_left(self) -> int:
        """How often the handler has left branches at work."""
        count = 0
        while (LEFT_AT_WORK, count) in self._journal:
            count += 1
        return count

    async def _come_back(self, left_at_work: Iterable[str], now: int) -> int:
        """Record when the handler begins again what it leaves at work now."""
        count = self._times_left()
        log.warning(
            "the handler of %s waits, and leaves %s at work, which will begin again: put it into a step",
            self._leased_work["execution_id"],
            ", ".join(left_at_work),
        )
        wake_at = now + int(AWAY * PATIENCE_S * 2**count * 1_000)
        return (await self._record_sleep((LEFT_AT_WORK, count), wake_at)).wake_at or wake_at

    def _end(self, ended: Iterable[tuple[Wait, Any]]) -> float:
        self._unanswered = []
        for wait, outcome in ended:
            if not wait.over.done():
                wait.over.set_result(outcome)
        return 0.0

    def _refuse(self, error: Exception) -> None:
        """Raise what went wrong where the waitpoint is waited for that it names, or else everywhere."""
        named = getattr(error, "details", {}).get("waitpoint_id")
        waits = [
            wait
            for wait in self._waits
            if wait.signals and named in [one.waitpoint_id for one in wait.signals.waitpoints]
        ]
        for wait in waits or self._waits:
            if not wait.over.done():
                wait.over.set_exception(error)

    def _leave(self) -> None:
        """End the handler where it is: its execution waits now, or another worker has it."""
        self._leased.gone = True
        for wait in self._waits:
            if wait.over.done():
                continue
            if self._run.is_branch(wait.caller):
                wait.over.cancel()
            else:
                wait.over.set_exception(ExecutionSuspendedInterrupt())
        self._run.leave()
