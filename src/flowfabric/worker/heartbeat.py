"""Keeps the leases of running handlers alive, and stops a handler whose work somebody else has.

A store that does not answer stops nobody: a lease that has run out still counts while no other worker
has taken the work over, and once one has, the next renewal is refused.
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
from flowfabric.task.lease import Lease

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.leases import ClaimedWork
    from flowfabric.engine.interface import AnyEngine
    from flowfabric.task.outages import Outage

log = logging.getLogger("flowfabric.worker")

RENEWALS: Final = 3
"""How often a lease is renewed in its life."""
BEAT_S_MIN, BEAT_S_MAX = 0.005, 0.5
"""The pause between two looks at what is due, for very short and for all other leases."""
LIMIT_SLACK_S: Final = 0.02
"""How much later than the store a worker sees a time limit strike: the store has to agree."""


class Stop(StrEnum):
    """Why a handler is stopped before it has ended."""

    LOST = "lost"
    GIVE_BACK = "give_back"
    ATTEMPT_TIMEOUT = ExpireReason.ATTEMPT_TIMEOUT.value
    EXECUTION_DEADLINE = ExpireReason.EXECUTION_DEADLINE.value


class HeldLease(Lease):
    """A lease of this worker, and the handler that runs under it.

    Attributes:
        run: the asyncio task of the handler, once it has begun.
        over: True once the handler has ended, so that there is nothing to stop any more.
        stopped: why the handler was stopped; None if it was not.
        error: what the handler raised, if it has failed.
        timer: stops it at the earlier of its time limits.
        threads: those of the handler that still run; None unless it has a place in a quota.
    """

    def __init__(self, claim: ClaimedWork, asked_at: float) -> None:
        super().__init__(claim, asked_at)
        self.run: asyncio.Task[Any] | None = None
        self.over = False
        self.stopped: Stop | None = None
        self.error: BaseException | None = None
        self.timer: asyncio.TimerHandle | None = None
        has_quota = claim.policy is not None and claim.policy.quota_policy_id is not None
        self.threads: set[object] | None = set() if has_quota else None
        timeout_at, deadline_at = claim.attempt_timeout_at, claim.execution_deadline_at
        if timeout_at is not None and (deadline_at is None or timeout_at <= deadline_at):
            self._stop_at(timeout_at, Stop.ATTEMPT_TIMEOUT)
        elif deadline_at is not None:
            self._stop_at(deadline_at, Stop.EXECUTION_DEADLINE)

    @property
    def is_stopped(self) -> bool:
        """See ``Lease``."""
        return self.stopped is not None

    def stop(self, why: Stop) -> None:
        """Stop the handler. A lost lease outweighs every other reason."""
        if self.stopped in (None, Stop.GIVE_BACK) or why is Stop.LOST:
            first, self.stopped = self.stopped is None, why
            if first and not self.over and self.run is not None:
                if not self.is_given_up:
                    log.warning("the handler of %s is stopped: %s", self.claim.execution_id, why)
                self.run.cancel()

    @property
    def may_keep_place(self) -> bool:
        """Whether it has a place in a quota that the store may keep until it is told of the stop."""
        if self.threads is None or self.is_abandoned:
            return False
        return self.must_stop or self.stopped not in (None, Stop.GIVE_BACK)

    def stop_report(self, *, has_stopped: bool) -> ReportStopArgs:
        """The command that keeps that place, or frees it."""
        return ReportStopArgs(
            execution_id=self.claim.execution_id, fence=self.claim.fence, has_stopped=has_stopped
        )

    def _stop_at(self, instant: int, why: Stop) -> None:
        """Stop the handler at an instant of the store's clock, which the claim tells."""
        claimed_at = self.claim.lease_expires_at - self.claim.lease_ttl_ms
        left_s = (instant - claimed_at) / 1_000 + LIMIT_SLACK_S
        self.timer = asyncio.get_running_loop().call_later(left_s, self.stop, why)


class Heartbeat:
    """Renews all leases of one worker, together.

    Attributes:
        beat_at: when the event loop was last seen to turn, on the monotonic clock.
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
        """Begin to keep a lease alive that was asked for at this instant."""
        lease = HeldLease(claim, asked_at)
        self._held[claim.lease_id] = lease
        return lease

    def let_go(self, lease: HeldLease) -> None:
        """Stop keeping a lease alive."""
        if lease.timer is not None:
            lease.timer.cancel()
        self._held.pop(lease.claim.lease_id, None)

    def held(self) -> list[HeldLease]:
        """All leases that are kept alive."""
        return list(self._held.values())

    def due(self) -> list[HeldLease]:
        """Those of which a third of the time is over."""
        now = time.monotonic()
        return [
            lease for lease in self.held() if now - lease.asked_at >= self.period_s or lease.has_run_out()
        ]

    def is_late(self) -> bool:
        """Whether this process has just come back from a pause in which leases may have run out."""
        return time.monotonic() - self.beat_at > self.period_s

    async def run(self) -> None:
        """Renew every lease whenever a third of its time is over, until cancelled."""
        while True:
            self.beat_at = time.monotonic()
            await self.renew_due()
            await asyncio.sleep(self.beat_s)

    async def renew_due(self) -> None:
        """Renew what is due now. A fault costs no lease: the next beat tries again."""
        due = self.due()
        if due:
            try:
                async with asyncio.timeout(self.period_s):
                    await self._renew(due)
            except TimeoutError:
                self._outage.begin(self, errors.StoreTimeout("leases could not be renewed in time"))
            except Exception as error:  # noqa: BLE001 - a fault here must not cost all leases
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
    """Renew leases through this engine, or else their places in quotas. Returns the answers to the former."""
    asked_at = time.monotonic()
    answers = await engine.execute_many([lease.renewal() for lease in leases], namespace=namespace)
    still_running = []
    for lease, answer in zip(leases, answers, strict=True):
        if isinstance(answer, LeaseRenewed):
            lease.keep(asked_at)
        elif lease.threads is not None and isinstance(answer, errors.StateRefusal):
            still_running.append(lease.stop_report(has_stopped=False))
    if still_running:
        await engine.execute_many(still_running, namespace=namespace)
    return answers
