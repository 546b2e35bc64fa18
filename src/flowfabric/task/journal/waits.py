"""The coordination of all of a handler's concurrent waits. Every wait goes through this module.

- The handler is suspended and frees its worker when all of its code is waiting. Before that, its events are
  stored, and so are the deadlines of the asyncio timeouts around its waits.
- While the handler is still on its worker, each wait is resolved there, so a busy branch never delays another
  branch's signal or timer.
- A branch that is busy outside steps can be restarted, so it delays the suspension only for a limited time.
  The limit is increased each time that such a branch has to be interrupted.
- A handler that waits inside ``try`` or ``with`` unwinds before the release; see ``leases.late_release``.
- A short sleep of a handler with ``stay`` delays the suspension too; see ``leases.stay``.
"""

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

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
from flowfabric.contracts.journal import JournalEntry, NewSleep, RetriedTry
from flowfabric.contracts.limits import AWAITED_EXECUTIONS_MAX, BRANCH_WAITS_MAX, FAILING_CALLS_MAX
from flowfabric.contracts.replies import AwaitedValue
from flowfabric.contracts.suspensions import (
    SuspendAlreadySatisfied,
    SuspendExecutionArgs,
    SuspensionReasonCode,
)
from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.roles import INTERRUPTION_NAME, JournalKey, Role
from flowfabric.core.topics import children_topic, ended_topic, execution_topic, value_topic
from flowfabric.engine.ids import new_suspension_id
from flowfabric.engine.notifications.topics import FOREIGN
from flowfabric.errors import LeaseRevoked
from flowfabric.reruns.awaits import Join, State
from flowfabric.reruns.branches import Branch, Member, Try, current_cancel_scopes, current_tries
from flowfabric.reruns.calls import ENGINE, SLEEP, Timer, current_call
from flowfabric.reruns.interrupts import ExecutionSuspendedInterrupt, Interrupt
from flowfabric.reruns.lifetimes.background import busy_branch_names, has_background_calls
from flowfabric.reruns.lifetimes.cleanups import cleanup_place, is_cleaning_up
from flowfabric.task.journal.cleanup import waiting_calls
from flowfabric.task.journal.gate_log import GateLog
from flowfabric.task.journal.journal import Journal, JournalCall, waits_label
from flowfabric.task.journal.wait_warnings import warn_of_hidden_failures, warn_of_kept_slot
from flowfabric.task.leases.late_release import LateRelease
from flowfabric.task.leases.lease import LEASE_HOLDER, Phase
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.task.leases.stay import Stay

log = logging.getLogger("flowfabric.worker")

POLL_S: Final = 1.0
"""How often to poll the store while a branch is busy, unless a commit notification arrives first."""
POLL_S_MIN: Final = 0.02
"""The minimum interval between polls of the store.

This limit matters when commit notifications arrive constantly, for example while a branch emits frames.
"""

PATIENCE_S: Final = 300.0
"""The initial limit on how long a branch that is busy outside steps can delay the handler's suspension."""
SLOT_KEPT_S: Final = 10.0
"""How long such a branch may keep the slot before a warning."""
SLEEP_FACTOR: Final = 10
"""The factor that sets how long a handler sleeps after its suspension has interrupted a busy branch.

The sleep lasts this many times as long as the handler had waited for the branch.
"""


class Wait:
    """The condition that one call is waiting for.

    Args:
        wake_at: the time to wait until.
        sleep_key: the journal key under which to record ``wake_at``, if that has not been done yet.
        is_short: whether this is a sleep that the lease's ``Stay`` has admitted.
        signals: the signals to wait for, with their waitpoints.
        deadline_key: the journal key under which to record the signals' ``timeout_at``, if a re-run may
            return to this wait.
        group: the child group to wait for.
        headroom: the budget headroom to wait for.
        retry_at: the time at which the wait for headroom ends if the handler is still on its worker.
        must_stay: a function that returns whether the handler must keep its worker during the wait.
        execution_id: an execution, other than a child, whose end to wait for.
        value: a reply or a note of that execution that ends the wait too.
        command: a command with which to release the lease, once the handler can leave its worker.
        reason: the suspension reason shown to operators.
        may_end_early: whether the caller checks the condition after the wait, and waits again if needed.
    """

    def __init__(
        self,
        *,
        wake_at: int | None = None,
        sleep_key: JournalKey | None = None,
        is_short: bool = False,
        signals: BranchWait | None = None,
        deadline_key: JournalKey | None = None,
        group: int | None = None,
        headroom: HeadroomWait | None = None,
        retry_at: int | None = None,
        must_stay: Callable[[], bool] | None = None,
        execution_id: str | None = None,
        value: AwaitedValue | None = None,
        command: SuspendExecutionArgs | DelayExecutionArgs | None = None,
        reason: SuspensionReasonCode = SuspensionReasonCode.WAITING_FOR_SIGNAL,
        may_end_early: bool = False,
    ) -> None:
        self.wake_at = wake_at
        self.sleep_key, self.is_short = sleep_key, is_short
        self.signals = signals and replace(signals, groups=(*signals.groups, *enclosing_groups()))
        self.deadline_key = deadline_key
        self.group = group
        self.headroom, self.retry_at = headroom, retry_at
        self.must_stay = must_stay
        self.execution_id, self.value = execution_id, value
        self.queued: QueuedWait | None = None
        """A compact form of this signal wait, which does not open the wait's waitpoint yet.

        This form is sent to the store while the handler has more signal waits than one command can open.
        """
        match signals:
            case BranchWait(resume_condition=Single(matcher=ByName(name=name)), waitpoints=(only,)):
                self.queued = QueuedWait(
                    waitpoint_id=only.waitpoint_id, signal_name=name, timeout_at=signals.timeout_at
                )
        self.command = command
        self.reason = reason
        self.may_end_early = may_end_early or group is not None
        call = current_call.get()
        assert isinstance(call, JournalCall)
        self.call = call.gated
        self.caller = call.task
        self.over = Join()
        self.is_new = True
        self.tries = () if headroom is not None or not call.branch.is_in_step else current_tries()
        """The tries whose timeouts keep running during the wait. A wait for a budget does not count."""

    @property
    def needs_store(self) -> bool:
        """Whether only the store can determine when the wait is over."""
        return bool(self.signals or self.headroom or self.execution_id) or self.group is not None

    @property
    def is_in_stopped_step(self) -> bool:
        """Whether this is clean-up inside a step that a group has stopped, which no re-run would call."""
        branch = self.call.branch
        return bool(branch.spared) and any(
            one.begun_by is not None and one.gate is not one.begun_by.gate and one.begun_by.is_stopped
            for one in branch.lineage()
        )

    def mark_pending(self) -> None:
        """Record that the wait is not over yet, so that other events can be delivered first."""
        was_new, self.is_new = self.is_new, False
        if was_new and not self.over.done() and self.call.log is not None:
            self.call.is_waiting = True
            self.call.log.gate.stop_looking(self.call)


def enclosing_groups() -> tuple[str, ...]:
    """Return the labels of the enclosing groups and steps. A waitpoint closes when any of them ends."""
    return tuple(
        scope.group if isinstance(scope, Member) else waits_label(scope.journal_key)
        for scope in current_cancel_scopes()
        if isinstance(scope, (Member, Try))
    )[-BRANCH_WAITS_MAX + 1 :]


class Waits:
    """The waits of one handler run.

    Attributes:
        asking: a lock that is held from the moment the store is asked about the waits until the answers are
            in the journal.
    """

    _is_kept = _has_kept_slot = False
    _may_have_changed = True
    """Whether the execution may have changed since a short sleep checked it, at ``_checked_at``."""
    _checked_at = -math.inf
    _confirmed = 0
    """The number of entries written under the lease that the command which released it has vouched for."""

    def __init__(self, journal: Journal) -> None:
        self.asking = asyncio.Lock()
        self._journal, self._run, self._leased = journal, journal.run, journal.leased
        self._waits: dict[Wait, None] = {}
        self._patient_since: float | None = None
        self._stayed_at = -math.inf
        """The event loop's time at which the waits were last checked without releasing the lease."""

    async def until_over(self, wait: Wait) -> Any:
        """Wait until ``wait`` is over. If the handler is suspended meanwhile, this call never returns."""
        self._waits[wait] = None
        self._run.waiting[wait.caller] += 1
        self._run.waiting[wait.call.branch.gate] += 1
        self._run.notify()
        if not wait.needs_store:
            wait.mark_pending()
        self._start_attending()
        shielded = [one for one in current_tries() if one.shielded_task is not None]
        for one in shielded:
            one.open_waits += 1
        if (shields := self._leased.lease.shields) and not _has_siblings_in_step(wait.call.branch):
            shields.uncover_caller()
        try:
            outcome = await wait.over
        finally:
            self._run.waiting.subtract(wait.caller)
            self._run.waiting.subtract(wait.call.branch.gate)
            self._waits.pop(wait, None)
            wait.call.is_waiting = False
            for one in shielded:
                one.open_waits -= 1
        if self._run.has_lent:
            await self._run.keep_slot()
        for one in shielded:
            if not one.has_ended:
                await self._leased.shield(one, self._run)
        return outcome

    def resume(self) -> None:
        """Look at the waits as a re-run would, because the handler continues under a new lease."""
        journal = self._journal
        self._is_kept, self._patient_since, self._stayed_at = False, None, -math.inf
        for wait in self.pending():
            entry = wait.signals and journal.recorded.get((wait.signals.name, wait.signals.ordinal))
            is_due = wait.wake_at is not None and wait.wake_at <= journal.claimed_at
            wait.is_new, wait.is_short, wait.call.is_waiting = True, False, False
            if entry or is_due or wait.may_end_early:
                self._end([(wait, entry)])
            elif wait.needs_store:
                journal.root_log.gate.start_looking(wait.call)
            else:
                wait.mark_pending()
        if self.pending():
            self._start_attending()

    def _start_attending(self) -> None:
        if self._leased.attending is None or self._leased.attending.done():
            self._leased.attending = asyncio.create_task(self._attend(), name="flowfabric waits")

    async def _attend(self) -> None:
        """Resolve the waits as they end, until no wait is left or the handler is suspended."""
        current_call.set(ENGINE)
        execution_id = self._journal.claim.execution_id
        with self._leased.notifier.subscribe(execution_topic(execution_id)) as subscription:
            self._run.changed = subscription.event
            self._may_have_changed, self._checked_at = True, -math.inf
            while self._waits:
                await self._run.settle()
                self._leased.notifier.extend(subscription, _topics_of(self._waits, execution_id))
                try:
                    pause_s = await self._look()
                except Interrupt:
                    if not self._is_kept:
                        self.leave()
                    return
                except LeaseRevoked:
                    pause_s = self._await_stop()
                except Exception as error:  # noqa: BLE001 - the error is re-raised in the waiting calls
                    pause_s = self._refuse(error)
                if not pause_s:
                    await asyncio.sleep(0)
                elif await subscription.wait(pause_s * 1_000) or pause_s >= POLL_S:
                    self._may_have_changed = True
                if (stay := self._leased.lease.stay) is not None:
                    stay.is_asleep = False

    def _await_stop(self) -> float:
        """Leave the waits open, because the handler is about to be cancelled; see ``PendingStop``."""
        for wait in self._waits:
            wait.mark_pending()
        return POLL_S

    def pending(self) -> list[Wait]:
        """Return the waits that are not over."""
        return [wait for wait in self._waits if not wait.over.done()]

    async def _look(self) -> float:  # noqa: C901 - the reasons to stay, in their order
        """Resolve the waits that are over, or suspend the handler if no branch is busy.

        Returns:
            The number of seconds until the next check, unless a notification arrives first.

        Raises:
            Interrupt: the lease was released or lost.
        """
        self._leased.lease.require_write()
        waits = list(self._waits)
        if not waits or waits != self.pending() or (len(waits) > 1 and await self._record_sleeps(waits)):
            return 0.0
        instants = [wait.wake_at for wait in waits if wait.wake_at is not None]
        for gate in self._journal.logs:
            gate.apply_deadlines()
        timeouts = {one.timeout: None for wait in waits for one in wait.tries if one.timeout is not None}
        # The store is asked before a deadline applies: an answer may have come while no worker ran.
        is_asked = not (timeouts and any(wait.is_new for wait in waits))
        for timeout in timeouts if is_asked else ():
            timeout.apply(self._run.loop.time())
        if timeouts and any(timeout.is_over for timeout in timeouts):
            return await self._stay(waits, POLL_S if is_asked else POLL_S_MIN)
        if (patience_s := self._patience_s()) > 0:
            return await self._stay(waits, patience_s)
        stay = self._leased.lease.stay
        if stay is not None and not timeouts and any(wait.is_short for wait in waits) and stay.is_granted:
            return await self._sleep_here(waits, stay)

        if (background := self._journal.background) is not None:
            instants.append(await background.stored_limit())
            if instants[-1] <= self._journal.now_ms:
                return background.expire_unless_woken(await self._stay(waits, POLL_S_MIN))

        # No event may be delivered between the following writes and the command that releases the lease.
        for gate_log in list(self._journal.logs.values()):
            await gate_log.save()
        if (shielded := self._journal.shielded) is not None:
            shielded.interrupt_tries()
            await shielded.save_changes()
        instants += await self._record_timers()
        for timeout in timeouts:
            instants.append(await timeout.record(self._run.loop.time()))
        if self._stayed_at > -math.inf and instants and min(instants) <= await self._journal.now():
            return await self._stay(waits, POLL_S_MIN)
        return await self._release(waits, instants)

    async def _release(self, waits: list[Wait], instants: list[int]) -> float:
        """Suspend the handler until a wait is over or one of the instants comes; see ``_look``."""
        if self._leased.lease.pending_stop is not None and not self._leased.lease.is_interrupted:
            return self._await_stop()
        async with self._leased.lease.releasing():
            is_saved = all(gate_log.is_saved for gate_log in self._journal.logs.values())
            if waits != self.pending() or not is_saved or self._patience_s() > 0:
                return 0.0
            if interrupted := busy_branch_names(self._run):
                instants.append(await self._come_back(interrupted, await self._journal.now()))
            alone = next((wait for wait in waits if wait.command is not None), None)
            # None says that only the unwinding can tell.
            expects_cleanup = self._expects_cleanup(can_unwind=alone is None)
            if alone is not None and alone.command is not None:
                command = replace(alone.command, expects_cleanup=True) if expects_cleanup else alone.command
                outcome: Any = await self._leased.execute(command)
                if isinstance(outcome, SuspendAlreadySatisfied):
                    return self._end([(alone, outcome)])
            elif store_waits := _store_waits(waits):
                if expects_cleanup is None and (
                    ended := await self._ask(store_waits, keep_lease=True, expects_cleanup=True)
                ):
                    return self._end(ended)
                wake_at = min(instants, default=None)
                if ended := await self._ask(store_waits, wake_at=wake_at, expects_cleanup=expects_cleanup):
                    return self._end(ended)
            else:
                if expects_cleanup is None:
                    await self._leased.execute(replace(self._leased.lease.renewal(), expects_cleanup=True))
                await self._delay(waits, min(instants), expects_cleanup=expects_cleanup)
            endless = [one.call.branch for one in waits if one.signals and one.signals.timeout_at is None]
            if any(branch.cancel_scopes for branch in endless) and not self._timers():
                warn_of_hidden_failures(self._journal.claim.execution_id, endless)
            # If the release is put off, the handler has a clean-up block, and so is not kept.
            resident = self._leased.resident
            self._is_kept = resident is not None and resident.keep(self._confirmed)
            self._leased.lease.suspend()
            raise ExecutionSuspendedInterrupt

    def _expects_cleanup(self, *, can_unwind: bool) -> bool | None:
        """Return whether a cancellation would find clean-up steps, or None if unwinding has to show it.

        Until the handler has unwound, the store is told to expect some, since a cancellation may come first.
        """
        journal, lease = self._journal, self._leased.lease
        if (
            journal.claim.has_earlier_rules
            or journal.claim.rollback is not None
            or lease.is_rehearsal
            or lease.observer
        ):
            return False
        if is_cleaning_up(self._run) or any(wait.call.branch.spared for wait in self._waits):
            return True
        if not cleanup_place(self._run):
            return False
        stays = self._leased.resident is not None and journal.handler is not None and journal.handler.resident
        return None if can_unwind and not stays else True

    async def _send_release(
        self, command: DelayExecutionArgs | SuspendBranchesArgs, *, expects_cleanup: bool | None
    ) -> Any:
        """Send a command that releases the lease, or put it off; see ``_expects_cleanup``."""
        if expects_cleanup is None:
            self._leased.lease.release = LateRelease(self._leased, command)
            return None
        return await self._leased.execute(replace(command, expects_cleanup=expects_cleanup))

    async def _record_sleeps(self, waits: list[Wait]) -> bool:
        """Record the sleeps that no release of the lease will record, and return whether there were any."""
        sleeps = [(wait, wait.sleep_key) for wait in waits if wait.sleep_key is not None]
        for wait, sleep_key in sleeps:
            await self._journal.record_sleep(sleep_key, Role.SLEEP, wait.wake_at or 0)
            wait.sleep_key = None
        return bool(sleeps)

    async def _delay(self, waits: list[Wait], until: int, *, expects_cleanup: bool | None) -> None:
        """Release the lease until a time. A new sleep that ends then is recorded in the same commit."""
        journal, first, sleep = self._journal, waits[0], None
        if first.sleep_key is not None and first.wake_at == until:
            name, ordinal = first.sleep_key
            sleep = NewSleep(name=name, ordinal=ordinal, full_name=journal.full_name(first.sleep_key))
        else:
            await self._record_sleeps(waits)
        delay = DelayExecutionArgs(
            **journal.work, **self._release_fields(), delay_until=until, source=LEASE_HOLDER, sleep=sleep
        )
        delayed = await self._send_release(delay, expects_cleanup=expects_cleanup)
        if delayed is not None and delayed.entry is not None:
            journal.keep(delayed.entry)
            first.sleep_key, self._confirmed = None, self._confirmed + 1

    def _release_fields(self) -> dict[str, Any]:
        """Return the fields with which a command that releases the lease describes the handler."""
        resident, is_cached = self._leased.resident, self._leased.lease.is_cached
        entries = resident.entries_to_confirm() if is_cached and resident is not None else ()
        self._confirmed = len(entries)
        retried = self._journal.retried
        # A step that waits for a budget has yet to look up its tries.
        is_whole = len(retried) <= FAILING_CALLS_MAX and not any(wait.headroom for wait in self._waits)
        tries = (
            tuple(RetriedTry(name=name, ordinal=ordinal) for name, ordinal in retried.values())
            if is_whole
            else None
        )
        fields = {"is_cached": is_cached, "cached_entries": entries, "retried_tries": tries}
        if in_steps := [wait.call for wait in self._waits if wait.call.branch.is_in_step]:
            return fields | {"waiting_calls": waiting_calls(in_steps, self._journal.claim)}
        return fields

    async def _sleep_here(self, waits: list[Wait], stay: Stay) -> float:
        """Keep the lease and the slot of an idle handler for a short sleep; see ``_look``."""
        if await self._record_sleeps(waits):
            return 0.0
        if not self._may_have_changed:
            pause_s = await self._stay(waits, POLL_S, stay)
            stay.is_asleep = pause_s > 0
            # A simulation sends a notification when its clock moves, and must find the handler idle before.
            return POLL_S if stay.is_asleep and not stay.has_real_clock else pause_s
        too_early_s = self._checked_at + POLL_S_MIN - self._run.loop.time()
        if too_early_s > 0 and stay.has_real_clock:
            wake_at = min(wait.wake_at or 0 for wait in waits if wait.is_short)
            await asyncio.sleep(min(too_early_s, (wake_at - await stay.now(self._journal)) / 1_000))
        self._may_have_changed, self._checked_at = False, self._run.loop.time()
        if not await stay.confirm(self._leased.execute):
            self._stayed_at = -math.inf  # So the lease is released even if the sleep is over by now.
        return 0.0

    async def _stay(self, waits: list[Wait], patience_s: float, stay: Stay | None = None) -> float:
        """Resolve finished waits and due timers without releasing the lease.

        Return the number of seconds until the next check. ``stay`` is given if only a short sleep keeps the
        handler here. It then keeps its slot too, so that it continues on time.
        """
        if await self._record_sleeps(waits):
            return 0.0
        too_early_s = self._stayed_at + POLL_S_MIN - self._run.loop.time()
        if too_early_s > 0 and stay is None and not any(wait.is_new for wait in waits):
            await asyncio.sleep(too_early_s)
            return 0.0
        self._stayed_at = self._run.loop.time()
        store_waits = _store_waits(waits)
        ended: list[tuple[Wait, JournalEntry | None]] = (
            await self._ask(store_waits, keep_lease=True) if store_waits else []
        )
        if any(wait.over.done() for wait, _ in ended):
            # The other waits may not have been asked about, so they must not be marked as pending.
            return self._end(ended)
        # A cancelled step ends only after its clean-up, so it does not keep the slot while that waits.
        is_unwinding = any(wait.is_in_stopped_step for wait in waits)
        is_busy = any(gate.is_moving if is_unwinding else gate.is_busy for gate in self._journal.logs)
        may_lend = stay is None and not (ended or is_busy)
        if may_lend and self._run.lend_at_locks():
            await self._record_timers()
        elif may_lend and any(wait.execution_id or wait.group is not None for wait in waits):
            self._run.lend_unless_steps_busy()
        timers = [(timer_log, timer) for timer_log, timer in self._timers() if timer.due_at is not None]
        instants = [timer.due_at for _, timer in timers]
        instants += [wait.wake_at or wait.retry_at for wait in waits]
        instants += [wait.signals.timeout_at for wait in store_waits if wait.signals]
        now: float = 0
        if any(instants):
            now = await (self._journal.now() if stay is None else stay.now(self._journal))
        ends = {wait: wait.retry_at if wait.wake_at is None else wait.wake_at for wait in waits}
        ended += [(wait, None) for wait, end in ends.items() if end is not None and end <= now]
        self._end(ended)
        for wait in waits:
            wait.mark_pending()
        for gate_log, timer in timers:
            if timer.due_at is not None and timer.due_at <= now:
                gate_log.gate.ring(timer)
        pauses_s = [max((instant - now) / 1_000, 0.001) for instant in instants if instant is not None]
        return 0.0 if ended else min([POLL_S, patience_s, *pauses_s])

    async def _ask(
        self,
        waits: list[Wait],
        *,
        wake_at: int | None = None,
        keep_lease: bool = False,
        expects_cleanup: bool | None = False,
    ) -> list[tuple[Wait, JournalEntry | None]]:
        """Ask the store which waits are over.

        If no wait is over, release the lease, unless ``keep_lease`` is true. If some waits have been
        cancelled, return those without asking.
        """
        headrooms = Counter(wait.headroom for wait in waits if wait.headroom is not None)
        smallest = sorted(headrooms, key=lambda headroom: headroom.amount)[:BRANCH_WAITS_MAX]
        store_waits = set(waits)
        queued = {wait: wait.queued for wait in self.pending() if wait.queued and wait not in store_waits}
        command = SuspendBranchesArgs(
            **self._journal.work,
            suspension_id=new_suspension_id(),
            waits=tuple(wait.signals for wait in waits if wait.signals is not None),
            queued=tuple(queued.values()),
            child_groups=tuple({wait.group: None for wait in waits if wait.group is not None}),
            headroom=tuple(replace(headroom, calls=headrooms[headroom]) for headroom in smallest),
            executions=tuple({wait.execution_id: None for wait in waits if wait.execution_id})[
                :AWAITED_EXECUTIONS_MAX
            ],
            values=tuple({wait.value: None for wait in waits if wait.value})[:AWAITED_EXECUTIONS_MAX],
            wake_at=wake_at,
            reason_code=waits[0].reason,
            keep_lease=keep_lease,
            **({} if keep_lease else self._release_fields()),
        )
        async with self.asking:
            # A wait that was cancelled before the lock was taken would never return a signal that it got.
            if any(wait.over.done() for wait in waits):
                return [(wait, None) for wait in waits if wait.over.done()]
            # A single wait needs no journal entry for its deadline, which is stored in the suspension.
            if not command.is_single_wait:
                await self._record_deadlines([*waits, *queued])
            outcome = await self._send_release(command, expects_cleanup=expects_cleanup)
            if not isinstance(outcome, BranchesAnswered):
                return []
            by_key = {(wait.signals.name, wait.signals.ordinal): wait for wait in waits if wait.signals}
            ended: list[tuple[Wait, JournalEntry | None]] = [
                (by_key[entry.name, entry.ordinal], self._journal.keep(entry)) for entry in outcome.entries
            ]
        over = {*outcome.child_groups, *outcome.headroom, *outcome.executions, *outcome.values}
        ended += [
            (wait, None)
            for wait in waits
            if over & {wait.group, wait.headroom, wait.execution_id, wait.value}
        ]
        due = [wait for wait, queued_wait in queued.items() if queued_wait.waitpoint_id in outcome.due][
            :BRANCH_WAITS_MAX
        ]
        if ended or not due:
            return ended
        for wait in due:
            # Send each deferred wait in its full form only once, so that the recursion ends even if the
            # wait's signal turns out to be unusable.
            wait.queued = None
        return await self._ask(due, keep_lease=True) or await self._ask(
            waits, wake_at=wake_at, keep_lease=keep_lease, expects_cleanup=expects_cleanup
        )

    async def _record_deadlines(self, waits: list[Wait]) -> None:
        writes = []
        for wait in waits:
            if wait.deadline_key and wait.signals and wait.signals.timeout_at is not None:
                writes.append(
                    self._journal.record_sleep(wait.deadline_key, Role.DEADLINE, wait.signals.timeout_at)
                )
                wait.deadline_key = None
        if writes:
            await asyncio.gather(*writes)

    def _timers(self) -> list[tuple[GateLog, Timer]]:
        """Return the pending asyncio timers of the handler and its running steps, except those of sleeps."""
        return [
            (gate_log, timer)
            for gate_log in self._journal.logs.values()
            for timer in gate_log.gate.timers.pending.values()
            if timer.kind != SLEEP and not timer.is_dormant and gate_log.gate.is_ordering
        ]

    async def _record_timers(self) -> list[int]:
        """Record and return the deadlines of the timers whose asyncio tasks are waiting in ``Task`` methods.

        The timers of background tasks that are doing other work are left out, so they do not resume the
        handler.
        """
        run = self._run
        is_background = run.waiting[run.caller] and not has_background_calls(run)
        states = (State.IDLE,) if is_background else (State.IDLE, State.LOCK)
        timers = [
            (gate_log, timer)
            for gate_log, timer in self._timers()
            if timer.task is not None and not timer.task.done() and run.state_of(timer.task) in states
        ]
        if new := [(gate_log, timer) for gate_log, timer in timers if timer.due_at is None]:
            now = await self._journal.now()
            await asyncio.gather(*(gate_log.record_deadline(timer, now) for gate_log, timer in new))
        return [timer.due_at for _, timer in timers if timer.due_at is not None]

    def _patience_s(self) -> float:
        """Return how much longer the handler must stay on its worker for a busy step or branch."""
        run = self._run
        now = run.loop.time()
        must_stay = any(one.is_in_stopped_step or (one.must_stay and one.must_stay()) for one in self._waits)
        is_gate_busy = any(gate.is_busy for gate in self._journal.logs)
        if must_stay or is_gate_busy or run.has_busy_steps() or run.awaiting_others:
            self._patient_since = now
            return math.inf
        # If the handler has compensations, also wait for the threads of cancelled steps. A rollback must not
        # start while such a thread is still running.
        own_threads = len(run.threads) + (run.caller is not run.task)
        has_strays = self._leased.lease.has_compensations and len(run.running_threads) > own_threads
        if not (has_strays or busy_branch_names(run)):
            self._patient_since = None
            return 0.0
        if self._patient_since is None:
            self._patient_since = now
        if now - self._patient_since >= SLOT_KEPT_S and not (
            has_strays or run.has_lent or self._has_kept_slot
        ):
            self._has_kept_slot = True
            warn_of_kept_slot(self._journal.claim, busy_branch_names(run))
        patience_s: float = PATIENCE_S * 2 ** self._interruption_count()
        return self._patient_since + patience_s - now

    def _interruption_count(self) -> int:
        """Return the number of times that the handler has been suspended while branches were busy."""
        count = 0
        while (INTERRUPTION_NAME, count) in self._journal.recorded:
            count += 1
        return count

    async def _come_back(self, interrupted: Iterable[str], now: int) -> int:
        """Record and return the time at which to resume a handler whose busy branches are interrupted."""
        count = self._interruption_count()
        warn(
            log,
            Code.WORK_OUTSIDE_STEP,
            f"the handler of {self._journal.claim.execution_id} is suspended while {', '.join(interrupted)} "
            "is still running outside a step; that code will start again",
            Rule.DETERMINISM.advice("Put it into a step"),
        )
        wake_at = now + int(SLEEP_FACTOR * PATIENCE_S * 2**count * 1_000)
        return (
            await self._journal.record_sleep((INTERRUPTION_NAME, count), Role.INTERRUPTION, wake_at)
        ).wake_at or wake_at

    def _end(self, ended: Iterable[tuple[Wait, Any]]) -> float:
        for wait, outcome in ended:
            if not wait.over.done():
                wait.over.set_result(outcome)
                if wait.call.log is not None:
                    wait.call.log.gate.start_looking(wait.call)
        return 0.0

    def _refuse(self, error: Exception) -> float:
        """Fail the waits that are affected by an error from the store.

        If the error names a waitpoint, only the waits on that waitpoint fail. Otherwise all waits fail.
        """
        named = getattr(error, "details", {}).get("waitpoint_id")
        waits = [
            wait
            for wait in self._waits
            if wait.signals and named in [waitpoint.waitpoint_id for waitpoint in wait.signals.waitpoints]
        ]
        for wait in waits or self._waits:
            if not wait.over.done():
                wait.over.set_exception(error)
        return 0.0

    def leave(self) -> None:
        """Stop the handler, because its execution is now suspended or owned by another worker."""
        for wait in self._waits:
            if wait.over.done():
                continue
            if self._run.is_branch(wait.caller):
                wait.over.cancel()
            else:
                wait.over.set_exception(ExecutionSuspendedInterrupt())
        if self._leased.lease.phase is not Phase.HANDING_OVER:  # Otherwise it is unwinding already.
            self._run.leave(ExecutionSuspendedInterrupt())
        for gate in list(self._journal.logs):
            gate.close()


def _has_siblings_in_step(branch: Branch) -> bool:
    """Return whether a step around a branch has other branches, which may work while this one waits."""
    return any(one.is_in_step and one.gate and one.gate.code.branches for one in branch.lineage())


def _topics_of(waits: Iterable[Wait], execution_id: str) -> Iterator[str]:
    """Yield the topics of the waits that can end without a change to the handler's own execution."""
    for wait in waits:
        if wait.value:
            yield value_topic(wait.value.execution_id, wait.value.signal_id)
        if wait.execution_id:
            yield ended_topic(wait.execution_id)
        elif wait.group is not None:
            yield children_topic(execution_id)
        elif wait.headroom is not None:
            yield FOREIGN


def _store_waits(waits: list[Wait]) -> list[Wait]:
    """Return the waits to include in one request to the store."""
    signals = [wait for wait in waits if wait.signals is not None][:BRANCH_WAITS_MAX]
    return signals + [wait for wait in waits if wait.signals is None and wait.needs_store]
