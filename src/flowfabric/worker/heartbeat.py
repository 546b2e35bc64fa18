"""Renewing the leases of running handlers, and stopping a handler whose execution was taken over.

Handlers keep running while the store is unreachable. An expired lease remains valid until another worker
takes over the execution. After that, the next renewal is refused.

A cancellation is announced by a notice. If that is lost, the next renewal or write shows it.
"""

import asyncio
import logging
import math
import time
from collections.abc import Sequence
from typing import Any, Final

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.leases import ClaimedWork, LeaseRenewed
from flowfabric.core.topics import stops_topic
from flowfabric.engine.outages import is_outage
from flowfabric.task.leases.lease import Lease, Phase, Stop, shows_end_of_run
from flowfabric.task.leases.logs import HELD_AT_RENEWAL_S
from flowfabric.task.leases.pool_wait import PoolWait
lazy from flowfabric.engine.interface import AnyEngine
lazy from flowfabric.engine.notifications.notifier import Subscription
lazy from flowfabric.task.leases.outages import Outage

log = logging.getLogger("flowfabric.worker")

RENEWALS: Final = 3
"""The number of renewals per lease TTL."""
BEAT_S_MIN, BEAT_S_MAX = 0.005, 0.5
"""The minimum and maximum interval between checks for leases that are due for renewal.

The minimum is reached only with very short leases.
"""
LIMIT_SLACK_S: Final = 0.02
"""How long a worker waits past a time limit, so that the limit has also passed on the store's clock."""
NOTICE_S: Final = 3.0
"""How long before the timeout in the store a worker reports that a wait for a pool process has moved it."""
REST_S: Final = 0.25
"""The pause after a needless check of all leases, which any notice of unknown content causes."""
LATE_RENEWAL: Final = (
    "leases could not be renewed in time; the store is slow, or an open transaction has signalled one of "
    "the leased runs"
)


class Heartbeat:
    """Renews all leases of one worker in batches.

    Attributes:
        beat_at: when the event loop last ran the heartbeat, on the monotonic clock.
    """

    def __init__(self, engine: AnyEngine, namespace: str, lease_ttl_ms: int, outage: Outage) -> None:
        self.period_s = lease_ttl_ms / 1_000 / RENEWALS
        self.beat_s = min(max(self.period_s / 4, BEAT_S_MIN), BEAT_S_MAX)
        self.beat_at = time.monotonic()
        self._pause_noted_at = 0.0
        self._engine = engine
        self._namespace = namespace
        self._outage = outage
        self._held: dict[str, Lease] = {}
        self._stops: Subscription | None = None
        self._checked_at = -math.inf

    def hold(self, claim: ClaimedWork, asked_at: float) -> Lease:
        """Start renewing a lease, and watching its time limits. ``asked_at`` is as for ``Lease``."""
        lease = Lease(claim, asked_at)
        self._held[claim.lease_id] = lease
        if asked_at <= self._checked_at and self._stops is not None:
            self._stops.event.set()  # The notice of its cancellation may have overtaken the claim's answer.
        if claim.attempt_timeout_at is not None:
            lease.pool_wait = PoolWait()
            lease.timed_out_at = (
                time.monotonic() + _seconds_until(claim, claim.attempt_timeout_at) + LIMIT_SLACK_S
            )
        if claim.attempt_timeout_at is not None or claim.execution_deadline_at is not None:
            lease.limit_at = asked_at
            _watch_limits(self, lease, None)
        return lease

    def let_go(self, lease: Lease) -> None:
        """Stop renewing a lease."""
        if lease.timer is not None:
            lease.timer.cancel()
        self._held.pop(lease.claim.lease_id, None)

    def held(self) -> list[Lease]:
        return list(self._held.values())

    def due(self) -> list[Lease]:
        """Return the leases that are due for renewal because a third of their TTL has passed.

        A lease is also due if the store lists one of its steps as running although the step has ended, or
        if there is news of its attempt's timeout.
        """
        now = time.monotonic()
        return [
            lease
            for lease in self.held()
            if now - lease.asked_at >= self.period_s
            or lease.may_have_expired()
            or lease.has_outdated_steps
            or _has_timeout_news(lease, now)
        ]

    def is_late(self) -> bool:
        """Return whether this process has just resumed from a pause long enough for leases to expire."""
        return time.monotonic() - self.beat_at > self.period_s

    def has_missed_renewal(self) -> bool:
        """Return whether a lease has missed a renewal, so that it may expire before a claim arrives."""
        missed_at = time.monotonic() - (RENEWALS - 1) * self.period_s
        return any(
            lease.asked_at <= missed_at and lease.phase is not Phase.SUSPENDED and not lease.is_refused
            for lease in self._held.values()
        )

    def note_pause(self) -> None:
        """Extend the attempts' timeouts if nothing has run for so long that their leases have lapsed.

        The store leaves out every lapse. A lapse in which this process has been running still counts here, or
        a handler that blocks the loop again and again, or is cut off from the store, would never be stopped.
        """
        now, ttl_s = time.monotonic(), RENEWALS * self.period_s
        pause_s, self._pause_noted_at = now - max(self.beat_at, self._pause_noted_at), now
        for lease in self._held.values() if pause_s > ttl_s else ():
            lapsed_at = max(lease.asked_at + ttl_s, now - pause_s + ttl_s - self.period_s)
            if lease.pool_wait and lapsed_at < min(
                now, lease.timed_out_at + lease.pool_wait.total_ms / 1_000
            ):
                lease.paused_ms += int(1_000 * (now - lapsed_at))
                lease.timed_out_at += now - lapsed_at

    async def run(self) -> None:
        """Renew every lease each time a third of its TTL has passed, until cancelled."""
        while True:
            self.note_pause()
            self.beat_at = time.monotonic()
            await self.renew_due()
            await asyncio.sleep(self.beat_s)

    async def watch_stops(self, instance_id: str) -> None:
        """Check the leases whenever a notice says that one may have been cancelled, until cancelled."""
        with self._engine.notifier.subscribe(stops_topic(instance_id)) as self._stops:
            while True:
                await self._stops.wait(None)
                self._checked_at = time.monotonic()
                leases = [one for one in self._held.values() if one.is_open and one.stop_reason is None]
                if leases and not await self._check(leases):
                    await asyncio.sleep(REST_S)

    async def _check(self, leases: Sequence[Lease]) -> bool:
        """Stop the handlers of cancelled or expired runs, and return whether there were any."""
        checks = [one.check() for one in leases]
        try:
            answers = await self._engine.execute_many(checks, namespace=self._namespace)
        except Exception:  # noqa: BLE001 - the renewals report an outage, and find the cancellation later
            return False
        stopped = [
            (lease, answer)
            for lease, answer in zip(leases, answers, strict=True)
            if isinstance(answer, errors.StateRefusal) and shows_end_of_run(answer)
        ]
        for lease, refusal in stopped:
            lease.refuse_renewal(refusal)
        return bool(stopped)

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
        else:
            # A lease whose renewal has failed stays due, so all such leases have ended.
            self._outage.end(self)

    async def _renew(self, leases: Sequence[Lease]) -> None:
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
                lease.refuse_renewal(answer)
            else:
                log.warning("the lease of %s could not be renewed: %s", lease.claim.execution_id, answer)


async def renew(engine: AnyEngine, namespace: str, leases: Sequence[Lease]) -> list[Any]:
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
    renewals = [lease.writes.checking(lease.renewal()) for lease in leases]
    commands: list[Command[Any]] = [*renewals, *(pair[1] for pair in appends)]
    answers = await engine.execute_many(commands, namespace=namespace)
    results = answers[: len(leases)]
    for (lease, command), answer in zip(appends, answers[len(leases) :], strict=True):
        assert lease.logs is not None
        lease.logs.settle(command, answer)
    still_running = []
    for lease, result in zip(leases, results, strict=True):
        if isinstance(result, LeaseRenewed):
            lease.keep(asked_at)
        elif lease.threads is not None and isinstance(result, (errors.StateRefusal, errors.NotFound)):
            still_running.append(lease.stop_report(has_stopped=False))
    if still_running:
        await engine.execute_many(still_running, namespace=namespace)
    return results


def _watch_limits(heartbeat: Heartbeat, lease: Lease, passed_s: float | None) -> None:
    """Stop a handler at its timeout or deadline, or set a timer for the earlier of the two.

    Args:
        heartbeat: the heartbeat that holds the lease.
        lease: a lease with a time limit.
        passed_s: the time since the claim for which the last timer was set, or None for the first timer. A
            wait for a pool process or a pause of the process may have moved the timeout since.
    """
    if passed_s is not None:
        heartbeat.note_pause()  # This timer may be the first to run after one.
    claim, limits = lease.claim, []
    if claim.attempt_timeout_at is not None and lease.pool_wait is not None:
        uncounted_ms = lease.pool_wait.total_ms + lease.paused_ms
        limits.append((claim.attempt_timeout_at + uncounted_ms, Stop.ATTEMPT_TIMEOUT))
    if claim.execution_deadline_at is not None and lease.pending_stop is None:
        limits.append((claim.execution_deadline_at, Stop.EXECUTION_DEADLINE))
    if not limits:
        return
    instant, reason = min(limits)
    limit_s = _seconds_until(claim, instant)
    if passed_s is not None and limit_s <= passed_s:
        if reason is Stop.ATTEMPT_TIMEOUT:
            lease.stop(reason)
        elif lease.stop_after_steps(reason):
            _watch_limits(heartbeat, lease, passed_s)  # The attempt's timeout still interrupts those steps.
        return
    left_s = limit_s - (passed_s or 0)
    lease.limit_at += left_s
    delay_s = left_s + LIMIT_SLACK_S if passed_s is None else left_s
    lease.timer = asyncio.get_running_loop().call_later(delay_s, _watch_limits, heartbeat, lease, limit_s)


def _has_timeout_news(lease: Lease, now: float) -> bool:
    """Return whether the store must hear at once that an attempt has timed out, or that it will do so later.

    A renewal after the timeout shows the store that the worker has not died.
    """
    wait = lease.pool_wait
    if wait is None:
        return False
    if (total_ms := wait.total_ms) > wait.stored_ms:
        return now + NOTICE_S >= lease.timed_out_at + wait.stored_ms / 1_000
    return lease.asked_at < lease.timed_out_at + total_ms / 1_000 <= now


def _seconds_until(claim: ClaimedWork, instant: int) -> float:
    """Return the time from a claim to an instant on the store's clock."""
    return (instant - (claim.lease_expires_at - claim.lease_ttl_ms)) / 1_000
