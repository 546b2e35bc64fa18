"""Frees the place in a quota of a handler that was stopped, once its threads have ended too."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING, Final

from flowfabric import errors

if TYPE_CHECKING:
    from flowfabric.engine.interface import AnyEngine
    from flowfabric.worker.heartbeat import HeldLease

log = logging.getLogger("flowfabric.worker")

LOOK_S: Final = 0.02
"""How often it is looked whether the threads have ended."""


async def report_when_stopped(engine: AnyEngine, namespace: str, lease: HeldLease, period_s: float) -> None:
    """Keep the place of a run that has ended for as long as one of its threads runs, then free it.

    Args:
        engine: where the place is kept.
        namespace: that of the execution.
        lease: under which the handler ran.
        period_s: the pause between two reports that a thread still runs.
    """

    async def report(*, has_stopped: bool) -> None:
        try:
            await engine.execute(lease.stop_report(has_stopped=has_stopped), namespace=namespace)
        except errors.FlowFabricError as error:  # without reports the place is freed after one lease time
            engine.fault_log.warn(log, f"the quota of {lease.claim.execution_id} could not be told", error)

    if lease.threads:
        log.warning("a thread of %s runs on, and keeps its place in the quota", lease.claim.execution_id)
    report_at = 0.0
    while lease.threads:
        if time.monotonic() >= report_at:
            report_at = time.monotonic() + period_s
            await report(has_stopped=False)
        await asyncio.sleep(LOOK_S)
    await report(has_stopped=True)
