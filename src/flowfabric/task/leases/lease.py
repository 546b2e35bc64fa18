"""A worker's lease on one execution, and the engine commands sent under that lease.

- A store outage never raises an error in the handler. The handler's calls wait instead; see
  ``engine.outages``.
- If a single call keeps failing while lease renewals succeed, the execution is held back. This does not count
  as a retry.
- The handler is stopped when the store refuses a command because another worker owns the execution.
- A handler is never stopped on the basis of the local clock alone. If the lease may have expired while the
  process was paused, the worker checks with the store before it starts new work.
"""

from __future__ import annotations

import time
from contextlib import asynccontextmanager
from itertools import islice
from typing import TYPE_CHECKING, Final

from flowfabric import errors
from flowfabric.contracts.leases import RenewLeaseArgs
from flowfabric.contracts.steps import RUNNING_STEPS_MAX, StepInProgress
from flowfabric.engine.outages import may_pass
from flowfabric.task.leases.logs import LogBuffer

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from flowfabric.contracts.leases import ClaimedWork
    from flowfabric.contracts.logs import AppendLogsArgs
    from flowfabric.reruns.branches import Try

PATIENCE_S: Final = 60.0
"""How long a call may keep failing with a non-transient error while lease renewals succeed."""


class Lease:
    """A lease and its remaining time, as measured by the worker's clocks.

    The time is measured from just before the claim or renewal was sent, so the lease never expires later on
    the worker than in the store. The wall clock is checked too, since the monotonic clock stops while a
    machine sleeps.

    Attributes:
        asked_at: the monotonic time at which the claim or the last renewal was sent.
        alone: whether this execution is the only one running in the process.
        is_abandoned: whether the worker is treated as dead although its process is still running; see
            ``Worker.abandon``.
        has_compensations: whether the execution may need a rollback.
        is_leaving: whether the handler is releasing the lease, and the store has not answered yet.
        is_given_up: whether the handler has released the lease in order to wait.
        has_ended: whether the handler has ended, leaving nothing to stop.
        is_cached: whether the worker keeps the execution's journal after the lease is released.
        must_stop: whether the store has forbidden new work under this lease.
        logs: the log records that are not stored yet, or None before the first one.
        steps: the monotonic start time of each running try of a step, oldest first.
        reported_steps: the tries that the latest renewal has listed as running.
    """

    logs: LogBuffer | None = None
    reported_steps: tuple[Try, ...] = ()

    def __init__(self, claim: ClaimedWork, asked_at: float) -> None:
        self.claim = claim
        self.is_abandoned = self.is_leaving = False
        self.alone = self.is_given_up = self.must_stop = self.has_ended = self.is_cached = False
        self.has_compensations = claim.has_compensations
        self.steps: dict[Try, float] = {}
        self._ttl_s = claim.lease_ttl_ms / 1_000
        self.keep(asked_at)

    def keep(self, asked_at: float) -> None:
        """Reset the lease's remaining time.

        ``asked_at`` is the monotonic time at which the claim or renewal was sent.
        """
        self.asked_at = asked_at
        self._asked_at_wall = time.time() - (time.monotonic() - asked_at)

    @asynccontextmanager
    async def leaving(self) -> AsyncIterator[None]:
        """Mark the block in which the handler tries to release the lease."""
        self.is_leaving = True
        try:
            yield
        finally:
            self.is_leaving = False

    def may_have_expired(self) -> bool:
        """Return whether the lease may have expired, so that another worker may own the execution."""
        return (
            self.is_abandoned
            or time.monotonic() - self.asked_at >= self._ttl_s
            or time.time() - self._asked_at_wall >= self._ttl_s
        )

    def fails_alone(self, error: Exception, since: float) -> bool:
        """Return whether one call has kept failing for too long, although lease renewals succeed.

        ``since`` is the monotonic time of the call's first error.
        """
        is_transient = isinstance(error, errors.StoreFull) or getattr(error, "retryable", False)
        return not is_transient and is_overdue(since, self.asked_at)

    @property
    def is_stopped(self) -> bool:
        """Whether the worker has stopped the handler."""
        return False

    def renewal(self) -> RenewLeaseArgs:
        """Return the command that renews the lease and reports its running steps."""
        # The watchdog's thread renews leases too, so work on a copy.
        steps, now = self.steps.copy(), time.monotonic()
        self.reported_steps = reported = tuple(islice(steps, RUNNING_STEPS_MAX))
        return RenewLeaseArgs(
            execution_id=self.claim.execution_id,
            attempt_index=self.claim.attempt_index,
            fence=self.claim.fence,
            lease_ttl_ms=self.claim.lease_ttl_ms,
            alone=self.alone,
            running_steps=tuple(
                StepInProgress(
                    journal_name=step.journal_key[0], running_ms=round((now - steps[step]) * 1_000)
                )
                for step in reported
            ),
        )

    @property
    def has_outdated_steps(self) -> bool:
        """Whether the store lists a step as running that has ended."""
        return bool(self.reported_steps) and any(step not in self.steps for step in self.reported_steps)

    def settle_logs(self, command: AppendLogsArgs, result: object) -> None:
        """Remove the log records of a command from the buffer, unless sending them again may help."""
        assert self.logs is not None
        if not (isinstance(result, Exception) and may_pass(result)):
            self.logs.forget(command)


def is_overdue(failing_since: float, now: float) -> bool:
    """Return whether a call has been failing for longer than ``PATIENCE_S``, by the monotonic clock."""
    return now - failing_since >= PATIENCE_S
