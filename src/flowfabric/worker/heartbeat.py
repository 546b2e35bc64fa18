"""Renewing the leases of running handlers, and stopping a handler whose execution was taken over.

Handlers keep running while the store is unreachable. An expired lease remains valid until another worker
takes over the execution. After that, the next renewal is refused.
"""

from __future__ import annotations

import asyncio
import logging
import time
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Final

from flowfabric import errors
from flowfabric.contracts.executions import ExpireReason
from flowfabric.contracts.leases import LeaseRenewed, ReportStopArgs
from flowfabric.engine.outages import is_outage
from flowfabric.task.leases.lease import Lease
from flowfabric.task.leases.logs import HELD_AT_RENEWAL_S

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.base import Command
    from flowfabric.contracts.leases import ClaimedWork
    from flowfabric.engine.interface import AnyEngine
    from flowfabric.task.leases.outages import Outage

log = logging.getLogger("flowfabric.worker")

RENEWALS: Final = 3
"""The number of renewals per lease TTL."""
BEAT_S_MIN, BEAT_S_MAX = 0.005, 0.5
"""The minimum and maximum interval between checks for leases that are due for renewal.

The minimum is reached only with very short leases.
"""
LIMIT_SLACK_S: Final = 0.02
"""How long a worker waits past a time limit, so that the limit has also passed on the store's clock."""
LATE_RENEWAL: Final = (
    "leases could not be renewed in time; the store is slow, or an open transaction has signalled one of "
    "the running executions"
)


class Stop(StrEnum):
    """The reason why a handler is stopped early."""

    LOST = "lost"
    GIVE_BACK = "give_back"
    ATTEMPT_TIMEOUT = ExpireReason.ATTEMPT_TIMEOUT.value
    EXECUTION_DEADLINE = ExpireReason.EXECUTION_DEADLINE.value


class HeldLease(Lease):
    """A lease held by this worker, and the handler that runs under it.

    Attributes:
        run: the handler's asyncio task, once started.
        stopped: the reason why the handler was stopped, or None.
        error: the exception that the handler raised, if it failed.
        timer: the timer that stops the handler at its attempt timeout or deadline, whichever is earlier.
        threads: the handler's threads that are still running, or None if the execution has no quota or lock.
        is_outlived: whether a thread was still running when the handler ended, and keeps the lock.
    """

    is_outlived = False

    def __init__(self, claim: ClaimedWork, asked_at: float) -> None:
        super().__init__(claim, asked_at)
        self.run: asyncio.Task[Any] | None = None
        self.stopped: Stop | None = None
        self.error: BaseException | None = None
        self.timer: asyncio.TimerHandle | None = None
        has_quota = claim.policy is not None and claim.policy.quota_policy_id is not None
        self.threads: set[object] | None = set() if has_quota or claim.lock else None
        timeout_at, deadline_at = claim.attempt_timeout_at, claim.execution_deadline_at
        if timeout_at is not None and (deadline_at is None or timeout_at <= deadline_at):
            self._stop_at(timeout_at, Stop.ATTEMPT_TIMEOUT)
        elif deadline_at is not None:
            self._stop_at(deadline_at, Stop.EXECUTION_DEADLINE)

    @property
    def is_stopped(self) -> bool:
        """Whether the worker has stopped the handler."""
        return self.stopped is not None

    def stop(self, reason: Stop) -> None:
        """Stop the handler and record the reason.

        ``Stop.LOST`` replaces any reason that was recorded earlier.
        """
        if reason is Stop.LOST and self.is_leaving:
            # The handler's own release may be the cause of a refused renewal. If not, the release fails too.
            return
        if self.stopped in (None, Stop.GIVE_BACK) or reason is Stop.LOST:
            first, self.stopped = self.stopped is None, reason
            if first and not self.has_ended and self.run is not None:
                if not self.is_given_up:
                    log.warning("the handler of %s is stopped: %s", self.claim.execution_id, reason)
                self.run.cancel()

    @property
    def may_hold_quota_slot(self) -> bool:
        """Whether the execution may hold a quota slot until the worker reports that the handler has ended."""
        if self.threads is None or self.is_abandoned:
            return False
        return self.must_stop or self.is_outlived or self.stopped not in (None, Stop.GIVE_BACK)

    def stop_report(self, *, has_stopped: bool) -> ReportStopArgs:
        """Build the command that reports whether the handler has stopped.

        The execution's quota slot is released if the handler has stopped, and stays occupied otherwise.
        """
        return ReportStopArgs(
            execution_id=self.claim.execution_id, fence=self.claim.fence, has_stopped=has_stopped
        )

    def _stop_at(self, instant: int, reason: Stop) -> None:
        """Schedule the handler to be stopped at ``instant``, a time on the store's clock.

        The delay is measured from the time of the claim, as reported by the store, so the local wall clock is
        not used.
        """
        claimed_at = self.claim.lease_expires_at - self.claim.lease_ttl_ms
        left_s = (instant - claimed_at) / 1_000 + LIMIT_SLACK_S
        self.timer = asyncio.get_running_loop().call_later(left_s, self.stop, reason)


class Heartbeat:
    """Renews all leases of one worker in batches.

    Attributes:
        beat_at: when the event loop last ran the heartbeat, on the monotonic clock.
    """

    def __init__(self, engine: AnyEngine, namespace: str, lease_ttl_ms: int, outage: Outage) -> None:
        self.period_s = lease_ttl_ms / 1_000 / RENEWALS
        self.beat_s = min(max(self.period_s / 4, BEAT_S_MIN), BEAT_S_MAX)
        self.beat_at = time.monotonic()
        self._engine = engine
        self._namespace = namespace
        self._outage = outage
        self._held: dict[str, HeldLease] = {}

    def hold(self, claim: ClaimedWork, asked_at: float) -> HeldLease:
        """Start renewing a lease. ``asked_at`` is the monotonic time at which its claim was sent."""
        lease = HeldLease(claim, asked_at)
        self._held[claim.lease_id] = lease
        return lease

    def let_go(self, lease: HeldLease) -> None:
        """Stop renewing a lease."""
        if lease.timer is not None:
            lease.timer.cancel()
        self._held.pop(lease.claim.lease_id, None)

    def held(self) -> list[HeldLease]:
        return list(self._held.values())

    def due(self) -> list[HeldLease]:
        """Return the leases that are due for renewal because a third of their TTL has passed.

        A lease is also due if the store lists one of its steps as running although the step has ended.
        """
        now = time.monotonic()
        return [
            lease
            for lease in self.held()
            if now - lease.asked_at >= self.period_s
            or lease.may_have_expired()
            or (lease.has_outdated_steps and not lease.has_ended)
        ]

    def is_late(self) -> bool:
        """Return whether this process has just resumed from a pause long enough for leases to expire."""
        return time.monotonic() - self.beat_at > self.period_s

    async def run(self) -> None:
        """Renew every lease each time a third of its TTL has passed, until cancelled."""
        while True:
            self.beat_at = time.monotonic()
            await self.renew_due()
            await asyncio.sleep(self.beat_s)

    async def renew_due(self) -> None:
        """Renew the leases that are due.

        A store error does not stop any handler. The renewal is tried again at the next check.
        """
        due = self.due()
        if due:
            try:
                async with asyncio.timeout(self.period_s):
                    await self._renew(due)
            except TimeoutError:
                self._outage.begin(self, errors.StoreTimeout(LATE_RENEWAL))
            except Exception as error:  # noqa: BLE001 - one error must not end the renewal of all leases
                self._outage.begin(self, error)

    async def _renew(self, leases: Sequence[HeldLease]) -> None:
        answers = await renew(self._engine, self._namespace, leases)
        faults = [answer for answer in answers if isinstance(answer, Exception) and is_outage(answer)]
        if faults:
            self._outage.begin(self, faults[0])
        else:
            self._outage.end(self)
        for lease, answer in zip(leases, answers, strict=True):
            if not isinstance(answer, Exception) or answer in faults:
                continue
            if isinstance(answer, (errors.StateRefusal, errors.NotFound)):
                lease.stop(Stop.LOST)
            else:
                log.warning("the lease of %s could not be renewed: %s", lease.claim.execution_id, answer)


async def renew(engine: AnyEngine, namespace: str, leases: Sequence[HeldLease]) -> list[Any]:
    """Renew leases, send their unsent log records along, and return the results of the renewals.

    If a renewal is refused for an execution with a quota slot, report that its handler is still running, so
    that the slot stays occupied.
    """
    asked_at = time.monotonic()
    appends = [
        (lease, command)
        for lease in leases
        if lease.logs and (command := lease.logs.command(held_for_s=HELD_AT_RENEWAL_S))
    ]
    commands: list[Command[Any]] = [*(lease.renewal() for lease in leases), *(pair[1] for pair in appends)]
    answers = await engine.execute_many(commands, namespace=namespace)
    results = answers[: len(leases)]
    for (lease, command), answer in zip(appends, answers[len(leases) :], strict=True):
        lease.settle_logs(command, answer)
    still_running = []
    for lease, result in zip(leases, results, strict=True):
        if isinstance(result, LeaseRenewed):
            lease.keep(asked_at)
        elif lease.threads is not None and isinstance(result, errors.StateRefusal):
            still_running.append(lease.stop_report(has_stopped=False))
    if still_running:
        await engine.execute_many(still_running, namespace=namespace)
    return results
