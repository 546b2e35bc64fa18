"""gather, race, quorum and map, as handlers use them."""

import asyncio
import threading
from datetime import timedelta

import pytest

from flowfabric import FlowFabric, RunFailed, SyncTask, Task, errors
from flowfabric.task.calls import groups
from flowfabric.testing import crash_at_each_step, simulate
from tests.support.simulations import also_served

HOUR = timedelta(hours=1)


@pytest.fixture
def calls():
    return []


async def result_of(ff, handler):
    async with simulate(ff):
        return await (await ff.submit(handler)).result()


def fail(calls, name):
    calls.append(name)
    raise LookupError(name)


async def after(task, hours, function, *args):
    await task.sleep(hours * HOUR)
    return await task.step("work", function, *args)


@pytest.mark.exhaustive
async def test_each_branch_keeps_its_own_result_wherever_the_worker_dies(ff):
    @ff.handler
    async def handler(task: Task):
        inner = task.race(after(task, 3, str, "slow"), after(task, 2, str, "fast"))
        return await task.gather(inner, after(task, 1, str, "other"), task.map(abs, [-1, -2]))

    async for crash in crash_at_each_step(ff, handler):
        assert crash.result == ["fast", "other", [1, 2]], crash.place


async def test_winners_come_in_the_order_of_the_list_and_losers_begin_no_step_in_later_runs(ff, calls):
    def work(hours):
        calls.append(hours)
        return hours

    @ff.handler
    async def handler(task: Task):
        branches = [after(task, 2, work, 2), task.gather(after(task, 3, work, 3)), after(task, 1, work, 1)]
        winners = await task.quorum(2, branches)
        await task.sleep(9 * HOUR)
        return winners

    assert await result_of(ff, handler) == [2, 1]
    assert calls == [1, 2]


async def test_a_caught_failure_of_gather_stays_when_time_has_passed_for_the_others(ff, calls):
    @ff.handler
    async def handler(task: Task):
        with pytest.raises(LookupError) as raised:
            await task.gather(after(task, 2, fail, calls, "late"), after(task, 1, fail, calls, "early"))
        await task.sleep(9 * HOUR)
        return list(raised.value.args)

    assert await result_of(ff, handler) == calls == ["early"]


async def test_a_recorded_failure_that_ends_the_attempt_begins_again_in_the_next(ff, calls):
    @ff.handler(retries=1)
    async def handler(task: Task):
        try:
            return await task.gather(
                task.step("a", calls.append, "a"), after(task, 1, lambda: task.attempt or fail(calls, "b"))
            )
        except LookupError:
            await task.sleep(HOUR)
            raise

    assert await result_of(ff, handler) == [None, 1]
    assert calls == ["a", "b"]


async def test_a_returned_exception_is_not_brought_about_again_while_others_wait(ff, calls):
    @ff.handler
    async def handler(task: Task):
        outcomes = await task.gather(
            task.step("a", fail, calls, "a"), after(task, 1, int), return_exceptions=True
        )
        return repr(outcomes)

    assert await result_of(ff, handler) == "[LookupError('a'), 0]"
    assert calls == ["a"]


@pytest.mark.slow
async def test_a_quorum_fails_with_all_failures_as_soon_as_too_few_are_left(ff, calls):
    @ff.handler
    async def handler(task: Task):
        branches = [
            after(task, 2, fail, calls, "b"),
            after(task, 1, fail, calls, "a"),
            task.wait_for_signal("c"),
        ]
        with pytest.raises(ExceptionGroup) as raised:
            await task.quorum(2, branches)
        await task.sleep(HOUR)
        return [str(error) for error in raised.value.exceptions]

    assert await result_of(ff, handler) == ["b", "a"]
    assert calls == ["a", "b"]


async def test_a_loser_is_cancelled_and_begins_nothing_more(ff, calls):
    async def loser(task):
        try:
            await task.step("hang", asyncio.Event().wait)
        except asyncio.CancelledError:
            calls.append("cancelled")
        await task.step("more", calls.append, "more")

    @ff.handler
    async def handler(task: Task):
        return await task.race(loser(task), task.step("win", int, 1))

    assert await result_of(ff, handler) == 1
    assert calls == ["cancelled"]


async def test_the_wait_of_a_loser_is_closed_and_its_signal_goes_to_the_next_wait(simulating, ff):
    @ff.handler
    async def handler(task: Task):
        first = await task.race(task.wait_for_signal("yes"), task.sleep(HOUR))
        await task.sleep(2 * HOUR)
        return [first, (await task.wait_for_signal("yes")).payload]

    async with simulating(ff) as sim:
        run = await ff.submit(handler)
        await sim.advance(2 * HOUR)
        assert await sim.waits(run) == []
        await run.signal("yes", 7)
        assert await run.result() == [None, 7]


@also_served
async def test_races_in_a_loop_get_every_signal_in_the_order_of_arrival(simulating, ff):
    @ff.handler
    async def handler(task: Task):
        await task.sleep(HOUR)
        return [(await task.race(*map(task.wait_for_signal, "ab"))).payload for _ in range(5)]

    async with simulating(ff):
        run = await ff.submit(handler)
        for number, name in enumerate("babba"):
            await run.signal(name, number)
        assert await run.result() == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(("signal_after", "winner"), [(1, "signal"), (3, 2)])
async def test_the_earliest_event_wins_although_the_worker_comes_late(ff, signal_after, winner):
    async def timer(task, hours):
        await task.sleep(hours * HOUR)
        return hours

    async def answer(task):
        await task.progress(1)
        return (await task.wait_for_signal("yes")).payload

    @ff.handler
    async def handler(task: Task):
        return await task.race(timer(task, 4), timer(task, 2), answer(task))

    async with simulate(ff) as sim:
        run = await ff.submit(handler)
        await sim.deploy(FlowFabric())
        await sim.advance(signal_after * HOUR)
        await run.signal("yes", "signal")
        await sim.advance(9 * HOUR)
        await sim.deploy(ff)
        assert await run.result() == winner


@pytest.mark.parametrize("group", ["race", "gather"])
async def test_the_children_of_a_loser_are_cancelled(ff, calls, group):
    @ff.handler
    async def child(task: Task):
        await task.wait_for_signal("never")

    @ff.handler
    async def handler(task: Task):
        if group == "race":
            await task.race(task.call(child), task.sleep(HOUR))
        else:
            with pytest.raises(LookupError):
                await task.gather(task.call(child), after(task, 1, fail, calls, "a"))

    async with simulate(ff) as sim:
        await (await ff.submit(handler)).result()
        await sim.settle()
        assert await ff.runs(kind="child", state="cancelled").count() == 1


@pytest.mark.central
@pytest.mark.slow
@pytest.mark.parametrize("is_early", [False, True])
async def test_any_of_more_signals_than_one_suspension_opens_can_win(ff, is_early):
    @ff.handler
    async def handler(task: Task):
        await task.sleep(HOUR)
        return (await task.race(*(task.wait_for_signal(f"s{number}") for number in range(300)))).name

    async with simulate(ff) as sim:
        run = await ff.submit(handler)
        await sim.advance(0 if is_early else HOUR)
        await run.signal("s299")
        assert await run.result() == "s299"


async def test_the_state_is_that_of_a_signal_then_of_children_then_of_a_time(ff):
    @ff.handler
    async def child(task: Task):
        await task.sleep(HOUR)

    @ff.handler
    async def handler(task: Task):
        await task.gather(task.sleep(2 * HOUR), task.call(child), task.wait_for_signal("go"))

    async with simulate(ff, concurrency=1) as sim:
        run, states = await ff.submit(handler), []
        for act in (sim.settle(), run.signal("go"), sim.advance(HOUR), sim.advance(HOUR)):
            await act
            await sim.settle()
            states.append(await run.state())
    assert states == ["suspended", "waiting_children", "delayed", "completed"]


async def test_the_handler_stays_for_a_branch_that_awaits_plain_asyncio(ff):
    @ff.handler
    async def handler(task: Task):
        return await task.race(task.sleep(HOUR), asyncio.sleep(0.05, "stayed"))

    assert await result_of(ff, handler) == "stayed"


async def test_map_runs_no_more_at_once_than_it_may(ff, calls):
    async def visit(item):
        calls.append(item)
        await asyncio.sleep(0)
        at_once = len(calls)
        calls.remove(item)
        return at_once

    @ff.handler
    async def handler(task: Task):
        return [max(await task.map(visit, range(9), concurrency=3)), await task.map(visit, [])]

    assert await result_of(ff, handler) == [3, []]


async def test_map_begins_no_item_behind_a_failure(ff, calls):
    @ff.handler
    async def handler(task: Task):
        await task.map(lambda name: fail(calls, name), "abc", concurrency=1)

    with pytest.raises(RunFailed, match="LookupError: a"):
        await result_of(ff, handler)
    assert calls == ["a"]


@pytest.mark.central
@pytest.mark.parametrize(
    ("misuse", "error"),
    [
        (lambda task: task.race(), errors.InvalidInput),
        (lambda task: task.quorum(2, [task.sleep(1)]), errors.InvalidInput),
        (lambda task: task.gather([task.sleep(1)]), TypeError),
        (lambda task: task.map(str, [1], concurrency=0), errors.InvalidInput),
        (lambda task: task.map(str, {"a", "b"}), errors.InvalidInput),
    ],
)
async def test_a_group_that_makes_no_sense_is_refused(ff, misuse, error):
    @ff.handler
    async def handler(task: Task):
        await misuse(task)

    with pytest.raises(RunFailed, match=error.__name__):
        await result_of(ff, handler)


async def test_branches_of_a_plain_handler_run_in_threads_and_wait_without_a_worker(ff, calls):
    together = threading.Barrier(3, timeout=30)

    def meet(item):
        together.wait()
        calls.append(item)
        return item

    @ff.handler
    def handler(task: SyncTask):
        def late(hours):
            task.sleep(hours * HOUR)
            return task.step("work", int, hours)

        items = task.map(meet, [1, 2, 3])
        winner = task.race(lambda: late(2), lambda: late(1), lambda: task.wait_for_signal("never"))
        return [items, winner, task.gather(lambda: late(5), lambda: task.step("work", int))]

    assert await result_of(ff, handler) == [[1, 2, 3], 1, [5, 0]]
    assert sorted(calls) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("group", ["map", "gather", "quorum"])
async def test_a_failed_group_lets_running_steps_finish_and_starts_no_other(ff, calls, group):
    has_failed = asyncio.Event()

    async def mail(name):
        if name == "bad" and not has_failed.is_set():
            has_failed.set()
            raise ConnectionError
        calls.append(name)
        await has_failed.wait()
        await asyncio.sleep(0.01)

    async def two_mails(task, name):
        await task.step("mail", mail, name)
        await task.step("mail", mail, f"{name} again")

    @ff.handler(retries=1)
    async def handler(task: Task):
        calls.append("attempt")
        if group == "map":
            return await task.map(mail, ["a", "b", "bad", "a again", "b again", "bad again"], concurrency=3)
        branches = [two_mails(task, name) for name in ("a", "b", "bad")]
        return await (task.gather(*branches) if group == "gather" else task.quorum(3, branches))

    await result_of(ff, handler)
    assert calls[:4] == ["attempt", "a", "b", "attempt"]
    assert sorted(calls[4:]) == ["a again", "b again", "bad", "bad again"]


async def test_a_step_that_outlasts_the_grace_of_its_failed_group_is_cancelled(ff, calls, monkeypatch):
    monkeypatch.setattr(groups, "GRACE_S", 0.02)

    @ff.handler
    async def handler(task: Task):
        with pytest.raises(LookupError):
            await task.gather(task.step("hang", asyncio.Event().wait), task.step("fail", fail, calls, "a"))
        await task.sleep(HOUR)
        return "went on"

    assert (await result_of(ff, handler), calls) == ("went on", ["a"])


@pytest.mark.parametrize("gather", [asyncio.gather, Task.gather])
async def test_branches_behind_a_semaphore_that_waiting_branches_hold_keep_no_worker(ff, sim, gather):
    @ff.handler
    async def handler(task: Task):
        two = asyncio.Semaphore(2)

        async def one(number):
            async with two:
                return (await task.wait_for_signal(f"s{number}")).payload

        return await gather(*([task] if gather is Task.gather else []), *map(one, range(3)))

    run = await ff.submit(handler)
    assert (await sim.waits(run), await run.state()) == (["s0", "s1"], "suspended")
    sim.answers.update(s0=0, s1=1, s2=2)
    assert await run.result() == [0, 1, 2]


async def test_branches_at_a_queue_lend_their_slot(ff, simulating):
    @ff.handler
    async def child(number: int):
        return number

    @ff.handler
    async def handler(task: Task):
        queue = asyncio.Queue()

        async def produce():
            queue.put_nowait(await task.call(child, 7))

        return (await asyncio.gather(queue.get(), produce()))[0]

    async with simulating(ff, concurrency=1):
        assert await (await ff.submit(handler)).result() == 7


@pytest.mark.parametrize("wait", ["child", "result"])
async def test_a_step_that_waits_at_a_queue_for_its_branches_lends_its_slot(ff, simulating, wait):
    @ff.handler
    async def child(number: int):
        return number

    @ff.handler
    async def handler(task: Task):
        async def produce(queue):
            if wait == "child":
                queue.put_nowait(await task.call(child, 7))
            else:
                queue.put_nowait(await (await ff.submit(child, 7)).result())

        async def consume():
            queue = asyncio.Queue()
            async with asyncio.TaskGroup() as group:
                group.create_task(produce(queue))
                return await queue.get()

        return await task.step("consume", consume)

    async with simulating(ff, concurrency=1):
        assert await (await ff.submit(handler)).result(timeout=20) == 7
