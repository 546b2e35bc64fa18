"""A handler that waits for other executions leaves its place on the worker to them."""

import asyncio
import threading
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from flowfabric import FlowFabric, errors, sync
from flowfabric.task import SyncTask, Task
from flowfabric.worker.slots import LENT_MAX, Slots
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.polling import until
from tests.worker.stage import in_started_thread, working


@pytest.mark.slow
@pytest.mark.parametrize("concurrency", [1, 2])
async def test_parents_wait_for_children_that_wait_for_children(app: FlowFabric, concurrency: int) -> None:
    at_work: Counter[str] = Counter()

    @app.handler
    async def tree(task: Task, depth: int) -> int:
        def work(change: int) -> None:
            at_work["now"] += change
            at_work["most"] = max(at_work["most"], at_work["now"])

        work(1)
        await asyncio.sleep(0)
        runs = await app.submit_many(tree, [depth - 1] * 2) if depth else []
        work(-1)
        found = await asyncio.gather(*(run.result() for run in runs))
        work(1)
        await asyncio.sleep(0)
        work(-1)
        return 1 + sum(found)

    async with working(app, concurrency=concurrency):
        runs = await app.submit_many(tree, [3, 3])
        assert [await run.result(timeout=60) for run in runs] == [15, 15]
    assert at_work["most"] <= concurrency


@pytest.mark.slow
@pytest.mark.parametrize("is_child", [False, True])
async def test_a_handler_that_is_at_work_elsewhere_keeps_its_place(app: FlowFabric, is_child: bool) -> None:
    seen: list[str] = []
    may_end = asyncio.Event()

    @app.handler
    async def child() -> str:
        seen.append("child")
        return "child"

    async def compute() -> str:
        await may_end.wait()
        seen.append("computed")
        return "computed"

    @app.handler
    async def parent(task: Task) -> Any:
        async def tick() -> None:
            while True:
                await asyncio.sleep(0.01)

        ticker = asyncio.create_task(tick())
        run = await (task.submit if is_child else app.submit)(child)
        asyncio.get_running_loop().call_later(0.1, may_end.set)
        found = await asyncio.gather(run.result(), task.step("compute", compute))
        ticker.cancel()
        return found

    async with working(app, concurrency=1):
        assert await (await app.submit(parent)).result(timeout=60) == ["child", "computed"]
    assert seen == ["computed", "child"]


@pytest.mark.slow
async def test_flows_streams_and_plain_handlers_leave_room_too(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/work.db?synchronous=NORMAL"
    async with FlowFabric(url) as app:

        @app.handler
        async def child(task: Task, number: int) -> int:
            await task.emit("text", f"{number}")
            return number

        @app.handler
        async def with_flow() -> Any:
            flow = app.flow("pair")
            for number in range(2):
                flow.add(child, number, name=f"n{number}")
            return await (await app.submit_flow(flow)).result()

        @app.handler
        async def with_stream() -> list[str]:
            run = await app.submit(child, 7)
            return [frame.payload.decode() async for frame in run.stream()]

        @app.handler
        def plainly(task: SyncTask) -> int:
            with sync.FlowFabric(url) as ff:
                return int(ff.submit("child", 5).result())

        async with working(app, concurrency=1):
            found = [
                await (await app.submit(one)).result(timeout=60) for one in (with_flow, with_stream, plainly)
            ]
    assert found == [{"n0": 0, "n1": 1}, ["7"], 5]


async def test_a_returning_handler_goes_before_new_work_and_a_cancelled_one_takes_no_slot() -> None:
    slots = Slots(1, lambda: None)
    parents = []
    for _ in range(2):
        parents.append(slots.take())
        parents[-1].lend()
    child = slots.take()
    cancelled, back = (asyncio.create_task(parent.take_back()) for parent in parents)
    await asyncio.sleep(0)
    assert (slots.free, slots.lent) == (-2, 2)
    cancelled.cancel()
    child.leave()
    child.leave()
    await back
    assert (slots.free, slots.lent) == (0, 1)
    for parent in parents:
        parent.leave()
    assert (slots.free, slots.lent) == (1, 0)


async def test_a_place_is_kept_for_work_that_is_being_claimed() -> None:
    slots = Slots(1, lambda: None)
    parent = slots.take()
    parent.lend()
    with slots.claiming(slots.free):
        back = asyncio.create_task(parent.take_back())
        await asyncio.sleep(0)
        child = slots.take()
    await asyncio.sleep(0)
    assert not back.done()
    child.leave()
    await back


async def test_too_many_waiting_handlers_raise_with_advice() -> None:
    slots = Slots(1, lambda: None)
    for _ in range(LENT_MAX):
        slots.take().lend()
    with pytest.raises(errors.LimitExceeded, match="Submit such work as a flow"):
        slots.take().lend()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["plain handler", "to_thread", "timeout"])
async def test_a_thread_keeps_its_slot_after_its_handler_has_ended(how) -> None:
    begun, may_end, seen = threading.Event(), threading.Event(), []

    def blocks() -> None:
        begun.set()
        may_end.wait(30)
        seen.append("ended")

    async def in_a_step(task: Task) -> None:
        if how == "timeout":
            await task.with_options(timeout=0.01).step("block", blocks)
        await task.step("block", in_started_thread, blocks)

    async with FlowFabric("memory://") as app:
        slow = app.handler(blocks if how == "plain handler" else in_a_step, timeout=LIMIT_S)
        quick = app.handler(lambda: seen.append("next"), name="quick")
        async with working(app, concurrency=1):
            run = await app.submit(slow)
            await until(begun.is_set)
            skip_time()
            await run.wait()
            waiting = await app.submit(quick)
            await asyncio.sleep(0.05)
            may_end.set()
            await waiting.result(timeout=30)
    assert (begun.is_set(), seen) == (True, ["ended", "next"])
