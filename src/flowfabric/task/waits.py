"""Everything that a handler waits for, all of it at once. Every wait goes through here.

The rules this module keeps:

- The handler leaves its worker when there is nothing left but to wait. All that it has seen is on record
  then, and so are the deadlines of the asyncio timeouts around its waits.
- Until then each wait ends where it is: no branch at work keeps an answer, or the time, from another one.
- A branch that does something outside of steps may begin again, so it is not waited for without end. It gets
  more time whenever that was not enough.
"""

from __future__ import annotations

import asyncio
import logging
import math
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from flowfabric.contracts.branches import (
    BranchesAnswered,
    BranchWait,
    HeadroomWait,
    QueuedWait,
    SuspendBranchesArgs,
)
from flowfabric.contracts.conditions import ByName, Single
from flowfabric.contracts.executions import DelayExecutionArgs
from flowfabric.contracts.limits import AWAITED_EXECUTIONS_MAX, BRANCH_WAITS_MAX
from flowfabric.contracts.suspensions import (
    SuspendAlreadySatisfied,
    SuspendExecutionArgs,
    SuspensionReasonCode,
)
from flowfabric.engine.ids import new_suspension_id
from flowfabric.engine.notifications.topics import execution_topic
from flowfabric.handlers.awaits import Join, State
from flowfabric.handlers.branches import Member, Try, current_scopes
from flowfabric.handlers.calls import ENGINE, SLEEP, Timer, current_call
from flowfabric.handlers.interrupts import ExecutionSuspendedInterrupt, Interrupt
from flowfabric.task.journal import JournalCall, waits_label

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.task.entries import Place
    from flowfabric.task.gate_log import GateLog
    from flowfabric.task.journal import Journal

log = logging.getLogger("flowfabric.worker")

LOOK_S: Final = 1.0
"""How often the store is asked while a branch is at work, if no commit tells."""
LOOK_S_MIN: Final = 0.02
"""The same if commits tell all the time, as those of a branch that emits frames do."""

PATIENCE_S: Final = 300.0
"""How long a branch that is in no step keeps the handler from leaving, the first time."""
AWAY: Final = 10
"""How many times as long the handler is away afterwards, unless something wakes it."""
LEFT_AT_WORK: Final = "left at work"
"""The name in the journal of the sleeps after which such a branch gets another, longer time."""


class Wait:
    """What one call waits for.

    Args:
        wake_at: an instant.
        signals: signals at waitpoints.
        deadline_place: where their ``timeout_at`` has to be recorded if the handler may come back to them.
        group: a group of children.
        headroom: room in a budget.
        must_stay: says whether the handler has to keep its worker meanwhile.
        execution_id: the end of an execution that is no child.
        command: its turn to give the lease up with this command.
        reason: why the execution waits, for those who look at it.
    """

    def __init__(
        self,
        *,
        wake_at: int | None = None,
        signals: BranchWait | None = None,
        deadline_place: Place | None = None,
        group: int | None = None,
        headroom: HeadroomWait | None = None,
        must_stay: Callable[[], bool] | None = None,
        execution_id: str | None = None,
        command: SuspendExecutionArgs | DelayExecutionArgs | None = None,
        reason: SuspensionReasonCode = SuspensionReasonCode.WAITING_FOR_SIGNAL,
    ) -> None:
        self.wake_at = wake_at
        self.signals = signals and replace(signals, groups=(*signals.groups, *enclosing_groups()))
        self.deadline_place = deadline_place
        self.group = group
        self.headroom = headroom
        self.must_stay = must_stay
        self.execution_id = execution_id
        self.queued: QueuedWait | None = None
        """What stands for it while more signals are waited for than one command opens."""
        match signals:
            case BranchWait(resume_condition=Single(matcher=ByName(name=name)), waitpoints=(only,)):
                self.queued = QueuedWait(
                    waitpoint_id=only.waitpoint_id, signal_name=name, timeout_at=signals.timeout_at
                )
        self.command = command
        self.reason = reason
        call = current_call.get()
        assert isinstance(call, JournalCall)
        self.call = call.gated
        self.caller = call.task
        self.over = Join()
        self.is_new = True

    @property
    def is_asked_for(self) -> bool:
        """Whether the store has to say when it is over."""
        return bool(self.signals or self.headroom or self.execution_id) or self.group is not None

    def takes_its_time(self) -> None:
        """It is not over yet, so events that have happened need not wait for it."""
        was_new, self.is_new = self.is_new, False
        if was_new and not self.over.done() and self.call.log is not None:
            self.call.is_waiting = True
            self.call.log.gate.stop_looking(self.call)


def enclosing_groups() -> tuple[str, ...]:
    """The groups and steps that this code runs in. A waitpoint is closed when one of them is over."""
    return tuple(
        scope.group if isinstance(scope, Member) else waits_label(scope.place)
        for scope in current_scopes()
        if isinstance(scope, (Member, Try))
    )[-BRANCH_WAITS_MAX + 1 :]


class Waits:
    """The waits of one run of a handler.

    Attributes:
        asking: held while the store is asked, and until its answers are in the journal.
    """

    def __init__(self, journal: Journal) -> None:
        self.asking = asyncio.Lock()
        self._journal, self._run, self._leased = journal, journal.run, journal.leased
        self._waits: dict[Wait, None] = {}
        self._attending: asyncio.Task[None] | None = None
        self._patient_since: float | None = None
        self._stayed_at = -math.inf
        """When it last looked and kept the lease."""

    async def until_over(self, wait: Wait) -> Any:
        """Wait for something. The handler may be left meanwhile, and does not come back here then."""
        self._waits[wait] = None
        self._run.waiting[wait.caller] += 1
        self._run.waiting[wait.call.branch.gate] += 1
        self._run.notify()
        if not wait.is_asked_for:
            wait.takes_its_time()
        if self._attending is None or self._attending.done():
            self._attending = asyncio.create_task(self._attend(), name="flowfabric waits")
        try:
            outcome = await wait.over
        finally:
            self._run.waiting.subtract(wait.caller)
            self._run.waiting.subtract(wait.call.branch.gate)
            self._waits.pop(wait, None)
            wait.call.is_waiting = False
        if self._run.has_lent:
            await self._run.keep_slot()
        return outcome

    async def _attend(self) -> None:
        """End waits for as long as there are any, or leave with all of them."""
        current_call.set(ENGINE)
        with self._leased.notifier.subscribe(execution_topic(self._journal.claim.execution_id)) as news:
            self._run.changed = news.event
            while self._waits:
                await self._run.settle()
                try:
                    pause_s = await self._look()
                except Interrupt:
                    self._leave()
                    return
                except Exception as error:  # noqa: BLE001 - it is raised where it can be dealt with
                    pause_s = self._refuse(error)
                await (news.wait(pause_s * 1_000) if pause_s else asyncio.sleep(0))

    def _pending(self) -> list[Wait]:
        return [wait for wait in self._waits if not wait.over.done()]

    async def _look(self) -> float:
        """End what is over, or else leave if nobody is at work.

        Returns:
            For how many seconds there is nothing to do if nothing happens.

        Raises:
            Interrupt: the lease was given up, or is lost.
        """
        self._leased.require()
        waits = list(self._waits)
        if not waits or waits != self._pending():
            return 0.0
        instants = [wait.wake_at for wait in waits if wait.wake_at is not None]
        for gate in self._journal.logs:
            gate.apply_deadlines()
        if (patience_s := self._patience_s()) > 0:
            return await self._stay(waits, patience_s)

        # Nothing may happen between what is stored here and the command that gives the lease up.
        for gate_log in list(self._journal.logs.values()):
            await gate_log.save()
        instants += await self._record_timers()
        if self._stayed_at > -math.inf and instants and min(instants) <= await self._journal.now():
            return await self._stay(waits, LOOK_S_MIN)
        async with self._journal.leaving:
            is_saved = all(gate_log.is_saved for gate_log in self._journal.logs.values())
            if waits != self._pending() or not is_saved or self._patience_s() > 0:
                return 0.0
            if left_at_work := self._run.others_at_work():
                instants.append(await self._come_back(left_at_work, await self._journal.now()))
            alone = next((wait for wait in waits if wait.command is not None), None)
            if alone is not None and alone.command is not None:
                outcome: Any = await self._leased.execute(alone.command)
                if isinstance(outcome, SuspendAlreadySatisfied):
                    return self._end([(alone, outcome)])
            elif asked := _asked_for(waits):
                if ended := await self._ask(asked, wake_at=min(instants, default=None)):
                    return self._end(ended)
            else:
                work = self._journal.work
                await self._leased.execute(
                    DelayExecutionArgs(**work, delay_until=min(instants), source="lease_holder")
                )
            self._leased.gone = self._leased.lease.is_given_up = True
            raise ExecutionSuspendedInterrupt

    async def _stay(self, waits: list[Wait], patience_s: float) -> float:
        """End the waits and timers that are over, and keep the lease. Returns the pause, as ``_look``."""
        too_early_s = self._stayed_at + LOOK_S_MIN - self._run.loop.time()
        if too_early_s > 0 and not any(wait.is_new for wait in waits):
            await asyncio.sleep(too_early_s)
            return 0.0
        self._stayed_at = self._run.loop.time()
        asked = _asked_for(waits)
        ended: list[tuple[Wait, JournalEntry | None]] = (
            await self._ask(asked, keep_lease=True) if asked else []
        )
        is_idle = not (ended or self._is_gate_busy())
        if is_idle and self._run.lend_at_locks():
            await self._record_timers()
        elif is_idle and any(wait.execution_id or wait.group is not None for wait in waits):
            self._run.lend_beside_background()
        timers = [(one, timer) for one, timer in self._timers() if timer.due_at is not None]
        instants = [timer.due_at for _, timer in timers]
        instants += [wait.wake_at for wait in waits]
        instants += [wait.signals.timeout_at for wait in asked if wait.signals]
        now = await self._journal.now() if any(instants) else 0
        ended += [(wait, None) for wait in waits if wait.wake_at is not None and wait.wake_at <= now]
        self._end(ended)
        for wait in waits:
            wait.takes_its_time()
        for gate_log, timer in timers:
            if timer.due_at is not None and timer.due_at <= now:
                gate_log.gate.ring(timer)
        pauses_s = [max((instant - now) / 1_000, 0.001) for instant in instants if instant is not None]
        return 0.0 if ended else min([LOOK_S, patience_s, *pauses_s])

    async def _ask(
        self, waits: list[Wait], *, wake_at: int | None = None, keep_lease: bool = False
    ) -> list[tuple[Wait, JournalEntry | None]]:
        """Which waits are over. If none is, the lease is given up unless it is to be kept."""
        wanted = {wait.headroom for wait in waits if wait.headroom is not None}
        asked = set(waits)
        queued = {wait: wait.queued for wait in self._pending() if wait.queued and wait not in asked}
        command = SuspendBranchesArgs(
            **self._journal.work,
            suspension_id=new_suspension_id(),
            waits=tuple(wait.signals for wait in waits if wait.signals is not None),
            queued=tuple(queued.values()),
            child_groups=tuple({wait.group: None for wait in waits if wait.group is not None}),
            headroom=tuple(sorted(wanted, key=lambda one: one.amount)[:BRANCH_WAITS_MAX]),
            executions=tuple({one.execution_id: None for one in waits if one.execution_id})[
                :AWAITED_EXECUTIONS_MAX
            ],
            wake_at=wake_at,
            reason_code=waits[0].reason,
            keep_lease=keep_lease,
        )
        async with self.asking:
            if (
                not command.is_single_wait
            ):  # otherwise the suspension keeps the deadline until the wait is over
                await self._record_deadlines([*waits, *queued])
            outcome = await self._leased.execute(command)
            if not isinstance(outcome, BranchesAnswered):
                return []
            by_place = {(wait.signals.name, wait.signals.ordinal): wait for wait in waits if wait.signals}
            ended: list[tuple[Wait, JournalEntry | None]] = [
                (by_place[entry.name, entry.ordinal], self._journal.keep(entry)) for entry in outcome.entries
            ]
        over = {*outcome.child_groups, *outcome.headroom, *outcome.executions}
        ended += [(wait, None) for wait in waits if over & {wait.group, wait.headroom, wait.execution_id}]
        due = [wait for wait, one in queued.items() if one.waitpoint_id in outcome.due][:BRANCH_WAITS_MAX]
        if ended or not due:
            return ended
        for wait in due:
            wait.queued = None  # once only, so that this ends even if the signal is of no use to it
        return await self._ask(due, keep_lease=True) or await self._ask(
            waits, wake_at=wake_at, keep_lease=keep_lease
        )

    async def _record_deadlines(self, waits: list[Wait]) -> None:
        writes = []
        for wait in waits:
            if wait.deadline_place and wait.signals and wait.signals.timeout_at is not None:
                writes.append(self._journal.record_sleep(wait.deadline_place, wait.signals.timeout_at))
                wait.deadline_place = None
        if writes:
            await asyncio.gather(*writes)

    def _timers(self) -> list[tuple[GateLog, Timer]]:
        """The pending asyncio timers of all gates, other than sleeps."""
        return [
            (gate_log, timer)
            for gate_log in self._journal.logs.values()
            for timer in gate_log.gate.timers.values()
            if timer.kind != SLEEP and not timer.is_dormant and gate_log.gate.is_ordering
        ]

    async def _record_timers(self) -> list[int]:
        """Record the deadlines of the timers whose tasks wait for the handler's calls, and return them.

        The timers of background tasks that do something else do not bring the handler back.
        """
        run = self._run
        states = (State.IDLE,) if run.waiting[run.caller] else (State.IDLE, State.LOCK)
        timers = [
            (gate_log, timer)
            for gate_log, timer in self._timers()
            if timer.task is not None and not timer.task.done() and run.state_of(timer.task) in states
        ]
        if new := [(gate_log, timer) for gate_log, timer in timers if timer.due_at is None]:
            now = await self._journal.now()
            await asyncio.gather(*(gate_log.record_deadline(timer, now) for gate_log, timer in new))
        return [timer.due_at for _, timer in timers if timer.due_at is not None]

    def _is_gate_busy(self) -> bool:
        return any(gate.is_busy for gate in self._journal.logs)

    def _patience_s(self) -> float:
        """For how long the handler still has to stay for a step or another branch that is at work."""
        run = self._run
        now = run.loop.time()
        must_stay = any(wait.must_stay and wait.must_stay() for wait in self._waits)
        if must_stay or self._is_gate_busy() or run.steps_at_work() or run.awaiting_others:
            self._patient_since = now
            return math.inf
        # A rollback must not overtake the thread of a cancelled step.
        own_threads = len(run.threads) + (run.caller is not run.task)
        has_strays = self._leased.lease.has_compensations and len(run.running_threads) > own_threads
        if not (has_strays or run.others_at_work()):
            self._patient_since = None
            return 0.0
        if self._patient_since is None:
            self._patient_since = now
        patience_s: float = PATIENCE_S * 2 ** self._times_left()
        return self._patient_since + patience_s - now

    def _times_left(self) -> int:
        """How often the handler has left branches at work."""
        count = 0
        while (LEFT_AT_WORK, count) in self._journal.recorded:
            count += 1
        return count

    async def _come_back(self, left_at_work: Iterable[str], now: int) -> int:
        """Record when the handler begins again what it leaves at work now."""
        count = self._times_left()
        log.warning(
            "the handler of %s waits, and leaves %s at work, which will begin again: put it into a step",
            self._journal.claim.execution_id,
            ", ".join(left_at_work),
        )
        wake_at = now + int(AWAY * PATIENCE_S * 2**count * 1_000)
        return (await self._journal.record_sleep((LEFT_AT_WORK, count), wake_at)).wake_at or wake_at

    def _end(self, ended: Iterable[tuple[Wait, Any]]) -> float:
        for wait, outcome in ended:
            if not wait.over.done():
                wait.over.set_result(outcome)
                if wait.call.log is not None:
                    wait.call.log.gate.start_looking(wait.call)
        return 0.0

    def _refuse(self, error: Exception) -> float:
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
        return 0.0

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
        for gate in list(self._journal.logs):
            gate.close()


def _asked_for(waits: list[Wait]) -> list[Wait]:
    """The waits that one command asks the store about."""
    signals = [wait for wait in waits if wait.signals is not None][:BRANCH_WAITS_MAX]
    return signals + [wait for wait in waits if wait.signals is None and wait.is_asked_for]
