"""The release of a lease for a wait, put off until the handler has unwound.

A cancellation of a waiting run needs a worker only if the handler has clean-up steps. The interrupt of the
wait passes through the same blocks as a cancellation, so the calls that they make meanwhile show this.
"""

import asyncio
from contextvars import Context
from typing import Any

from msgspec.structs import replace

from flowfabric.contracts.branches import BranchesAnswered, SuspendBranchesArgs
from flowfabric.contracts.check import check
from flowfabric.contracts.executions import DelayExecutionArgs
from flowfabric.task.leases.engine import LeasedEngine
from flowfabric.task.leases.lease import LEASE_HOLDER, UNWIND_S, Stop


class LateRelease:
    """A command that releases the lease. It is sent when the handler has ended, or after ``UNWIND_S``.

    Blocks that take longer may still make a call, so they count as having one.
    """

    _sending: asyncio.Task[None] | None = None

    def __init__(self, leased: LeasedEngine, command: DelayExecutionArgs | SuspendBranchesArgs) -> None:
        check(command)  # The handler can still be given this error.
        self._leased, self._lease, self._command = leased, leased.lease, command
        self._timer = asyncio.get_running_loop().call_later(UNWIND_S, self._send_early, context=Context())

    async def finish(self) -> None:
        """Send the command unless it is on its way, and raise the store's refusal, if any."""
        self._timer.cancel()
        lease = self._lease
        await (
            self._sending or self._send(expects_cleanup=lease.has_cleanup_calls or lease.cancellations > 0)
        )

    def _send_early(self) -> None:
        self._sending = asyncio.create_task(self._send(expects_cleanup=True), name="flowfabric release")
        self._sending.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _send(self, *, expects_cleanup: bool) -> None:
        if self._lease.stop_reason is Stop.CRASH:
            return
        is_seen = self._lease.has_seen_cleanup
        command = replace(self._command, expects_cleanup=expects_cleanup, has_seen_cleanup=is_seen)
        command = command if expects_cleanup else replace(command, waiting_calls=())
        outcome: Any = await self._leased.report(command)
        if isinstance(outcome, BranchesAnswered):
            # A wait has ended meanwhile, and only a re-run can return from it.
            await self._leased.report(
                DelayExecutionArgs(
                    execution_id=command.execution_id,
                    fence=command.fence,
                    attempt_index=command.attempt_index,
                    delay_until=0,
                    source=LEASE_HOLDER,
                    expects_cleanup=expects_cleanup,
                    has_seen_cleanup=is_seen,
                    waiting_calls=command.waiting_calls,
                )
            )
