"""A corrected input with a kept journal handles no item twice, and follows its new durations."""

import pytest

from flowfabric import Fatal, Task
from flowfabric.contracts.explaining import ExplainExecutionArgs


async def in_loop(task, send, items):
    return [await task.step("send", send, item) for item in items]


async def in_steps(task, send, items):
    outcomes = await task.gather(*(task.step("send", send, item) for item in items), return_exceptions=True)
    if failures := [outcome for outcome in outcomes if isinstance(outcome, Exception)]:
        raise failures[0]
    return outcomes


SHAPES = {
    "loop": in_loop,
    "gather": in_steps,
    "map": lambda task, send, items: task.map(send, items),
    "calls": lambda task, send, items: task.gather(*(task.call("child", item) for item in items)),
    "children": lambda task, send, items: task.map("child", items),
}


@pytest.fixture(params=SHAPES)
async def failed(request, ff, sim, did):
    """A run that has failed at the second of four items."""

    def send(to: str) -> str:
        if to == "bad":
            raise Fatal("no such address")
        did.append(to)
        return to

    @ff.handler
    async def child(task: Task, to: str):
        await task.sleep(60 if to == "bad" else 0)
        return send(to)

    @ff.handler
    async def mail(task: Task, items: list[str]):
        return await SHAPES[request.param](task, send, items)

    run = await ff.submit(mail, ["a", "bad", "c", "d"])
    await run.wait()
    return run


@pytest.mark.exhaustive
@pytest.mark.parametrize("items", [["a", "c", "d"], ["a", "c", "d", "e"], ["0", "a", "c", "d"]])
async def test_moved_items_are_handled_once_or_held_back(sim, did, failed, items):
    await failed.replay(input=items, keep_journal=True)
    await sim.advance(300)
    assert len(did) == len(set(did))
    if await failed.state() == "waiting":
        explained = await sim.engine.execute(ExplainExecutionArgs(execution_id=failed.execution_id))
        assert "changed their positions" in str(explained)
    else:
        assert await failed.result() == items


async def test_an_item_that_is_corrected_in_its_place_is_handled(did, failed):
    await failed.replay(input=["a", "b", "c", "d"], keep_journal=True)
    assert await failed.result() == ["a", "b", "c", "d"]
    assert sorted(did) == ["a", "b", "c", "d"]


@pytest.mark.parametrize(("before", "after"), [(600, 86_400), (86_400, 600)])
async def test_an_unfinished_sleep_gets_its_corrected_duration(ff, sim, before, after):
    @ff.handler
    async def remind(task: Task, seconds: int):
        await task.sleep(seconds // 60)
        await task.step("number", int)
        await task.sleep(seconds)

    began, run = sim.now, await ff.submit(remind, before)
    await sim.advance(before // 60 + 10)
    await run.cancel()
    await run.replay(input=after, keep_journal=True)
    await run.result()
    assert abs((sim.now - began).total_seconds() - before // 60 - after) < 5


@pytest.mark.slow
async def test_moved_submissions_are_held_back(ff, sim, did):
    @ff.handler
    async def send(to: str):
        did.append(to)

    @ff.handler
    async def mail(task: Task, items: list[str]):
        for item in items:
            if item == "bad":
                raise Fatal("no such address")
            await ff.submit(send, item)

    run = await ff.submit(mail, ["a", "b", "bad"])
    await run.wait()
    await run.replay(input=["0", "a", "b"], keep_journal=True)
    await sim.advance(300)
    assert (await run.state(), sorted(did)) == ("waiting", ["a", "b"])
