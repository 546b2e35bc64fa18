"""The calls that a handler makes in its clean-up blocks while a wait or a stop unwinds it.

- Those made for a wait or a hand-over have no effect, but show that a cancellation needs a rollback.
- If the run is ending with a rollback, a cancelled async handler runs and records their steps, because only
  it has the variables of the interrupted work. From the first other call or failure on, they are refused,
  and the rollback's re-run makes them.
- If the store has ended the run at once, because it knew of no such block, nobody else will run them. Steps
  are then tried once without a record, and other calls are skipped.
- So are the steps in the blocks of a running step's own function, which no rollback calls again.
"""

import asyncio
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.journal import FORMAT_7
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.policies import may_retry
from flowfabric.handlers import Handler
from flowfabric.handlers.error_conditions import TIMEOUT
from flowfabric.reruns.branches import Branch, Member, Try, current_tries
from flowfabric.reruns.calls import Call, engine_code
from flowfabric.reruns.interrupts import LeaseLostInterrupt
from flowfabric.reruns.lifetimes.blocks import frames_of_caller, is_in_block, is_unwinding, own_frames
from flowfabric.task.journal.cleanup_warnings import IN_STEP_IN_RACE, MAY_BE_SKIPPED, warn_of_cleanup
from flowfabric.task.leases.engine import LEASE_LOST, LeasedEngine
from flowfabric.task.leases.lease import CLEANUP_POLL_S, Phase, Stop


class Place(Enum):
    """Where the clean-up steps of a stopped handler run."""

    HERE = auto()
    """In this handler, without a record."""
    BEFORE_ROLLBACK = auto()
    """In this handler, which keeps its lease and records them."""
    ELSEWHERE = auto()
    """In the rollback, unless the cancellation has skipped that, or in a replay."""
    UNDER_LEASE = auto()
    """In this handler as far as its lease admits them, because only the attempt or the lease has ended."""


class StoppedCleanup:
    """The clean-up calls of one handler that is unwinding."""

    _asking: asyncio.Task[Place] | None = None
    _has_left_calls = _has_announced = False
    _running = 0

    def __init__(self, leased: LeasedEngine, handler: Handler[..., Any] | None, *, has_steps: bool) -> None:
        self._leased, self._handler, self._has_steps = leased, handler, has_steps

    def note_call(self, name: str, branch: Branch, *, survives_stop: bool, is_minor: bool) -> None:
        """Take note of a call that is made while an interrupt or a cancellation is handled."""
        lease = self._leased.lease
        is_suspended, problem = lease.phase is Phase.SUSPENDED, None
        if lease.is_rehearsal or lease.claim.rollback is not None:
            return
        if lease.claim.has_earlier_rules:
            if is_suspended or (lease.is_refused and not (survives_stop or branch.is_in_step)):
                problem = MAY_BE_SKIPPED
        elif is_suspended or lease.phase is Phase.HANDING_OVER:
            is_new = lease.claim.journal_format >= FORMAT_7
            lease.has_cleanup_calls |= not branch.is_in_step or (is_suspended and is_new)
            lease.has_seen_cleanup |= is_suspended and self._must_be_reached(branch, is_minor=is_minor)
            is_in_race = False
            for scope in branch.cancel_scopes if is_suspended else ():
                is_in_race |= isinstance(scope, Member) and scope.race_size > 0
                if is_in_race and isinstance(scope, Try):
                    problem = IN_STEP_IN_RACE
        if problem is not None and branch.framework is None:  # Users cannot move a framework's call.
            warn_of_cleanup(problem, self._handler, name)

    def note_cancelled_call(self, branch: Branch) -> None:
        """Leave the blocks to the rollback if the stop has cancelled a call in one of them."""
        if not branch.is_in_step and (branch.spared or is_in_block(frames_of_caller(branch.calling_thread))):
            self._leave_to_rollback()

    def _must_be_reached(self, branch: Branch, *, is_minor: bool) -> bool:
        """Return whether a rollback is held back if it misses a clean-up call of this branch.

        A minor call, such as a note, counts only if steps may follow it, which its refusal has skipped.
        """
        if branch.is_in_step or branch.framework is not None or branch.has_lost:
            return False
        return self._has_steps or not is_minor

    async def place_of_step(self, branch: Branch, *, may_precede_rollback: bool, is_report: bool) -> Place:
        """Return where a stopped handler's new step runs. ``UNDER_LEASE`` leaves it to ``require_own``.

        A report of usage undoes nothing, so the journal stays valid.
        """
        lease, is_stopped = self._leased.lease, is_unwinding(sys.exception() or branch.exception)
        if branch.is_in_step:
            # A block is entered without an exception if the step before it was still recorded.
            is_cleanup = is_stopped or is_in_block(frames_of_caller(branch.calling_thread))
            is_here = any(one.is_unrecorded for one in current_tries()) or (
                is_cleanup and await self._place_inside_step(branch) is not Place.UNDER_LEASE
            )
            return Place.HERE if is_here else Place.UNDER_LEASE
        if not is_stopped:
            return Place.UNDER_LEASE
        place = await (self._place() if is_report else self._place_for_step())
        is_live = lease.cancellations and lease.phase is Phase.HELD and not self._has_left_calls
        if place is Place.BEFORE_ROLLBACK and is_live and may_precede_rollback and not branch.has_lost:
            return place
        return place if place is Place.HERE else Place.UNDER_LEASE

    @contextmanager
    def deferring_stop(self, branch: Branch) -> Generator[None]:
        """Keep a refused renewal from cancelling a clean-up step inside a step, which nobody would repeat."""
        lease, is_inner = self._leased.lease, branch.is_in_step
        lease.inner_cleanups += is_inner
        try:
            yield
        finally:
            lease.inner_cleanups -= is_inner

    @contextmanager
    def before_rollback(self) -> Generator[None]:
        """Enclose the try and the record of a clean-up step. If it fails, the rollback runs it again."""
        lease = self._leased.lease
        lease.has_run_blocks = not self._has_left_calls
        self._running += 1
        try:
            yield
        except BaseException as error:
            self._leave_to_rollback()
            lease.has_seen_cleanup = True
            if isinstance(error, Exception):
                raise LeaseLostInterrupt("the rollback tries this clean-up step again") from error
            raise
        finally:
            self._running -= 1

    async def until_steps_end(self) -> None:
        """Wait for such steps in other branches, which ``asyncio.gather`` leaves behind."""
        while self._running and time.monotonic() < self._leased.lease.cleanup_until:  # noqa: ASYNC110
            await asyncio.sleep(CLEANUP_POLL_S)

    def _leave_to_rollback(self) -> None:
        self._has_left_calls, self._leased.lease.has_run_blocks = True, False

    async def require_own(self, call: Call, branch: Branch) -> None:
        """Raise ``LeaseLostInterrupt`` for a stopped handler's new call that belongs into the rollback."""
        if branch.is_in_step:
            return
        lease, is_cleanup = self._leased.lease, is_unwinding(sys.exception() or branch.exception)
        self._leave_to_rollback()
        is_in_any = is_cleanup or is_in_block(own_frames(sys._getframe()))  # noqa: SLF001 - it is documented
        lease.has_seen_cleanup |= is_in_any and self._must_be_reached(branch, is_minor=call.is_optional)
        # The lease cancels such a call. That may be stored as its failure, which the rollback would repeat.
        if lease.stop_reason is Stop.ROLLBACK and not is_in_any:
            return
        if (place := await self._place()) in (Place.BEFORE_ROLLBACK, Place.ELSEWHERE):
            raise LeaseLostInterrupt("the run was cancelled or has expired before this call was made")
        if place is Place.HERE and is_cleanup and not call.is_optional and branch.framework is None:
            warn_of_cleanup(MAY_BE_SKIPPED, self._handler, call.name)

    async def _place_inside_step(self, branch: Branch) -> Place:
        """Like ``_place_for_step``, but a thread ignores a cancellation, as it does while its step runs."""
        while True:
            try:
                return await self._place_for_step()
            except asyncio.CancelledError:
                if branch.calling_thread is None or self._asking is None or self._asking.cancelled():
                    raise

    async def _place_for_step(self) -> Place:
        """Return where a clean-up step runs, and tell the store of one that will leave no record."""
        if await self._place() is Place.HERE and not self._has_announced:
            self._has_announced = True
            with engine_code():
                self._asking = asyncio.create_task(_announce(self._leased), name="flowfabric clean-up")
        return await self._place()

    async def _place(self) -> Place:
        """Return where the clean-up runs. The store is asked once for all of the handler's branches."""
        lease = self._leased.lease
        claim, reason = lease.claim, lease.stop_reason
        policy = None if claim.policy is None else claim.policy.retry_policy
        is_ending = lease.has_run_ended or (
            reason is Stop.ATTEMPT_TIMEOUT and not may_retry(policy, TIMEOUT, claim.retry_count)
        )
        is_ordinary = not (claim.has_earlier_rules or claim.rollback or lease.is_rehearsal or lease.observer)
        if not (is_ending and is_ordinary) or reason is Stop.CRASH or lease.phase is Phase.SUSPENDED:
            return Place.UNDER_LEASE
        if self._asking is None:
            with engine_code():
                self._asking = asyncio.create_task(_ask(self._leased), name="flowfabric clean-up")
        return await asyncio.shield(self._asking)


async def _announce(leased: LeasedEngine) -> Place:
    """Tell the store that clean-up steps will run here, which it refuses if the run has been replayed."""
    try:
        await leased.report(replace(leased.lease.stop_report(has_stopped=False), cleans_up=True))
    except errors.FlowFabricError as error:
        if isinstance(error, errors.ExecutionNotActive):
            return Place.ELSEWHERE
    return Place.HERE


async def _ask(leased: LeasedEngine) -> Place:
    lease, asked_at = leased.lease, time.monotonic()
    try:
        # The worker's timer may be ahead of the store's, which can then still be told to wait.
        await leased.report(replace(lease.renewal(), expects_cleanup=True, is_cleaning_up=True))
    except LEASE_LOST as refusal:
        details = refusal.details
        has_ended = details.get("terminal_outcome") in (TerminalOutcome.CANCELLED, TerminalOutcome.EXPIRED)
        # A run with a rollback can only have ended if the cancellation has skipped it, or another worker has
        # taken over.
        if (
            has_ended
            and not lease.has_compensations
            and details["lease_epoch"] == str(lease.claim.lease_epoch)
        ):
            return Place.HERE
        lease.has_compensations |= "awaits_rollback" in details
    except errors.FlowFabricError:
        return Place.ELSEWHERE if lease.has_compensations else Place.HERE
    else:
        lease.has_compensations = True
        lease.keep(asked_at)
        lease.keep_for_cleanup()
        return Place.BEFORE_ROLLBACK
    return Place.ELSEWHERE
