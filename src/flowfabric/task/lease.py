"""One lease of a worker, and the engine as its holder uses it.

The rules it keeps: an outage never reaches the handler (see ``engine.outages``). Its calls wait; if one alone
keeps failing while the lease is renewed, the execution is held back, which uses no retry.
What the store refuses because somebody else has the work ends the handler. The clock ends nothing: whoever
comes back after a pause in which the lease has run out asks first, before anything new begins.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final, NoReturn, TypeVar

from flowfabric import errors
from flowfabric.contracts.leases import RenewLeaseArgs
from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.engine.outages import is_outage, may_pass
from flowfabric.handlers.interrupts import HeldBackInterrupt, LeaseLostInterrupt

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from flowfabric.contracts.base import Command
    from flowfabric.contracts.leases import ClaimedWork
    from flowfabric.engine.interface import AnyEngine
    from flowfabric.task.outages import Outage

R = TypeVar("R")

LEASE_LOST: Final = (
    errors.StaleLease,
    errors.LeaseExpired,
    errors.LeaseRevoked,
    errors.ExecutionNotActive,
    errors.AlreadySuspended,
    errors.StaleOwnerCannotAppend,
    errors.StreamClosed,
    errors.ExecutionNotFound,
    errors.StoreReplaced,
)
"""Refusals that tell a worker that its lease is gone, the last one together with the store that gave it."""

PATIENCE_S: Final = 60.0
"""How long one call may keep failing while the store renews its lease, unless the error promises to pass."""


class Lease:
    """How long a lease lasts, by the clocks of its holder.

    They count from before the claim or the renewal was sent, so they are never behind the store's. The wall
    clock counts too, since the other one stands still while a machine sleeps.

    Attributes:
        asked_at: when the claim or the last renewal was sent, on the monotonic clock.
        alone: whether nothing else runs in this process.
        is_abandoned: whether its worker counts as dead although the process lives; see ``Worker.abandon``.
        has_compensations: whether the execution may have to be rolled back.
        is_given_up: whether the handler has returned it in order to wait.
        must_stop: whether the store has said that nothing new may begin under this lease.
    """

    def __init__(self, claim: ClaimedWork, asked_at: float) -> None:
        self.claim = claim
        self.is_abandoned = False
        self.alone = self.is_given_up = self.must_stop = False
        self.has_compensations = claim.has_compensations
        self._ttl_s = claim.lease_ttl_ms / 1_000
        self.keep(asked_at)

    def keep(self, asked_at: float) -> None:
        """Count anew, from before a renewal was sent."""
        self.asked_at = asked_at
        self._asked_at_by_the_wall = time.time() - (time.monotonic() - asked_at)

    def has_run_out(self) -> bool:
        """Whether somebody else may have taken the work by now."""
        return (
            self.is_abandoned
            or time.monotonic() - self.asked_at >= self._ttl_s
            or time.time() - self._asked_at_by_the_wall >= self._ttl_s
        )

    def fails_alone(self, error: Exception, since: float) -> bool:
        """Whether a call has failed for long, since this monotonic time, although renewals succeed."""
        passes = isinstance(error, errors.StoreFull) or getattr(error, "retryable", False)
        return not passes and self.asked_at - since >= PATIENCE_S

    @property
    def is_stopped(self) -> bool:
        """Whether its worker has stopped the handler."""
        return False

    def renewal(self) -> RenewLeaseArgs:
        """The command that renews it."""
        return RenewLeaseArgs(
            execution_id=self.claim.execution_id,
            attempt_index=self.claim.attempt_index,
            fence=self.claim.fence,
            lease_ttl_ms=self.claim.lease_ttl_ms,
            alone=self.alone,
        )


class LeasedEngine:
    """Sends the commands of one task.

    Attributes:
        gone: True once the lease is lost or given up. From then on nothing is sent.
        held_back: why this version of the code cannot go on; None if it can.
        has_begun: False if the handler could not even be called, and its journal is empty.
        namespace: the namespace that the task works in.
        lease: under which it works.
        notifier: wakes those who wait for something in this process.
    """

    def __init__(self, engine: AnyEngine, namespace: str, lease: Lease, outage: Outage) -> None:
        self.gone = False
        self.failure_step = ""
        """The step whose error has ended the handler, if one has."""
        self.unreached_steps = ""
        """The recorded steps that the handler did not reach before it returned, in words."""
        self.held_back: str | None = None
        self.has_begun = True
        self.namespace = namespace
        self.lease = lease
        self._engine = engine
        self._outage = outage
        self.notifier = engine.notifier

    async def execute(self, command: Command[R]) -> R:
        """Carry out one command.

        Raises:
            LeaseLostInterrupt: the lease is gone, and with it the handler's right to do anything.
            FlowFabricError: another refusal.
        """
        self.require()
        try:
            return await self._outage.outlast(self._sender_of(command), self._should_repeat_fenced)
        except LEASE_LOST as error:
            self.gone = self.lease.must_stop = True
            raise LeaseLostInterrupt(str(error)) from error

    async def execute_unfenced(self, command: Command[R]) -> R:
        """Carry out a command that needs no lease. Once the handler is ending it is not repeated."""
        return await self.persist(self._sender_of(command))

    async def report(self, command: Command[R], is_lost: Callable[[], bool]) -> R:
        """Send the outcome of a handler that has ended, until it is answered or the lease is lost.

        Raises:
            HeldBackInterrupt: this command alone keeps failing.
        """

        def should_repeat(error: Exception, since: float) -> bool:
            if not _is_fenced_outage(error) or is_lost():
                return False
            self._hold_back_if_alone(error, since)
            return True

        return await self._outage.outlast(self._sender_of(command), should_repeat)

    def covers(self, engine: object) -> bool:
        """See ``OutageGuard``."""
        return engine is self._engine and (not self.gone or self._was_stopped())

    def repeat(self, send: Callable[[str], Awaitable[R]]) -> Awaitable[R]:
        """See ``OutageGuard``. Only an asyncio task that has outlived its handler gets an outage's error.

        Raises:
            LeaseLostInterrupt: the handler was stopped during an outage.
        """

        def should_repeat(error: Exception, since: float) -> bool:
            if is_outage(error) and self._was_stopped():
                raise LeaseLostInterrupt("the handler was stopped while the store was away") from error
            if not is_outage(error) or not self._should_repeat(error, since):
                return False
            # The caller may hold the lock itself, in a transaction that only an interrupt will end.
            if isinstance(error, errors.StoreTimeout) and time.monotonic() - since >= PATIENCE_S:
                self.hold_back(f"one of its calls keeps failing, maybe on a lock that it holds: {error}")
            return True

        return self._outage.outlast(send, should_repeat)

    def persist(self, send: Callable[[str], Awaitable[R]], request_id: str | None = None) -> Awaitable[R]:
        """Repeat a call while its error may pass. Once the handler is ending, that error is raised."""
        return self._outage.outlast(send, self._should_repeat, request_id)

    def _was_stopped(self) -> bool:
        return self.lease.must_stop or self.lease.is_stopped

    def _sender_of(self, command: Command[R]) -> Callable[[str], Awaitable[R]]:
        return lambda request_id: self._engine.execute(
            command, request_id=request_id, namespace=self.namespace
        )

    def _should_repeat(self, error: Exception, since: float) -> bool:
        if not may_pass(error) or self.is_ending():
            return False
        self._hold_back_if_alone(error, since)
        return True

    def _should_repeat_fenced(self, error: Exception, since: float) -> bool:
        if not _is_fenced_outage(error):
            return False
        self.require()
        self._hold_back_if_alone(error, since)
        return True

    def _hold_back_if_alone(self, error: Exception, since: float) -> None:
        if self.lease.fails_alone(error, since):
            cause = error if isinstance(error, errors.FlowFabricError) else type(error).__name__
            self.hold_back(f"one of its calls keeps failing although the store answers others: {cause}")

    def is_ending(self) -> bool:
        """Whether the lease is gone, or the handler was stopped."""
        return self.gone or self.lease.is_stopped

    async def now(self) -> int:
        """The store's clock, in milliseconds."""
        return (await self.execute(ServerTimeArgs())).now_ms

    async def confirm(self) -> None:
        """Before anything new begins: ask whether a lease still counts that has run out.

        Also tells the store of a handler that begins to run alone.

        Raises:
            LeaseLostInterrupt: somebody else has the work.
        """
        if self.lease.has_run_out() or self.lease.alone:
            asked_at = time.monotonic()
            await self.execute(self.lease.renewal())
            self.lease.keep(asked_at)

    def require(self) -> None:
        """Make sure that the handler may still do something.

        Raises:
            LeaseLostInterrupt: the lease is gone.
        """
        if self.gone:
            raise LeaseLostInterrupt("the lease was given up or lost before this call")

    def hold_back(self, reason: str) -> NoReturn:
        """Leave the handler, because this version of the code cannot go on with what is stored.

        The worker gives the execution back for this reason, even if the handler keeps the interrupt
        to itself, as ``asyncio.gather(..., return_exceptions=True)`` does.
        """
        if not self.gone:
            self.gone, self.held_back = True, reason
        raise HeldBackInterrupt(reason)


def _is_fenced_outage(error: Exception) -> bool:
    """No rule refuses a lease holder as ``Unauthorized``: then the worker's token has lost its role."""
    return not isinstance(error, errors.StoreReplaced) and (
        may_pass(error) or isinstance(error, errors.Unauthorized)
    )


class Window:
    """Lets several calls run at a time, none of them far ahead of the earliest that still runs.

    A call whose answer was lost is repeated. What it changed remembers the answers of the latest
    requests only, so not more of them than these may come between the call and its repetition.

    Args:
        size: how far ahead a call may be.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._next = 0
        self._running: dict[int, asyncio.Future[None]] = {}
        """By number, so the first one is the earliest."""

    @asynccontextmanager
    async def place(self) -> AsyncIterator[None]:
        """A place for one call, which is free for others when the block is left."""
        number, self._next = self._next, self._next + 1
        over = self._running[number] = asyncio.get_running_loop().create_future()
        try:
            while (first := next(iter(self._running))) <= number - self._size:
                await asyncio.wait([self._running[first]])
            yield
        finally:
            del self._running[number]
            over.set_result(None)
