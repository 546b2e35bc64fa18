"""A worker's lease on one execution, whose state decides what the handler may still do.

The state is a ``Phase`` and a ``Stop`` reason, and only the methods of ``Lease`` change it.

| phase | may a call begin? | may a running call write? | the worker then reports |
| --- | --- | --- | --- |
| ``HELD`` | yes, unless the run is ending | yes | |
| ``RELEASING`` | it waits for the next phase | yes | |
| ``FINISHING`` | only inside a step with ``undo=`` | yes | the result, the failure or the expiry |
| ``HANDING_OVER`` | no | only finished work | that any worker may continue |
| ``HELD_BACK`` | no | no | the reason |
| ``LOST`` | no | no | nothing, or after lost writes that any worker may continue |
| ``SUSPENDED`` | no | no | nothing, or the release that has waited for the handler to unwind |
| ``ENDED`` | no | no | nothing |

``require_call`` answers the first question, and ``require_write`` the second. An admitted call may still
wait: for the gate, for a budget, for the worker's slot, or for the cancellation of a branch that may only
repeat recorded calls.

- *Finished work* is what would otherwise be repeated or lost: the result of a step or of a call to another
  run, the ``on_rollback`` that directly follows such a step, and the usage that a running step has spent.
- A rollback has a lease of its own, under which compensations begin like any other step.
- A task that serves the whole process (``reruns.lifetimes.services``) is no longer part of the handler
  once that has ended, so its calls to other runs need no lease.

A handler is never stopped by the local clock alone: a lease that may have expired is renewed before new work.
"""

import asyncio
import logging
import math
import sys
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from contextvars import Context
from enum import Enum, StrEnum, auto
from functools import partial
from itertools import islice
from typing import Any, Final, NoReturn, Protocol

from flowfabric import errors
from flowfabric.codec.errors import WITHHELD, may_quote_value
from flowfabric.contracts.executions import ExpireReason
from flowfabric.contracts.leases import ClaimedWork, RenewLeaseArgs, ReportStopArgs
from flowfabric.contracts.schedules import SCHEDULE_TAG
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.contracts.steps import RUNNING_STEPS_MAX, StepInProgress
from flowfabric.core.journal.roles import JournalKey
from flowfabric.reruns.branches import Branch, BranchingRun, Try
from flowfabric.reruns.calls import Call, next_tick
from flowfabric.reruns.interrupts import ExecutionSuspendedInterrupt, HeldBackInterrupt, LeaseLostInterrupt
from flowfabric.task.leases.logs import LogBuffer
from flowfabric.task.leases.pool_wait import PoolWait
from flowfabric.task.leases.progress import ProgressBuffer
from flowfabric.task.leases.shields import Shields
from flowfabric.task.leases.writes import WriteCount
lazy from flowfabric.reruns.lifetimes.cleanups import is_cleaning_up, is_cleanup_call
lazy from flowfabric.task.leases.pending_stop import PendingStop
lazy from flowfabric.task.leases.stay import Stay

LEASE_HOLDER: Final = "lease_holder"
"""The ``source`` of the commands that a worker sends under a lease."""

FRESH_S: Final = 0.1
"""How long after its claim a prefetched run may start without asking whether it has been cancelled."""
UNWIND_S: Final = 1.0
"""How long a suspended handler may go on unwinding after a renewal of its released lease was refused."""
CLEANUP_S: Final = 300.0
"""How long a rollback waits for a stopped handler to end."""
SWALLOWED_MAX: Final = 100
"""How many calls of a stopped handler are cancelled. Later ones get an interrupt, which ends a loop."""

log = logging.getLogger("flowfabric.worker")


class Phase(Enum):
    """The stage of a lease's life. The first four are *open*: the worker still has the execution."""

    HELD = auto()
    """The handler is running."""
    RELEASING = auto()
    """The handler has asked the store to release the lease for a wait, and has no answer yet."""
    FINISHING = auto()
    """The handler function has returned or raised. Steps that are still running may be recorded."""
    HANDING_OVER = auto()
    """The worker is shutting down, and another worker will continue the same attempt."""
    SUSPENDED = auto()
    """The lease is released, and the execution waits."""
    HELD_BACK = auto()
    """This version of the code cannot continue with the stored state."""
    LOST = auto()
    """The store has refused the lease, so another worker may be running the execution."""
    ENDED = auto()
    """The run is over, and only its outcome remains to be reported."""


class Stop(StrEnum):
    """The reason why a handler is stopped early. A reason replaces those that are listed before it.

    After a time limit or a cancellation the attempt really ends, so the lease admits the step of a
    ``finally`` block, as far as ``journal.stopped_cleanup`` allows.
    """

    HAND_OVER = "hand_over"
    """The worker is shutting down."""
    ATTEMPT_TIMEOUT = ExpireReason.ATTEMPT_TIMEOUT.value
    EXECUTION_DEADLINE = ExpireReason.EXECUTION_DEADLINE.value
    CANCELLED = "cancelled"
    """The store has shown that the attempt is over: cancelled, timed out or deleted."""
    LOST = "lost"
    """The store has refused a command or a renewal under this lease for any other reason."""
    CRASH = "crash"
    """A simulation treats the worker as dead, although its process is running."""


_OPEN: Final = (Phase.HELD, Phase.RELEASING, Phase.FINISHING, Phase.HANDING_OVER)
_RANKS: Final = {None: -1} | {reason: rank for rank, reason in enumerate(Stop)}


def shows_end_of_run(refusal: errors.FlowFabricError) -> bool:
    """Return whether a refusal shows that the run was cancelled or has expired."""
    has_ended = refusal.details.get("terminal_outcome") in (
        TerminalOutcome.CANCELLED,
        TerminalOutcome.EXPIRED,
    )
    return has_ended or "awaits_rollback" in refusal.details


class Observer(Protocol):
    """A debugger's view of a handler in a dry run."""

    elapsed_s: float
    """How long the handler has run, without its time at breakpoints."""

    def begin(self, runtime: Any) -> None:
        """Take note of the ``Runtime`` with which the handler is about to be called."""

    def enter(self, call: Call) -> None:
        """Take note of a call that the handler has made."""

    def leave(self, call: Call) -> None:
        """Take note of a call whose outcome is reaching the handler."""

    async def end(self, value: Any, error: BaseException | None) -> None:
        """Take note of the handler's result or exception, while its dependencies are still open."""


class LeftSteps(Protocol):
    """The shielded steps that a handler has left without a compensation."""

    async def save(self, *, is_over: bool) -> None:
        """Store their list in the journal."""

    def warn(self) -> None:
        """Warn of them, if there are any."""


class PendingRelease(Protocol):
    """The release of a lease for a wait, which is put off until the handler has unwound."""

    async def finish(self) -> None:
        """Send it, unless that has been done."""


class Lease:
    """A lease that this worker has claimed, and the state of the handler that runs under it.

    Args:
        claim: the claimed execution.
        asked_at: the monotonic time at which the claim was sent.

    Attributes:
        phase: the stage of the lease's life.
        stop_reason: why the handler was stopped, or None.
        was_cancelled: whether that reason has ever been ``CANCELLED``. It becomes ``LOST`` once a worker has
            claimed the rollback.
        has_run_ended: whether the execution is known to be cancelled or expired, or to await its rollback.
        hold_back_reason: the text for operators, in the phase ``HELD_BACK``.
        if_waived: what ``strict=False`` would do instead, if only strictness holds the execution back.
        interrupted_at: the value of ``next_tick`` when the handler was first stopped or lost its lease, or 0.
        task: the asyncio task that a stop cancels, while the handler runs.
        cancellations: how often the lease has cancelled that task: 0 or 1.
        asked_at: the monotonic time at which the claim or the last renewal was sent.
        timer: the timer that stops the handler at its attempt timeout or deadline.
        limit_at: the monotonic time of that limit.
        timed_out_at: the monotonic time by which the attempt's timeout has passed in the store too, if the
            run has not waited for a pool process.
        watches_timeout: whether the store's timer for that timeout waits for this worker's report.
        pool_wait: the time by which such waits extend the timeout, or None if the attempt has no timeout.
        paused_ms: the time by which pauses of the whole process extend it, because the lease had lapsed.
        is_rehearsal: whether the handler only repeats an attempt, and may begin no call.
        precedes_retry: whether that attempt has failed, and the rehearsal measures values for its retry.
        is_waiting: whether this is a dry run of an execution that is in a wait, which may have no entry yet.
        result: the result and the lock's new state without codecs, if a final re-run compares them.
        alone: whether this execution is the only one running in the process.
        is_stale: whether the run has waited for a process for more than ``FRESH_S`` before it started.
        has_compensations: whether the execution may need a rollback.
        rerun_cause: why the handler has not stayed in memory for its wait, or an empty text.
        is_cached: whether the worker keeps the execution's journal after the lease is released.
        threads: the handler's threads that are still running, or None if the execution has no quota or lock.
        is_outlived: whether a thread was still running when the handler ended, and keeps the lock.
        hides_values: whether the app's codecs hide values, which a stored reason must then not quote.
        writes: the count of the writes under the lease.
        has_lost_writes: whether the store has refused the lease because a failover has lost one of them.
        logs: the log records that are not stored yet, or None before the first one.
        progress: the steps' progress that is not stored yet, or None before their first report.
        steps: the monotonic start time of each running try of a step, oldest first.
        unloaded_calls: the number of calls that have not begun, because their process could not load.
        shields: the running shielded steps, or None before the first one.
        left_steps: the shielded steps of a handler that has ended without completing the run, if it has any.
        has_registered: whether that handler has a compensation, so that a rollback re-runs it.
        observer: the debugger that follows the handler, if any.
        stay: the short sleeps, or None if every sleep releases the lease.
        release: the release for a wait that is put off until the handler has unwound, if any.
        has_cleanup_calls: whether the handler has made a call while it unwound for a wait or a hand-over.
        has_seen_cleanup: whether it has made a call in a clean-up block that a rollback has to repeat.
        has_run_blocks: whether it has run a clean-up step after its stop, and no call was refused.
        cleanup_until: the monotonic time until which it keeps the lease after that stop.
        inner_cleanups: the number of running clean-up steps inside other steps, which began after that stop.
        run: the activity of a handler that takes ``task``, while it runs.
        pending_stop: the cancellation or deadline that waits, or has waited, for its running steps.
        pending_reason: the reason with which it stops the handler.
        interrupted: the journal keys of the steps that such a stop has interrupted.
        is_awaited: whether the store may be waiting for the report that the handler has stopped.
        has_begun_calls: whether the handler has begun a step, a wait or a child.
        has_left_calls: whether the stopped handler has left a clean-up block to the rollback.
        cleans_up_late: whether its run ends without a thread, which must then run its blocks by itself.
        needs_rerun: see ``BeginRollbackArgs``.
    """

    phase = Phase.HELD
    stop_reason: Stop | None = None
    hold_back_reason = if_waived = rerun_cause = ""
    interrupted_at = cancellations = 0
    task: asyncio.Task[Any] | None = None
    timer: asyncio.TimerHandle | None = None
    limit_at = timed_out_at = math.inf
    alone = is_cached = is_outlived = hides_values = has_lost_writes = watches_timeout = False
    is_rehearsal = is_waiting = precedes_retry = was_cancelled = has_run_ended = is_stale = False
    result: tuple[object, object] = (None, None)
    pool_wait: PoolWait | None = None
    paused_ms = unloaded_calls = 0
    logs: LogBuffer | None = None
    progress: ProgressBuffer | None = None
    shields: Shields | None = None
    left_steps: LeftSteps | None = None
    has_registered = has_cleanup_calls = has_seen_cleanup = has_run_blocks = False
    cleanup_until = 0.0
    inner_cleanups = 0
    run: BranchingRun | None = None
    pending_stop: PendingStop | None = None
    pending_reason = Stop.CANCELLED
    interrupted: frozendict[JournalKey, None] = frozendict()
    is_awaited = has_begun_calls = has_left_calls = cleans_up_late = False
    needs_rerun: bool | None = None
    release: PendingRelease | None = None
    _cancelled_calls = 0
    observer: Observer | None = None
    stay: Stay | None = None
    _reported_steps: tuple[Try, ...] = ()

    def __init__(self, claim: ClaimedWork, asked_at: float) -> None:
        self.claim = claim
        self.has_compensations = claim.has_compensations
        self.writes = WriteCount()
        self.steps: dict[Try, float] = {}
        has_quota = claim.policy is not None and claim.policy.quota_policy_id is not None
        reports_stop = has_quota or claim.lock or SCHEDULE_TAG in claim.tags
        self.threads: set[object] | None = set() if reports_stop else None
        self.keep(asked_at)

    # What the handler may do

    def require_call(self) -> None:
        """Raise unless a new call may begin. In ``RELEASING``, first await ``until_release_is_answered``.

        Raises:
            LeaseLostInterrupt: the lease is not simply held.
        """
        if self.phase not in (Phase.HELD, Phase.RELEASING):
            is_finishing = self.phase is Phase.FINISHING and self.stop_reason is None
            if not (is_finishing and self.shields and self.shields.outlast_handler):
                raise self._refusal()

    def has_stopped(self, branch: Branch) -> bool:
        """Return whether the handler was stopped, or a stop has interrupted the step around a branch."""
        return self.stop_reason is not None or (
            self.pending_stop is not None
            and any(isinstance(one, Try) and one.is_interrupted for one in branch.cancel_scopes)
        )

    def cancel_call(self, branch: Branch) -> None:
        """Raise ``CancelledError`` for a call outside clean-up blocks that follows the end of the run.

        This reaches threads, and code that has swallowed its cancellation.
        """
        if not (self.has_run_ended and self.is_open and self.has_stopped(branch)) or is_cleanup_call(branch):
            return
        if not any(isinstance(one, Try) and one.is_unrecorded for one in branch.cancel_scopes):
            self._cancelled_calls += 1
            raise asyncio.CancelledError if self._cancelled_calls <= SWALLOWED_MAX else self._refusal()

    def require_write(self, *, is_finished_work: bool = False) -> None:
        """Raise ``LeaseLostInterrupt`` unless a running call may send a command under the lease.

        Args:
            is_finished_work: whether the command records finished work; see the module's docstring.
        """
        if self.phase not in _OPEN or (self.phase is Phase.HANDING_OVER and not is_finished_work):
            raise self._refusal()

    def _refusal(self) -> LeaseLostInterrupt:
        if self.phase is Phase.HANDING_OVER:
            return LeaseLostInterrupt("the run is being handed over to another worker")
        if self.phase in (Phase.FINISHING, Phase.ENDED):
            return LeaseLostInterrupt("this call was made after the handler had ended")
        return LeaseLostInterrupt("the lease was released or lost before this call was made")

    @property
    def is_open(self) -> bool:
        """Whether the worker still has the execution, as far as it knows."""
        return self.phase in _OPEN

    @property
    def is_interrupted(self) -> bool:
        """Whether the handler was stopped or has no lease, so that it can only unwind."""
        return self.stop_reason is not None or self.phase not in _OPEN

    @property
    def has_crashed(self) -> bool:
        """Whether a simulation treats the worker as dead."""
        return self.stop_reason is Stop.CRASH

    @property
    def is_continued_later(self) -> bool:
        """Whether a re-run will continue this attempt, and start the handler's asyncio tasks again."""
        return self.phase in (Phase.SUSPENDED, Phase.HELD_BACK, Phase.HANDING_OVER)

    @property
    def is_refused(self) -> bool:
        """Whether the store has refused the lease, or will refuse the handler's outcome."""
        return _RANKS[self.stop_reason] >= _RANKS[Stop.CANCELLED]

    # Changes of the state

    @asynccontextmanager
    async def releasing(self) -> AsyncIterator[None]:
        """Delay new calls while the block asks the store to release the lease; see ``suspend``.

        Raises:
            LeaseLostInterrupt: the lease is not simply held.
        """
        if self.phase is not Phase.HELD:
            raise self._refusal()
        self.phase, self._answered = Phase.RELEASING, asyncio.Event()
        try:
            yield
        finally:
            if self.phase is Phase.RELEASING:
                self.phase = Phase.HELD
            self._answered.set()

    async def until_release_is_answered(self) -> None:
        """Wait for the end of the phase ``RELEASING``, in which a new call would not be recorded."""
        await self._answered.wait()

    def suspend(self) -> None:
        """Record that the store has released the lease."""
        self._close(Phase.SUSPENDED)

    def end_rehearsal(self) -> NoReturn:
        """Interrupt a rehearsal in the way in which a suspension would."""
        self.suspend()
        raise ExecutionSuspendedInterrupt

    def hold_back(self, reason: str, *, if_waived: str = "") -> NoReturn:
        """Interrupt the handler, because this version of the code cannot continue with the stored state.

        The worker reports the reason even if the handler swallows the interrupt.
        """
        reason = self.storable(reason, sys.exception())
        if self.phase in _OPEN:
            self.hold_back_reason, self.if_waived = reason, if_waived
            self._close(Phase.HELD_BACK)
        raise HeldBackInterrupt(reason)

    def storable(self, reason: str, cause: BaseException | None) -> str:
        """Return a reason for a hold-back without its cause's message, if that may quote a hidden value."""
        quoted = str(cause).removesuffix(".") if self.hides_values and may_quote_value(cause) else ""
        if not (quoted and quoted in reason):
            return reason
        log.warning("%s cannot read a value: %s", self.claim.execution_id, reason)
        return reason.replace(quoted, WITHHELD)

    def finish(self) -> None:
        """Record that the handler function has returned or raised."""
        if self.phase in (Phase.HELD, Phase.RELEASING):
            self.phase = Phase.FINISHING

    def end(self) -> None:
        """Record that the run is over, so that no later stop cancels its asyncio task."""
        self.task = self.run = None
        if self.phase in _OPEN:
            self.phase = Phase.ENDED

    def stop(self, reason: Stop) -> None:
        """Record a reason to stop, and cancel the handler unless an earlier stop has done so."""
        self.note_stop(reason)
        if self.task is not None and not self.cancellations:
            if self.phase is not Phase.SUSPENDED:
                log.warning("the handler of %s is stopped: %s", self.claim.execution_id, reason)
            self.cancellations = 1
            if self.run is not None and self.phase in (Phase.HELD, Phase.RELEASING, Phase.FINISHING):
                self._note_running_code(self.run)
            self.task.cancel()

    def _note_running_code(self, run: BranchingRun) -> None:
        """Note the steps and clean-up blocks that a stop is about to interrupt, and cancel threads' calls."""
        self.note_interrupted(self.steps)
        if self.has_run_ended:
            if is_cleaning_up(run):
                self.leave_to_rollback()
            for task, branch in run.own_branches().items():
                if isinstance(branch, Branch) and branch.calling_thread is not None:
                    task.cancel()

    def note_interrupted(self, tries: Iterable[Try]) -> None:
        """Record that a stop interrupts these tries."""
        self.interrupted |= dict.fromkeys(one.journal_key for one in tries if not one.is_queued)

    def stop_after_steps(self, reason: Stop) -> bool:
        """Stop a handler whose run is ending, and return whether that first waits for its running steps."""
        self.has_run_ended = True
        self.keep_for_cleanup()
        if self.run is None or self.is_interrupted:
            self.stop(reason)
            return False
        if self.pending_stop is None:
            self.pending_reason = reason
            self.pending_stop = PendingStop(self, self.run, partial(self._stop_unless_finished, reason))
        return True

    def note_late_record(self, journal_key: JournalKey) -> None:
        """Record that the store has accepted an entry, and answered that a rollback waits for the handler."""
        self.is_awaited = self.has_run_ended = True
        self.interrupted = frozendict.fromkeys(key for key in self.interrupted if key != journal_key)
        if self.stop_reason is not None:
            self.note_stop(Stop.CANCELLED)
        else:
            self.stop_after_steps(Stop.CANCELLED)

    def leave_to_rollback(self) -> None:
        """Record that the stopped handler cannot finish a clean-up block."""
        self.has_left_calls, self.has_run_blocks = True, False

    def note_stop(self, reason: Stop) -> None:
        """Record a reason to stop without cancelling the handler, which learns of it from its next call."""
        if _RANKS[reason] <= _RANKS[self.stop_reason]:
            return
        self.stop_reason, self.interrupted_at = reason, self.interrupted_at or next_tick()
        self.was_cancelled |= reason is Stop.CANCELLED
        if reason is Stop.LOST:
            self._close(Phase.LOST)
        elif reason is Stop.HAND_OVER and self.phase in _OPEN:
            self.phase = Phase.HANDING_OVER

    def refuse_command(self, refusal: errors.FlowFabricError) -> None:
        """Record that the store has refused a command because of its lease."""
        self._note_refusal(refusal)
        self.note_stop(Stop.LOST)

    def refuse_renewal(self, refusal: errors.FlowFabricError) -> None:
        """Stop the handler, because the store has refused to renew the lease."""
        if self.phase is Phase.RELEASING:
            return  # The handler's own release may be the cause. If not, the release is refused too.
        self._note_refusal(refusal)
        is_attempt_over = (
            shows_end_of_run(refusal)
            or isinstance(refusal, errors.NotFound)
            or time.monotonic() >= self.limit_at
        )
        reason = Stop.CANCELLED if is_attempt_over else Stop.LOST
        if self.phase is Phase.SUSPENDED and self.task is not None:
            # The renewal may have been on its way when the lease was released, so the cleanup has just begun.
            self.task.get_loop().call_later(UNWIND_S, self._stop_unwinding, reason, context=Context())
        elif shows_end_of_run(refusal):
            self.learn_of_end(refusal)
        else:
            self.stop(reason)

    def learn_of_end(self, refusal: errors.FlowFabricError) -> None:
        """Stop the handler of a run that was cancelled or has expired, at once unless the store waits."""
        self._note_refusal(refusal)
        if "awaits_rollback" in refusal.details:
            self.stop_after_steps(Stop.CANCELLED)
        else:
            self._stop_unless_finished(Stop.CANCELLED)

    def _stop_unless_finished(self, reason: Stop) -> None:
        """Like ``stop``, but spare the closing dependencies of an ended handler until the next renewal."""
        if self.phase is Phase.FINISHING and not self.steps and self.stop_reason is None:
            self.note_stop(reason)
        else:
            self.stop(reason)

    def keep_for_cleanup(self) -> None:
        """Let the renewals go on until the handler has ended, although a rollback waits."""
        self.cleanup_until = self.cleanup_until or time.monotonic() + CLEANUP_S

    def _note_refusal(self, refusal: errors.FlowFabricError) -> None:
        self.has_lost_writes |= "has_lost_writes" in refusal.details
        self.has_run_ended |= shows_end_of_run(refusal)
        self.is_awaited |= "awaits_rollback" in refusal.details

    def _stop_unwinding(self, reason: Stop) -> None:
        if self.task is not None:
            self.stop(reason)

    def _close(self, phase: Phase) -> None:
        if self.phase in _OPEN:
            self.phase, self.interrupted_at = phase, self.interrupted_at or next_tick()

    # The remaining time

    def keep(self, asked_at: float) -> None:
        """Restart the lease's time from the monotonic time at which a claim or renewal was sent.

        So the lease never expires later on the worker than in the store.
        """
        self.asked_at = asked_at
        if self.pool_wait is not None:
            self.pool_wait.stored_ms = self.pool_wait.sent_ms
        self._asked_at_wall = time.time() - (time.monotonic() - asked_at)

    def may_have_expired(self) -> bool:
        """Return whether another worker may own the execution by now.

        The wall clock is checked too, since the monotonic clock stops while a machine sleeps.
        """
        ttl_s = self.claim.lease_ttl_ms / 1_000
        return (
            self.stop_reason is Stop.CRASH
            or time.monotonic() - self.asked_at >= ttl_s
            or time.time() - self._asked_at_wall >= ttl_s
        )

    def renewal(self) -> RenewLeaseArgs:
        """Return the command that renews the lease and reports its running steps."""
        # The watchdog's thread renews leases too, so work on a copy.
        steps, now = self.steps.copy(), time.monotonic()
        self._reported_steps = reported = tuple(islice(steps, RUNNING_STEPS_MAX))
        if self.pool_wait is not None:
            self.pool_wait.sent_ms = self.pool_wait.total_ms
        shielded: tuple[Any, ...] = () if self.shields is None else self.shields.keys
        return RenewLeaseArgs(
            execution_id=self.claim.execution_id,
            attempt_index=self.claim.attempt_index,
            fence=self.claim.fence,
            lease_ttl_ms=self.claim.lease_ttl_ms,
            alone=self.alone,
            is_cleaning_up=now < self.cleanup_until,
            shielded_steps=shielded and tuple(name for name, _ in shielded),
            shielded_ordinals=shielded and tuple(ordinal for _, ordinal in shielded),
            waited_ms=0 if self.pool_wait is None else self.pool_wait.sent_ms,
            running_steps=tuple(
                StepInProgress(
                    journal_name=step.journal_key[0], running_ms=round((now - steps[step]) * 1_000)
                )
                for step in reported
            ),
        )

    def check(self) -> RenewLeaseArgs:
        """Return the command that only asks whether the run goes on under this lease."""
        claim = self.claim
        return RenewLeaseArgs(
            execution_id=claim.execution_id,
            attempt_index=claim.attempt_index,
            fence=claim.fence,
            lease_ttl_ms=claim.lease_ttl_ms,
            only_checks=True,
        )

    @property
    def has_outdated_steps(self) -> bool:
        """Whether the store lists a step as running that has ended, while the run goes on."""
        reported = self._reported_steps
        return bool(reported) and self.phase in _OPEN and any(step not in self.steps for step in reported)

    # The quota slot and the lock

    @property
    def may_hold_quota_slot(self) -> bool:
        """Whether the execution may hold a quota slot until the worker reports that the handler has ended."""
        if self.threads is None or self.stop_reason is Stop.CRASH:
            return False
        return self.is_outlived or self.stop_reason not in (None, Stop.HAND_OVER)

    def stop_report(self, *, has_stopped: bool) -> ReportStopArgs:
        """Build the command that releases the execution's quota slot, or keeps it if the handler runs on."""
        return ReportStopArgs(
            execution_id=self.claim.execution_id, fence=self.claim.fence, has_stopped=has_stopped
        )
