"""The handler option ``stay``, which lets a run spend short sleeps on its worker.

A sleep is recorded as usual, so any worker can continue the run. Only the release of the lease is left out.
"""

import math
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

from flowfabric.contracts.limits import STAY_MS_MAX
from flowfabric.contracts.reads import ReadExecCoreFieldsArgs
lazy from flowfabric.contracts.leases import ClaimedWork

_LEASE_ID: Final = "current_lease_id"
_STOPS: Final = ("lease_revoked_at", "cancelled_by", "is_pause_pending")


class StoreClock(Protocol):
    """The store's clock, as a journal reads it."""

    now_ms: int

    async def now(self) -> int:
        """Read the clock, and keep the reading in ``now_ms``."""


def may_stay(claim: ClaimedWork) -> bool:
    """Return whether the run may keep this lease through sleeps.

    A release also frees a quota's slot, and stops the clock of the attempt's timeout.
    """
    has_quota = claim.policy is not None and claim.policy.quota_policy_id is not None
    return not (has_quota or claim.lock or claim.attempt_timeout_at)


class Stay:
    """The short sleeps under one lease.

    Args:
        claim: the claim of the lease.
        sleep_ms: the longest sleep for which the lease is kept.
        has_room: a function that returns whether the worker can spare the handler's slot.
        has_real_clock: whether the store's clock advances like this process's, unlike in a simulation.

    Attributes:
        is_asleep: whether the handler is idle, and holds its slot only because of a short sleep.
    """

    is_asleep = _has_ended = False

    def __init__(
        self, claim: ClaimedWork, sleep_ms: int, has_room: Callable[[], bool], *, has_real_clock: bool
    ) -> None:
        self.has_real_clock = has_real_clock
        self._claim, self._sleep_ms, self._has_room = claim, sleep_ms, has_room
        self._begins_before = claim.lease_expires_at - claim.lease_ttl_ms + STAY_MS_MAX
        self._ends_by = math.inf
        self._offset_ms: float | None = None
        """The store's time less this process's monotonic time. It is too low by the latency of a reply."""

    @property
    def is_granted(self) -> bool:
        """Whether a short sleep may keep the lease now."""
        return not self._has_ended and self._has_room()

    def admit(self, now: int, wake_at: int) -> bool:
        """Return whether a new sleep is short.

        Only a claim notices a paused lane. So no short sleep begins once the lease is ``STAY_MS_MAX`` old,
        and all end within that time from the start of the first.
        """
        if not self._fits(now, wake_at):
            return False
        self._ends_by = min(self._ends_by, now + STAY_MS_MAX)
        return True

    def _fits(self, now: int, wake_at: int) -> bool:
        return now < self._begins_before and wake_at <= min(now + self._sleep_ms, self._ends_by)

    async def start_of_sleep(self, clock: StoreClock, duration_ms: int) -> int:
        """Return the store's time for a new sleep. Only the first short sleep of a lease asks the store."""
        now = None
        if self._offset_ms is not None and self.has_real_clock:
            now = max(int(_monotonic_ms() + self._offset_ms), clock.now_ms)
        if now is None or not self._fits(now, now + duration_ms):
            now = await clock.now()
        # From here on both clocks advance alike, so a sleep lasts its whole duration despite the latency.
        self._offset_ms = now - _monotonic_ms()
        return now

    async def now(self, clock: StoreClock) -> float:
        """Return the store's time during a short sleep, or a slightly earlier time."""
        assert self._offset_ms is not None
        return _monotonic_ms() + self._offset_ms if self.has_real_clock else await clock.now()

    async def confirm(self, execute: Callable[[ReadExecCoreFieldsArgs], Awaitable[Any]]) -> bool:
        """Return whether the stay goes on. It ends if the run was cancelled, paused, taken over or deleted.

        A notification proves none of these: it may be about an unknown change, or the handler's own write.
        """
        read = ReadExecCoreFieldsArgs(execution_id=self._claim.execution_id, fields=(_LEASE_ID, *_STOPS))
        run = await execute(read)
        if run is None or run.fields[_LEASE_ID] != self._claim.lease_id or any(map(run.fields.get, _STOPS)):
            self._has_ended = True
        return not self._has_ended


def _monotonic_ms() -> float:
    return time.monotonic() * 1_000
