"""A slot in a quota is taken until the handler's code has stopped, for any reason."""

import asyncio
import threading

import pytest

from flowfabric import FlowFabric, SyncTask, Task
from flowfabric.contracts.leases import RevokeLeaseArgs
from flowfabric.contracts.policy import ExecutionPolicy, FixedBackoff, RetryPolicy, TimeoutPolicy
from flowfabric.contracts.quotas import ReadQuotaPolicyLimitsArgs
from flowfabric.contracts.states import PublicState
from flowfabric.core.indexes import DUE_EXECUTION, DUE_PENDING_RELEASE
from flowfabric.testing import ManualClock
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.polling import until
from tests.support.simulations import on
from tests.worker.stage import ended, store_of, until_state, working

TTL_MS = 120
LIMITED_TTL_MS = 2_000 * LIMIT_S
"""For the runs with a time limit, which the worker also watches on its own clock."""
AT_ONCE = RetryPolicy(max_retries=1, backoff=FixedBackoff(delay_ms=0))
POLICIES = {
    "deadline": ExecutionPolicy(timeout_policy=TimeoutPolicy(execution_deadline_ms=LIMITED_TTL_MS // 2)),
    "attempt timeout": ExecutionPolicy(
        timeout_policy=TimeoutPolicy(attempt_timeout_ms=LIMITED_TTL_MS // 2), retry_policy=AT_ONCE
    ),
}


def advance(clock, milliseconds):
    """Move the store's clock and the worker's."""
    clock.advance(milliseconds)
    skip_time(milliseconds / 1_000)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stop", "code"),
    [
        *((stop, "thread") for stop in ("cancel", "deadline", "attempt timeout", "revoke", "flow", "parent")),
        ("cancel", "cleanup"),
    ],
)
async def test_nothing_begins_beside_code_that_runs_on_for_longer_than_its_lease(stop, code):
    ff, log, may_end = FlowFabric("memory://"), [], threading.Event()
    ttl_ms = LIMITED_TTL_MS if stop in POLICIES else TTL_MS

    def in_thread(task: SyncTask, name: str) -> None:
        log.append(name)
        if len(log) == 1:
            may_end.wait(30)
            log.append("stopped")

    async def in_cleanup(task: Task, name: str) -> None:
        log.append(name)
        if len(log) == 1:
            try:
                await asyncio.sleep(30)
            finally:
                await until(may_end.is_set)
                log.append("stopped")

    load = ff.handler(name="load", quota="imports")(in_thread if code == "thread" else in_cleanup)

    @ff.handler
    async def parent(task: Task) -> None:
        await task.call(load, "old")

    async def is_held_long_enough():
        """The store's clock waits for the worker's reports, so a slow machine changes nothing."""
        # A handler that is unwinding keeps its lease instead.
        rows = await store_of(ff).read_index(DUE_EXECUTION if code == "cleanup" else DUE_PENDING_RELEASE, "")
        return rows and rows[0][0] > clock.now_ms + ttl_ms // 2

    async with ff, working(ff, lease_ttl_ms=ttl_ms):
        clock = ManualClock(await ff.engine.now())
        clock.attach(store_of(ff))
        await ff.create_quota("imports", max_concurrent=1)
        if stop == "flow":
            flow = ff.flow("imports")
            flow.add(load, "old")
            old = await ff.submit_flow(flow)
        else:
            old = await (
                ff.submit(parent) if stop == "parent" else ff.submit(load, "old", policy=POLICIES.get(stop))
            )
        await until(lambda: log)
        if stop == "revoke":
            await ff.engine.execute(RevokeLeaseArgs(execution_id=old.execution_id, reason="stuck"))
        elif stop in POLICIES:
            advance(clock, ttl_ms // 2)
        else:
            await old.cancel()
        new = await ff.submit(load, "new")
        for _ in range(3):
            await until(is_held_long_enough)
            advance(clock, ttl_ms // 2)
        await until_state(new, PublicState.RATE_LIMITED)
        may_end.set()
        await ended(new)
        if stop in ("revoke", "attempt timeout"):
            assert (await ended(old)).public_state == "completed"
    assert log[:2] == ["old", "stopped"]


@on("memory", "http")
@pytest.mark.parametrize("worker", ["lives", "dies"])
async def test_the_place_is_free_once_the_worker_says_so_or_its_lease_is_over(ff, sim, worker):
    @ff.handler(quota="imports")
    async def load(task: Task) -> None:
        await task.step("cancel", cancel_and_end, task)

    async def cancel_and_end(task):
        await ff.run(task.execution_id).cancel(rollback=False)
        await (sim.crash() if worker == "dies" else task.step("refused", int))

    quota = await ff.create_quota("imports", max_concurrent=1)
    asking = ReadQuotaPolicyLimitsArgs(quota_policy_id=quota.quota_policy_id)
    await ff.submit(load)
    await sim.settle()
    assert (await ff.engine.execute(asking)).active == (worker == "dies")
    await sim.advance(30)
    assert (await ff.engine.execute(asking)).active == 0
