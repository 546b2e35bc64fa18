"""``simulate(strict=True)`` finds a broken contract in a test that never crashes or waits."""

import asyncio
import itertools
from contextlib import suppress

import pytest

from flowfabric import Depends, Fatal, FlowFabric, SyncTask, Task, sync
from flowfabric.codec import Encrypt
from flowfabric.testing import Stuck, simulate
from tests.support.simulations import everywhere
from tests.task.matching.drifting import CALLS, CORRECT, app_with, clock, drift_of, fail, stamp, use


async def argument(task, _):
    await stamp(task)


async def before_a_failure(task, _):
    await stamp(task)
    raise Fatal("the end")


async def result(task, is_first):
    await task.step("work", use)
    return is_first


async def state(task, is_first):
    await task.step("work", use)
    await task.set_state(is_first)


async def more_steps(task, is_first):
    for _ in range(1 if is_first else 2):
        await task.step("work", use)


async def fewer_steps(task, is_first):
    await more_steps(task, not is_first)


async def in_a_group(task, is_first):
    async with asyncio.TaskGroup() as group:
        group.create_task(more_steps(task, is_first))


async def error(task, is_first):
    await task.step("work", use)
    assert is_first


@pytest.mark.central
@pytest.mark.parametrize(
    ("body", "words"),
    [
        (argument, "drift: unchanged code gives 'stamp'"),
        (before_a_failure, "drift"),
        (result, "returns another result"),
        (state, "sets another state"),
        (more_steps, r"makes the new call 'work' \(use 2\)"),
        (fewer_steps, r"does not reach 'work' \(use 2\)"),
        (in_a_group, "makes the new call"),
        (error, "raises AssertionError"),
    ],
)
async def test_waiting_for_a_handler_that_behaves_differently_raises(ff, body, words):
    calls = []

    @ff.handler(lock="one")
    async def job(task: Task):
        calls.append(1)
        return await body(task, len(calls) == 1)

    async with simulate(ff, strict=True) as sim:
        run = await ff.submit(job)
        with pytest.raises(Stuck, match=f"{words}.*Rule 1 of the contract"):
            await run.result()
        assert (len(calls), len(await drift_of(sim, run))) == (2, "drift" in words)


async def caught_at_the_end(task):
    with suppress(ValueError):
        await task.step("fail", fail)
    return await task.now()


async def leaves_a_task(task):
    async def beat():
        while True:
            await task.step("beat", asyncio.sleep, 0)
            await asyncio.sleep(0.05)

    task.beating = asyncio.create_task(beat())
    task.beating.add_done_callback(lambda done: done.cancelled() or done.exception())
    await task.step("work", use)


async def streams(task):
    await task.step("work", use)
    await task.emit("done")
    await task.note(stage="done")


ENDINGS = {
    **CORRECT,
    **{name: lambda task, call=call: call(task, 1) for name, call in CALLS.items()},
    "race": lambda task: task.race(task.step("work", use), task.sleep(9)),
    **{body.__name__: body for body in (caught_at_the_end, leaves_a_task, streams)},
}


@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_correct_handler_completes(ending):
    ff = app_with(None)

    @ff.handler
    async def ends(task: Task):
        task.app, task.client = ff, object()
        value = await ENDINGS[ending](task)
        return value if isinstance(value, int) else None

    async with simulate(ff, strict=True):
        assert (await (await ff.submit(ends)).wait()).public_state == "completed"


@everywhere
async def test_the_rerun_repeats_no_step_and_shows_a_provider_no_error(simulating):
    ff, did = FlowFabric("memory://", codec=Encrypt({"k": bytes(range(32))})), []

    def session():
        yield
        did.append("closed")

    @ff.handler
    async def job(task: Task, _session=Depends(session)) -> int:
        await task.step("work", did.append, "work")
        return await task.step("now", clock)

    async with simulating(ff, strict=True):
        await (await ff.submit(job)).result()
    assert did == ["work", "closed", "closed"]


async def test_handlers_without_calls_and_those_that_opt_out_run_once(ff):
    did = []

    @ff.handler
    async def plain(task: Task) -> None:
        did.append(task.kind)

    @ff.handler(strict=False)
    async def lenient(task: Task) -> None:
        did.append(task.kind)
        await stamp(task)

    async with simulate(ff, strict=True):
        for handler in (plain, lenient):
            await (await ff.submit(handler)).result()
    assert did == ["plain", "lenient"]


def test_a_sync_handler_is_judged_too():
    ff = sync.FlowFabric()

    @ff.handler
    def job(task: SyncTask, value: int) -> None:
        for _ in range(value or clock() % 2 + 1):
            task.step("work", use)

    with simulate(ff, strict=True):
        ff.submit(job, 1).result()
        for _ in range(2):
            clock()
            with pytest.raises(Stuck, match="Rule 1"):
                ff.submit(job, 0).result()


async def test_a_parent_names_its_childs_fault_and_another_run_still_sleeps(ff):
    @ff.handler
    async def job(task: Task, role: str) -> None:
        await {"parent": lambda: task.call(job, "child"), "child": lambda: stamp(task)}.get(
            role, lambda: task.sleep(9)
        )()

    async with simulate(ff, strict=True):
        with pytest.raises(Stuck, match="gives 'stamp' other arguments"):
            await (await ff.submit(job, "parent")).result()
        await (await ff.submit(job, "sleeper")).result()


@pytest.mark.slow
async def test_waiting_for_a_run_that_stays_held_back_is_stuck_after_few_tries():
    ff, numbers = FlowFabric(), itertools.count()

    @ff.handler
    async def job(task: Task):
        await task.step("log", str, next(numbers))
        await task.sleep(1)

    async with simulate(ff):
        with pytest.raises(Stuck, match="'log' other arguments"):
            await (await ff.submit(job)).result()
    assert next(numbers) < 30


@pytest.mark.slow
async def test_a_stuck_parent_names_its_held_back_child_without_a_strict_simulation():
    ff, numbers = FlowFabric("memory://"), itertools.count()

    @ff.handler
    async def child(task: Task):
        await task.step("log", str, next(numbers))
        await task.sleep(1)

    @ff.handler
    async def parent(task: Task):
        await task.call(child)

    async with simulate(ff):
        with pytest.raises(Stuck, match=r"child \S+ never ends.*'log' other arguments"):
            await (await ff.submit(parent)).result()
