"""A re-run sees the first run's results in the same order, or the work is held back with a reason."""

import asyncio
import contextlib
import itertools
import threading

import pytest

from flowfabric import Retry, SyncTask, Task
from flowfabric.contracts.journal import ListStepsArgs
from flowfabric.reruns.calls import REPEATS_MAX
from flowfabric.task.journal import gate_log
from tests.support.simulations import also_served, exact_instants
from tests.worker.reruns import HOUR, app_of, begin, entries_of, splices_of, why


async def turns(count):
    """Takes some turns of the event loop, so that steps end in a known order without a clock."""
    for _ in range(count * 40):
        await asyncio.sleep(0)
    return count


async def by_as_completed(task, ranks):
    return [await one for one in asyncio.as_completed([task.step("rank", turns, rank) for rank in ranks])]


async def by_wait(task, ranks):
    pending, found = {asyncio.create_task(task.step("rank", turns, rank)) for rank in ranks}, []
    while pending:
        done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        found += [one.result() for one in done]
    return found


async def by_queue(task, ranks):
    queue = asyncio.Queue()

    async def put(rank):
        queue.put_nowait(await task.step("rank", turns, rank))

    async with asyncio.TaskGroup() as group:
        for rank in ranks:
            group.create_task(put(rank))
        return [await queue.get() for _ in ranks]


async def by_callbacks(task, ranks):
    found, tasks = [], [asyncio.ensure_future(task.step("rank", turns, rank)) for rank in ranks]
    for one in tasks:
        one.add_done_callback(lambda done: found.append(done.result()))
    await asyncio.gather(asyncio.gather(asyncio.shield(asyncio.gather(*tasks))))
    return found


@also_served
async def test_results_arrive_in_the_first_order_in_every_run(ff, sim, did):
    @ff.handler
    async def order(task: Task):
        for collect in (by_as_completed, by_wait, by_queue, by_callbacks):
            did.append(await collect(task, [3, 1, 2]))
        await task.sleep(HOUR)

    await (await ff.submit(order)).result()
    assert did[:4] == did[4:]


@pytest.mark.parametrize("collect", [by_as_completed, by_wait, by_queue, by_callbacks])
async def test_results_arrive_in_the_first_order_inside_a_step_that_waits(ff, sim, did, collect):
    @ff.handler
    async def order(task: Task):
        async def block():
            did.append(await collect(task, [3, 1, 2]))
            await task.sleep(HOUR)

        await task.step("block", block)

    await (await ff.submit(order)).result()
    assert did == [[1, 2, 3]] * 2


async def test_results_arrive_in_the_first_order_in_the_threads_of_a_plain_handler(ff, sim, did):
    second_has_ended = threading.Event()

    @ff.handler
    def order(task: SyncTask):
        found = []

        def second():
            found.append(task.step("work", str, "second"))
            second_has_ended.set()

        task.gather(
            lambda: found.append(task.step("work", lambda: second_has_ended.wait(60) and "first")), second
        )
        did.append(found)
        task.sleep(HOUR)

    await (await ff.submit(order)).result()
    assert did == [["second", "first"]] * 2


@exact_instants
async def test_the_clock_of_the_store_reads_the_same_in_every_run_except_in_steps(ff, sim):
    @ff.handler
    async def order(task: Task):
        began = await task.now()
        await task.sleep(HOUR)
        return [await task.now() - began, await task.step("now", task.now) - began]

    assert await (await ff.submit(order)).result() == [HOUR * 1_000] * 2


@pytest.mark.slow
async def test_a_branch_that_awaits_other_things_is_waited_for(ff, sim, did):
    shared = asyncio.Lock()

    async def slow(task):
        async with shared:
            await asyncio.to_thread(int)
            await asyncio.sleep(0.01)
        did.append(await task.step("slow", str, "slow"))

    async def quick(task):
        did.append(
            await task.step("quick", turns, 1) if len(did) > 1 else await task.step("quick", wait_for_slow)
        )

    async def wait_for_slow():
        while not did:
            await asyncio.sleep(0.001)
        return 1

    @ff.handler
    async def order(task: Task):
        await asyncio.gather(slow(task), quick(task))
        await task.wait_for_signal("go")

    run = await ff.submit(order)
    await sim.settle()
    async with shared:  # another handler holds it
        await run.signal("go")
        await asyncio.sleep(0.05)
    await run.result()
    assert did == ["slow", 1] * 2


# Code that takes another way


async def test_code_that_skips_a_recorded_call_is_held_back_until_other_code_comes(sim, did):
    names = ["a", "b"]

    async def order(task: Task):
        await asyncio.gather(*(task.step(name, did.append, name) for name in names))
        await task.sleep(HOUR)
        await task.step("c", did.append, "c")

    run = await begin(sim, app_of(order, strict=False))
    names[0] = "x"
    await sim.advance(HOUR)
    assert "'a[0]' came next before, but this re-run does not ask for it" in await why(sim, run)
    assert (await run.state(), did) == ("waiting", ["a", "b"])
    await sim.deploy(app_of(order, strict=False))
    await run.result()
    assert did == ["a", "b", "x", "c"]


@pytest.mark.parametrize("call", ["arguments", "lambda"])
async def test_results_that_reach_the_wrong_calls_hold_the_work_back(sim, did, call):
    customers = ["ada", "bob"]

    async def order(task: Task):
        for name in customers:
            await (task.step("load", str, name) if call == "arguments" else task.step("load", lambda: name))  # noqa: B023
        await task.sleep(HOUR)
        await task.step("mail", did.append, "mail")

    run = await begin(sim, app_of(order))
    customers.reverse()
    await sim.advance(HOUR)
    assert "'load' (use 2) has the arguments that 'load' was recorded with" in await why(sim, run)
    customers.reverse()
    await run.result()
    assert did == ["mail"]


async def test_arguments_that_only_change_are_accepted_without_strictness(ff, sim):
    days = itertools.count()

    @ff.handler(strict=False)
    async def order(task: Task):
        today, grown = next(days), []
        for _ in range(4):
            await task.step("report", str, today)
            await task.step("grow", list.append, grown, 1)
            await task.sleep(24 * HOUR)
        return today

    assert await (await ff.submit(order)).result() == 4


def two_branches(first_words, did):
    """The first branch is slower, and a timeout has cut a step off afterwards."""

    async def order(task: Task):
        ended = []

        async def branch(words, rank):
            for word in words.split():
                await task.step(word, did.append, word)
            await task.step("rank", turns, rank)
            ended.append(rank)

        await asyncio.gather(branch(first_words, 2), branch("other", 1))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                await task.step("hang", asyncio.Event().wait)
        await task.sleep(HOUR)
        return ended

    return order


@pytest.mark.parametrize(
    ("words", "new"), [("a x", ["x"]), ("x a b", ["x"]), ("a", [])], ids=["renamed", "added", "removed"]
)
async def test_without_strictness_a_changed_step_changes_nothing_else(sim, did, words, new):
    run = await begin(sim, app_of(two_branches("a b", did)))
    did.clear()
    await sim.deploy(app_of(two_branches(words, did), strict=False))
    assert (await run.result(), did) == ([1, 2], new)


async def test_a_version_accepts_code_that_looks_at_its_attempt(sim, did):
    async def order(task: Task):
        if task.attempt == 0:
            await asyncio.gather(task.step("try", did.append, "try"), task.step("log", int))
            await task.step("give up", int)
            raise Retry("again")
        await task.step("fall back", did.append, "fall back")

    await (await begin(sim, app_of(order, version=2, retries=1))).result(timeout=60)
    assert did == ["try", "fall back"]


async def test_a_version_accepts_a_step_in_the_finally_of_an_abandoned_generator(sim, did):
    async def pages(task):
        try:
            while True:
                yield await task.step("page", int)
        finally:
            await task.step("close", did.append, "close")

    async def order(task: Task):
        for _ in range(2):
            async for _ in pages(task):
                break
            await task.step("next", did.append, "next")
            await task.sleep(HOUR)

    await (await begin(sim, app_of(order, version=2))).result(timeout=60)
    assert sorted(did) == ["close", "close", "next", "next"]


async def test_recorded_steps_that_the_completing_run_does_not_reach_are_reported(ff, sim, caplog):
    def ship(attempt):
        if not attempt:
            raise OSError

    @ff.handler(retries=1)
    async def order(task: Task):
        await task.map(abs, [1])
        await task.step("outer", task.step, "inner", int)
        try:
            await task.step("ship", ship, task.attempt)
        except OSError:
            await task.step("refund", int)
            raise

    run = await ff.submit(order)
    await run.result()
    [warning] = caplog.messages
    assert "these recorded steps: 'refund'." in warning
    assert "on_rollback" in warning
    async with ff.subscribe(after="start", execution_id=run.execution_id) as events:
        event = await anext(one async for one in events if "unreached" in repr(one))
    assert "'refund'" in repr(event)


# Names


async def test_names_depend_neither_on_a_librarys_private_functions_nor_on_the_version_of_python(ff, sim):
    import anyio

    async def fetch(task):
        await task.step("get", int)

    async def _private(task):
        await task.step("get", int)

    @ff.handler
    async def order(task: Task):
        await asyncio.wait_for(fetch(task), 60)
        await asyncio.gather(asyncio.sleep(0), fetch(task), _private(task), asyncio.wait_for(fetch(task), 60))
        async with anyio.create_task_group() as group:
            group.start_soon(_private, task)

    run = await ff.submit(order)
    await run.result()
    *names, by_anyio = [
        entry.name for entry in sorted(await entries_of(sim, run), key=lambda one: "anyio" in one.name)
    ]
    assert sorted(names) == ["_private/0 > get", "fetch/0 > get", "get", "wait_for/0 > get"]
    assert by_anyio == "anyio/0 > get"


# Costs


async def in_a_row(task):
    for _ in range(30):
        await task.step("one", int)


async def under_a_timeout(task):
    async with asyncio.timeout(60):
        await in_a_row(task)


async def each_under_wait_for(task):
    for _ in range(30):
        await asyncio.wait_for(task.step("one", int), 60)


async def in_threes(task):
    for _ in range(10):
        await asyncio.gather(*(task.step("one", int) for _ in range(3)))


async def under_a_semaphore(task):
    five = asyncio.Semaphore(5)

    async def one():
        async with five:
            await task.step("one", int)

    await asyncio.gather(*(one() for _ in range(30)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "most"),
    [
        (in_a_row, 0),
        (under_a_timeout, 0),
        (each_under_wait_for, 0),
        (lambda task: task.map(abs, range(30), concurrency=5), 0),
        (in_threes, 10),
        (under_a_semaphore, 30),
    ],
)
async def test_only_concurrent_steps_cost_an_order_entry_and_one_at_most(ff, sim, steps, most):
    @ff.handler
    async def order(task: Task):
        await steps(task)
        for _ in range(2):
            await task.sleep(HOUR)

    run = await ff.submit(order)
    await run.result()
    assert len(await entries_of(sim, run)) == 32
    assert len(await splices_of(sim, run)) in range(min(most, 1), most + 1)


@pytest.mark.slow
@pytest.mark.parametrize("tick", ["sleep", "progress", "task"])
async def test_a_ticking_background_task_adds_a_bounded_order(ff, sim, tick):
    ticks, ticked = itertools.count(), asyncio.Event()

    async def ticker(task):
        while next(ticks) < REPEATS_MAX + 300:
            if tick == "progress":
                await task.progress(1)
            else:
                await (asyncio.sleep(1e-9) if tick == "sleep" else asyncio.gather(asyncio.sleep(1e-9)))
        ticked.set()

    @ff.handler
    async def order(task: Task):
        background = asyncio.create_task(ticker(task))
        await task.step("long", ticked.wait)
        background.cancel()
        await task.step("next", int)

    run = await ff.submit(order)
    await run.result()
    sizes = [len(splice.events) for splice in await splices_of(sim, run)]
    assert REPEATS_MAX <= sum(sizes) < REPEATS_MAX + 5
    assert max(sizes) <= gate_log.EVENTS_PER_ENTRY


async def test_readers_of_a_journal_see_no_order_entry(ff, sim):
    @ff.handler
    async def order(task: Task):
        await in_threes(task)
        async with asyncio.timeout(2 * HOUR):
            await task.sleep(HOUR)

    run = await ff.submit(order)
    await run.result()
    listed = (await sim.engine.execute(ListStepsArgs(execution_id=run.execution_id))).steps
    assert {one.name for one in (*listed, *await entries_of(sim, run))} == {"one", "sleep"}
    assert len(await entries_of(sim, run, with_order=True)) > len(listed)
