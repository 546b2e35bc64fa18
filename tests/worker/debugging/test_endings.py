"""``debug`` and ``check`` follow a handler past its return, and run neither a task's step nor an undo."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import FlowFabric, Task, step
from tests.support.dry_runs import dry_run
from tests.support.recordings import debug_both_ways

pytestmark = pytest.mark.slow

effects = []


async def free(_, task: Task) -> None:
    await task.sleep(60)
    effects.append("freed")


@step(undo=free)
async def book(task: Task) -> None:
    await asyncio.sleep(0.3)


@step
async def mail(task: Task, *, fails: bool) -> None:
    await task.sleep(60)
    effects.append("mailed")
    if fails:
        raise LookupError


async def gives_up(task):
    with suppress(TimeoutError):
        await asyncio.wait_for(book(task), 0.15)


async def mails(task, *, fails=False):
    await task.step("first", int)
    return asyncio.create_task(mail(task, fails=fails))


async def fails_to_mail(task):
    await mails(task, fails=True)


def register(app, body):
    @app.handler(strict=True)
    async def order(task: Task) -> int:
        await body(task)
        return 7

    return order


@pytest.mark.parametrize("body", [gives_up, mails, fails_to_mail])
async def test_the_run_fits_before_and_after_its_end(ff, sim, body):
    effects.clear()
    handler = register(ff, body)
    run = await ff.submit(handler)
    await sim.settle()
    assert await run.state() != "completed"
    assert await dry_run(sim.engine, {"order": handler}, ff.namespace, run.execution_id, strict=True) is None
    register(other := FlowFabric(), body)
    assert [one.finding for one in await debug_both_ways(other, sim, run)] == [None, None]
    assert await run.result() == 7
    stops = await debug_both_ways(other, sim, run)
    assert ([(one.kind, one.finding) for one in stops], len(effects)) == ([("returned", None)] * 2, 1)
