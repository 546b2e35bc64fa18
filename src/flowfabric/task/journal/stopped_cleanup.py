"""The calls that a handler makes in its clean-up blocks while a wait or a stop unwinds it.

- Those made for a wait or a hand-over have no effect, but show that a cancellation needs a rollback.
- If the run is ending with a rollback, they are refused, because the rollback makes and records them.
- If the store has ended the run at once, because it knew of no such block, nobody else will run them. Steps
  are then tried once without a record, and other calls are skipped.
- So are the steps in the blocks of a running step's own function, which no rollback calls again.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.rollback import SeenCleanup
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.policies import may_retry
from flowfabric.handlers.error_conditions import TIMEOUT
from flowfabric.reruns.branches import Member, current_tries
from flowfabric.reruns.calls import current_call, engine_code
from flowfabric.reruns.interrupts import LeaseLostInterrupt
from flowfabric.reruns.lifetimes.blocks import is_in_block, is_unwinding, own_frames
from flowfabric.task.journal.cleanup_warnings import IN_RACE_OR_STEP, MAY_BE_SKIPPED, warn_of_cleanup
from flowfabric.task.leases.engine import LEASE_LOST
from flowfabric.task.leases.lease import Phase, Stop

if TYPE_CHECKING:
    from flowfabric.handlers import Handler
    from flowfabric.reruns.branches import Branch
    from flowfabric.reruns.calls import Call
    from flowfabric.task.leases.engine import LeasedEngine


class Place(Enum):
    """Where the clean-up steps of a stopped handler run."""

    HERE = auto()
    """In this handler, without a record."""
    ELSEWHERE = auto()
    """In the rollback, unless the cancellation has skipped that."""
    UNDER_LEASE = auto()
    """In this handler as far as its lease admits them, because only the attempt or the lease has ended."""


class StoppedCleanup:
    """The clean-up calls of one handler that is unwinding."""

    _asking: asyncio.Task[Place] | None = None

    def __init__(self, leased: LeasedEngine, handler: Handler[..., Any] | None) -> None:
        self._leased, self._handler = leased, handler

    def note_call(self, name: str, branch: Branch, *, survives_stop: bool) -> None:
        """Take note of a call that is made while an interrupt or a cancellation is handled."""
        lease = self._leased.lease
        is_suspended, problem = lease.phase is Phase.SUSPENDED, None
        if lease.is_rehearsal or lease.claim.rollback is not None:
            return
        if lease.claim.has_earlier_rules:
            if is_suspended or (lease.is_refused and not (survives_stop or branch.is_in_step)):
                problem = MAY_BE_SKIPPED
        elif is_suspended or lease.phase is Phase.HANDING_OVER:
            lease.has_cleanup_calls |= not branch.is_in_step
            if is_suspended and not branch.is_in_step:
                lease.seen_cleanup = SeenCleanup.AT_CALL
            is_in_race = any(isinstance(scope, Member) and scope.race_size for scope in branch.cancel_scopes)
            if is_suspended and (branch.is_in_step or is_in_race):
                problem = IN_RACE_OR_STEP
        if problem is not None and branch.framework is None:  # Users cannot move a framework's call.
            warn_of_cleanup(problem, self._handler, name)

    async def is_last_chance(self, branch: Branch) -> bool:
        """Return whether a stopped handler's new step is clean-up that has to run now, without a record."""
        is_stopped = is_unwinding(sys.exception() or branch.exception)
        if branch.is_in_step:
            return any(one.is_unrecorded for one in current_tries()) or (
                is_stopped and await self._place() is not Place.UNDER_LEASE
            )
        if is_stopped or is_in_block(own_frames(sys._getframe())):  # noqa: SLF001 - it is documented
            self._note_step(branch)
        return is_stopped and await self._place() is Place.HERE

    def _note_step(self, branch: Branch) -> None:
        """Keep the fact that a stopped handler has a clean-up step, which its rollback has to reach."""
        lease = self._leased.lease
        has_lost = any(isinstance(scope, Member) and scope.has_lost for scope in branch.cancel_scopes)
        if has_lost or branch.framework is not None or not getattr(current_call.get(), "is_step", False):
            return
        if lease.stop_reason is Stop.ROLLBACK or not lease.cancellations:
            lease.seen_cleanup = SeenCleanup.AT_CALL
        else:
            lease.seen_cleanup = SeenCleanup.IN_STEP if lease.was_in_step else SeenCleanup.BETWEEN_CALLS

    async def require_own(self, call: Call, branch: Branch) -> None:
        """Raise ``LeaseLostInterrupt`` for a stopped handler's new call that belongs into the rollback."""
        if branch.is_in_step or self._leased.lease.stop_reason is Stop.ROLLBACK:
            return
        is_cleanup = is_unwinding(sys.exception() or branch.exception)
        if (place := await self._place()) is Place.ELSEWHERE:
            raise LeaseLostInterrupt("the run was cancelled or has expired before this call was made")
        if place is Place.HERE and is_cleanup and not call.is_optional and branch.framework is None:
            warn_of_cleanup(MAY_BE_SKIPPED, self._handler, call.name)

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


async def _ask(leased: LeasedEngine) -> Place:
    lease = leased.lease
    try:
        # The worker's timer may be ahead of the store's, which can then still be told to wait.
        await leased.report(replace(lease.renewal(), expects_cleanup=True))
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
            with suppress(errors.FlowFabricError):
                await leased.report(replace(lease.stop_report(has_stopped=False), cleans_up=True))
            return Place.HERE
        lease.has_compensations |= "awaits_rollback" in details
    except errors.FlowFabricError:
        return Place.ELSEWHERE if lease.has_compensations else Place.HERE
    else:
        lease.has_compensations = True
    return Place.ELSEWHERE
