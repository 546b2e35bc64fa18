"""Releasing the quota slot and the lock of a stopped handler once its threads have ended too."""

import asyncio
import logging
import time
from typing import Final

from flowfabric import errors
lazy from flowfabric.engine.interface import AnyEngine
lazy from flowfabric.task.leases.lease import Lease

log = logging.getLogger("flowfabric.worker")

POLL_S: Final = 0.02
"""The interval between checks for whether a stopped handler's threads have ended."""


async def report_when_stopped(engine: AnyEngine, namespace: str, lease: Lease, period_s: float) -> None:
    """Keep an execution's quota slot occupied until all of its handler's threads have ended, then release it.

    Args:
        engine: the engine to report to.
        namespace: the execution's namespace.
        lease: the lease under which the handler ran.
        period_s: the interval between reports that a thread is still running.
    """

    async def report(*, has_stopped: bool) -> None:
        try:
            await engine.execute(lease.stop_report(has_stopped=has_stopped), namespace=namespace)
        except errors.FlowFabricError as error:
            # It is enough to log the error: if no report arrives, the quota slot is released after one lease
            # TTL.
            engine.fault_log.warn(
                log, f"could not update the quota slot of {lease.claim.execution_id}", error
            )

    if lease.threads:
        log.warning(
            "a thread of %s is still running and keeps its quota slot or lock, or delays its schedule",
            lease.claim.execution_id,
        )
    report_at = 0.0
    while lease.threads:
        if time.monotonic() >= report_at:
            report_at = time.monotonic() + period_s
            await report(has_stopped=False)
        await asyncio.sleep(POLL_S)
    await report(has_stopped=True)
