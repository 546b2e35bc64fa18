"""The calls that a handler makes in its clean-up blocks while a wait or a stop unwinds it.

- Those made for a wait or a hand-over have no effect, but show that a cancellation needs a rollback.
- If the run is ending with a rollback, a cancelled handler runs and records their steps, because only
  it has the variables of the interrupted work. From the first other call or failure on, they are refused,
  and the rollback's re-run makes them.
- The steps in the blocks of a running step's own function, which no rollback calls again, are tried once
  without a record. So are those of a thread that has outlived its run.
"""

import asyncio
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.journal import FORMAT_7
from flowfabric.core.policies import may_retry
from flowfabric.handlers import Handler
from flowfabric.handlers.error_conditions import TIMEOUT
from flowfabric.reruns.branches import Branch, BranchingRun, Member, Try, current_tries
from flowfabric.reruns.calls import Call, engine_code
from flowfabric.reruns.interrupts import LeaseLostInterrupt
from flowfabric.reruns.lifetimes.blocks import finally_lines, frames_of_caller, is_in_block, is_unwinding
from flowfabric.reruns.lifetimes.cleanups import has_thread_in_block, is_cleanup_call
from flowfabric.task.journal.cleanup_warnings import IN_STEP_IN_RACE, MAY_BE_SKIPPED, warn_of_cleanup
from flowfabric.task.leases.engine import LeasedEngine
from flowfabric.task.leases.lease import Lease, Phase, Stop

CLEANUP_POLL_S: Final = 0.02
THREAD_S: Final = 0.3
"""How long a stopped handler's thread may take to get its cancellation and begin its clean-up."""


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
    _announcing: asyncio.Task[bool] | None = None
    _running = 0

    def __init__(self, leased: LeasedEngine, handler: Handler[..., Any] | None) -> None:
        self._leased, self._handler = leased, handler

    def note_call(self, name: str, branch: Branch, *, survives_stop: bool, is_minor: bool) -> None:
        """Take note of a call that is made while an interrupt or a cancellation is handled."""
        lease = self._leased.lease
        is_suspended, problem = lease.phase is Phase.SUSPENDED, None
        if lease.is_rehearsal or lease.claim.rollback is not None:
            return
        if lease.claim.has_earlier_rules:
            if is_suspended or (lease.is_refused and not (survives_stop or branch.is_in_step)):
                problem = MAY_BE_SKIPPED
        elif lease.is_continued_later:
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
            self._leased.lease.leave_to_rollback()

    def _must_be_reached(self, branch: Branch, *, is_minor: bool) -> bool:
        """Return whether a rollback is held back if it misses a clean-up call of this branch.

        A minor call, such as a note, counts only if its refusal skips more of its block, which may be steps.
        """
        if branch.is_in_step or branch.framework is not None or branch.has_lost:
            return False
        return not is_minor or any(
            line > frame.f_lineno
            for frame in frames_of_caller(branch.calling_thread)
            for line in finally_lines(frame.f_code)
        )

    async def place_of_step(self, branch: Branch, *, may_precede_rollback: bool) -> Place:
        """Return where a stopped handler's new step runs. ``UNDER_LEASE`` leaves it to ``require_own``."""
        if not self._leased.lease.has_stopped(branch):
            return Place.UNDER_LEASE
        if branch.is_in_step:
            is_here = any(one.is_unrecorded for one in current_tries()) or (
                is_cleanup_call(branch) and await self._place_inside_step(branch) is not Place.UNDER_LEASE
            )
            return Place.HERE if is_here else Place.UNDER_LEASE
        if self._leased.lease.cleans_up_late and is_cleanup_call(branch) and await self._announce():
            return Place.HERE
        return (
            Place.BEFORE_ROLLBACK
            if may_precede_rollback and await self.is_live(branch)
            else Place.UNDER_LEASE
        )

    async def is_live(self, branch: Branch) -> bool:
        """Return whether a branch is unwinding from its cancellation, and may record its clean-up itself."""
        lease = self._leased.lease
        if not is_unwinding(sys.exception() or branch.exception) or branch.has_lost or branch.is_in_step:
            return False
        is_waited_for = await self._place() is Place.BEFORE_ROLLBACK
        return (
            is_waited_for
            and lease.cancellations > 0
            and lease.phase is Phase.HELD
            and not lease.has_left_calls
        )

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
        lease.has_run_blocks = not lease.has_left_calls
        self._running += 1
        try:
            yield
        except BaseException as error:
            lease.leave_to_rollback()
            lease.has_seen_cleanup = True
            if isinstance(error, Exception):
                raise LeaseLostInterrupt("the rollback tries this clean-up step again") from error
            raise
        finally:
            self._running -= 1

    async def until_blocks_end(self, run: BranchingRun) -> None:
        """Wait for such steps in branches that ``asyncio.gather`` leaves, and for unwinding threads."""
        lease, began = self._leased.lease, time.monotonic()
        lease.keep_for_cleanup()
        while (now := time.monotonic()) < lease.cleanup_until:
            is_unwinding_thread = run.running_threads and (
                now < began + THREAD_S or lease.has_run_blocks or has_thread_in_block(run)
            )
            if not (self._running or is_unwinding_thread):
                return
            await asyncio.sleep(CLEANUP_POLL_S)

    async def require_own(self, call: Call, branch: Branch) -> None:
        """Stop a stopped handler's new call, unless it cleans up and no rollback would make it.

        Raises:
            CancelledError: the call is outside clean-up blocks, and the run is ending.
            LeaseLostInterrupt: the call belongs into the rollback.
        """
        lease = self._leased.lease
        lease.cancel_call(branch)
        if branch.is_in_step:
            return
        if is_cleanup_call(branch):
            lease.leave_to_rollback()
            lease.has_seen_cleanup |= self._must_be_reached(branch, is_minor=call.is_optional)
        # A cancellation might be stored as the call's failure, which the rollback would repeat.
        if await self._place() is not Place.UNDER_LEASE:
            raise LeaseLostInterrupt("the run was cancelled or has expired before this call was made")

    async def _place_inside_step(self, branch: Branch) -> Place:
        """Return where a clean-up step inside a step runs, and tell the store that it will leave no record.

        A thread ignores a cancellation meanwhile, as it does while its step runs.
        """
        while True:
            try:
                if (place := await self._place()) is not Place.UNDER_LEASE:
                    await self._announce()
            except asyncio.CancelledError:
                tasks = filter(None, (self._asking, self._announcing))
                if branch.calling_thread is None or any(task.cancelled() for task in tasks):
                    raise
            else:
                return place

    async def _announce(self) -> bool:
        """Tell the store once of unrecorded clean-up, and return False if a replay has overtaken that."""
        if self._announcing is None:
            with engine_code():
                self._announcing = asyncio.create_task(_announce(self._leased), name="flowfabric clean-up")
        return await asyncio.shield(self._announcing)

    async def _place(self) -> Place:
        """Return where the clean-up runs. The store is asked once for all of the handler's branches."""
        lease = self._leased.lease
        claim, reason = lease.claim, lease.stop_reason
        is_ending = lease.has_run_ended or is_last_timeout(lease)
        is_ordinary = not (claim.has_earlier_rules or claim.rollback or lease.is_rehearsal or lease.observer)
        if not (is_ending and is_ordinary) or reason is Stop.CRASH or lease.phase is Phase.SUSPENDED:
            return Place.UNDER_LEASE
        if self._asking is None:
            with engine_code():
                self._asking = asyncio.create_task(_ask(self._leased), name="flowfabric clean-up")
        return await asyncio.shield(self._asking)


def is_last_timeout(lease: Lease) -> bool:
    """Return whether the handler was stopped by the timeout of an attempt that no other follows."""
    claim = lease.claim
    policy = None if claim.policy is None else claim.policy.retry_policy
    return lease.stop_reason is Stop.ATTEMPT_TIMEOUT and not may_retry(policy, TIMEOUT, claim.retry_count)


async def _announce(leased: LeasedEngine) -> bool:
    try:
        await leased.report(replace(leased.lease.stop_report(has_stopped=False), cleans_up=True))
    except errors.FlowFabricError as error:
        return not isinstance(error, errors.ExecutionNotActive)
    return True


async def _ask(leased: LeasedEngine) -> Place:
    lease, asked_at = leased.lease, time.monotonic()
    try:
        # The worker's timer may be ahead of the store's, which can then still be told to wait.
        await leased.report(replace(lease.renewal(), expects_cleanup=True, is_cleaning_up=True))
    except errors.FlowFabricError:
        return Place.ELSEWHERE
    lease.has_compensations = True
    lease.keep(asked_at)
    lease.keep_for_cleanup()
    return Place.BEFORE_ROLLBACK
