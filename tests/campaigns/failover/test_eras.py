"""After a real failover or restore, exactly the handlers that have lost a step are re-run."""

import asyncio
from collections import Counter, defaultdict
from contextlib import ExitStack

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.core.records import LeaseWrites
from tests.campaigns.failover.losses import LOSSES
from tests.campaigns.failover.recovery import until_reachable
from tests.support.polling import until
from tests.worker.stage import working

pytestmark = [pytest.mark.server, pytest.mark.slow, pytest.mark.realtime]

NEXT_CALLS = {
    "result": lambda task: asyncio.sleep(0),
    "step": lambda task: task.step("next", int),
    "steps": lambda task: asyncio.gather(task.step("left", int), task.step("right", int)),
    "tags": lambda task: task.set_tags({"shop.paid": "yes"}),
    "frame": lambda task: task.emit("text"),
    "progress": lambda task: task.progress(50),
    "signal": lambda task: task.wait_for_signal("go"),
}
CASES = [(call, is_lost) for call in NEXT_CALLS for is_lost in (False, True)]


@pytest.mark.parametrize("loss", LOSSES)
async def test_a_handler_continues_only_with_the_steps_that_the_store_has(loss, tmp_path):
    arrived, draws, continued, opened = Counter(), Counter(), [], defaultdict(asyncio.Event)

    async def pause(point):
        arrived[point] += 1
        await opened[point].wait()

    async def draw(case):
        draws[case] += 1
        return draws[case]

    async def work(task: Task, call: str, is_lost: bool) -> int:
        await task.step("first", int)
        if is_lost:
            await pause("lag")
        number = await task.step("draw", draw, (call, is_lost))
        await pause("failover")
        await NEXT_CALLS[call](task)
        if call != "result":
            continued.append((is_lost, number))
        return number

    with ExitStack() as stack:
        store, losing = loss(stack, tmp_path)
        ff = FlowFabric(store=store)
        handler, half = ff.handler(work, retries=0), len(NEXT_CALLS)
        async with ff, working(ff, concurrency=len(CASES), lease_ttl_ms=3_600_000):
            runs = [await ff.submit(handler.bind(*case)) for case in CASES]
            for run, (call, _) in zip(runs, CASES, strict=True):
                if call == "signal":
                    await run.signal("go")
            await until(lambda: arrived == {"lag": half, "failover": half})
            async with losing():
                opened["lag"].set()
                await until(lambda: arrived["failover"] == 2 * half)
                assert not await store.list_keys(f"{LeaseWrites.KIND}/")
                eras = dict(ff.engine.cache.eras)
            for run in runs:
                await until_reachable(run.state)
            # Behind a pooler or a proxy, no broken connection would have told the engine of the loss.
            ff.engine.cache.eras.update(eras)
            opened["failover"].set()
            results = [await until_reachable(run.result) for run in runs]
    assert results == [1 + is_lost for _, is_lost in CASES]
    assert set(continued) == {(False, 1), (True, 2)}
    assert arrived["failover"] == 3 * half
