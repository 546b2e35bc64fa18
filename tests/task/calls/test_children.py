"""Handlers that have other handlers run as their children."""

from collections import Counter
from datetime import timedelta

import pytest

from flowfabric import Fatal, FlowFabric, RunCancelled, RunFailed, SyncTask, Task, errors
from flowfabric.audit import audit
from flowfabric.contracts.blocking import PauseExecutionArgs, UnpauseExecutionArgs
from flowfabric.contracts.children import ListChildrenArgs
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.contracts.lanes import SetLaneStateArgs
from flowfabric.contracts.limits import CHILDREN_MAX, CHILDREN_PER_COMMIT
from flowfabric.contracts.states import LaneState
from flowfabric.core.rules import children as rules
from flowfabric.task.calls.children import Group
from flowfabric.testing import simulate

HOUR = timedelta(hours=1)
ff = FlowFabric("memory://")
done = Counter()
broken = set()
bodies = []


@pytest.fixture
async def sim(ff_store_url):
    """A worker with one place: a parent that held it would wait for ever."""
    done.clear()
    broken.clear()
    async with simulate(ff, concurrency=1, url=ff_store_url) as simulation:
        yield simulation
        await simulation.settle()
        assert (await audit(ff.engine)).violations == ()


@ff.handler
async def square(number: int) -> int:
    if number in broken:
        raise Fatal(f"{number} is broken")
    done[number] += 1
    return number * number


@ff.handler
async def slowly(task: Task, hours: int) -> int:
    await task.sleep(hours * HOUR)
    return await square(hours)


@ff.handler
async def middle(task: Task, waits: bool) -> None:
    run = await task.submit(slowly, 5)
    if waits:
        await run.result()


@ff.handler(retries=1, version=1)
async def parent(task: Task, body: int):
    return await bodies[body](task)


async def start(body, **options):
    """Submit a parent that runs this function."""
    bodies.append(body)
    return await ff.submit(parent, len(bodies) - 1, **options)


async def children_of(run):
    return (await ff.engine.execute(ListChildrenArgs(execution_id=run.execution_id, limit=500))).children


async def states(run):
    return Counter(child.public_state for child in await children_of(run))


async def test_a_parent_waits_without_a_worker_and_its_explanation_names_the_child(sim):
    run = await start(lambda task: task.call(slowly, 3))
    await sim.settle()
    [child] = await children_of(run)
    explanation = await ff.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
    assert explanation.sentence.startswith("Waiting for the child '")
    assert explanation.sentence.endswith(f"({child.execution_id}).")
    assert await ff.runs(state="waiting_children").count() == 1
    assert await run.result() == 9


@pytest.mark.slow
async def test_a_map_is_one_entry_and_one_wake_up(sim):
    numbers = range(rules.RESULTS_PER_PAGE + 1)

    async def body(task):
        done["parent"] += 1
        return await task.map(square, numbers) + await task.map(square, [])

    run = await start(body)
    assert await run.result() == [number**2 for number in numbers]
    assert done == {"parent": 2, **dict.fromkeys(numbers, 1)}
    assert len((await ff.engine.execute(ReadJournalArgs(execution_id=run.execution_id))).entries) == 1


@pytest.mark.slow
async def test_a_map_that_was_submitted_half_is_completed_by_the_next_run(sim, monkeypatch):
    send = Group._send

    async def send_and_die(group, command):
        monkeypatch.setattr(Group, "_send", send)
        await send(group, command)
        await sim.crash()

    monkeypatch.setattr(Group, "_send", send_and_die)
    numbers = range(CHILDREN_PER_COMMIT + 3)
    run = await start(lambda task: task.map(square, numbers))
    assert await run.result() == [number**2 for number in numbers]
    assert done == dict.fromkeys(numbers, 1)
    assert (await run.view()).total_attempt_count == 2


async def test_concurrency_lets_so_many_run_and_a_cancelled_one_makes_no_extra_room(sim):
    run = await start(lambda task: task.map(slowly, [1] * 7, concurrency=2, return_exceptions=True))
    await sim.settle()
    waiting = next(child for child in await children_of(run) if child.public_state == "rate_limited")
    await ff.run(waiting.execution_id).cancel()
    await sim.advance(HOUR)
    assert await states(run) == {"completed": 2, "delayed": 2, "rate_limited": 2, "cancelled": 1}


async def test_the_first_failure_cancels_the_siblings_and_a_retry_runs_none_again(sim):
    broken.add(2)
    run = await start(lambda task: task.map(slowly, [3, 1, 2, 4, 5], concurrency=3))
    with pytest.raises(RunFailed, match="2 is broken"):
        await run.result()
    assert await states(run) == {"completed": 1, "failed": 1, "cancelled": 3}
    assert {(await child.view()).generation async for child in ff.runs(kind="slowly")} == {0}


async def test_errors_stand_in_their_places_if_they_are_asked_for(sim):
    async def body(task):
        return [type(one).__name__ for one in await task.map(slowly, [2, 1], return_exceptions=True)]

    broken.add(1)
    assert await (await start(body)).result() == ["int", "RunFailed"]


@pytest.mark.slow
async def test_a_replay_with_the_journal_runs_only_the_children_that_have_not_succeeded(sim):
    async def body(task):
        await task.submit(slowly, 9)
        await task.step("between", int)
        return await task.map(slowly, [1, 2, 3, 4], concurrency=2)

    broken.add(2)
    run = await start(body)
    await run.wait()
    broken.clear()
    await run.replay(keep_journal=True)
    assert await run.result() == [1, 4, 9, 16]
    await sim.advance(9 * HOUR)
    assert done == {1: 1, 2: 1, 3: 1, 4: 1, 9: 1}
    await run.replay()
    await run.result()
    assert done[1] == 2


@pytest.mark.slow
async def test_a_replay_gets_past_a_gather_whose_child_had_failed(sim):
    broken.add(2)
    run = await start(lambda task: task.gather(task.call(slowly, 3), task.call(slowly, 2)))
    with pytest.raises(RunFailed, match="2 is broken"):
        await run.result()
    broken.clear()
    await run.replay(keep_journal=True)
    assert await run.result() == [9, 4]


async def test_a_failure_that_was_caught_stays_when_the_child_is_replayed(sim):
    async def body(task):
        try:
            return await task.call(square, 2)
        except RunFailed as error:
            await task.sleep(HOUR)
            return error.details["category"]

    broken.add(2)
    run = await start(body)
    await sim.settle()
    broken.clear()
    await ff.run((await children_of(run))[0].execution_id).replay()
    assert await run.result() == "fatal"


@pytest.mark.parametrize("end", ["cancelled", "failed", "expired", "completed"])
async def test_descendants_go_along_unless_the_parent_completes_or_they_are_detached(sim, end):
    async def body(task):
        await task.submit(middle, input=True)
        await task.call(middle, input=False)
        await task.submit(slowly, 6, detach=True)
        await task.sleep(2 * HOUR)
        if end == "failed":
            raise Fatal("no")

    run = await start(body, deadline=sim.now + HOUR if end == "expired" else None)
    await sim.settle()
    if end == "cancelled":
        await run.cancel()
    await sim.advance(7 * HOUR)
    assert await run.state() == end
    assert done == ({5: 2, 6: 1} if end == "completed" else {6: 1})


async def test_a_cancellation_reaches_more_children_than_one_commit_takes(sim):
    size = CHILDREN_PER_COMMIT + 5
    run = await start(lambda task: task.map(slowly, [1] * size, concurrency=1, return_exceptions=True))
    await sim.settle()
    await run.cancel()
    await sim.settle()
    assert await states(run) == {"cancelled": size}


@pytest.mark.parametrize(
    ("first", "child"), [("child", "completed"), ("signal", "cancelled"), ("time", "cancelled")]
)
async def test_any_of_child_signal_and_time_wakes_the_parent(sim, first, child):
    async def body(task):
        patience = HOUR if first == "time" else 9 * HOUR
        await task.race(task.call(slowly, 2), task.wait_for_signal("go"), task.sleep(patience))

    began, run = sim.now, await start(body)
    await sim.settle()
    assert await run.state() == "suspended"
    if first == "signal":
        await run.signal("go")
    await run.result()
    assert round((sim.now - began) / HOUR) == {"child": 2, "signal": 0, "time": 1}[first]
    assert await states(run) == {child: 1}


@pytest.mark.parametrize("size", [1, 2])
async def test_the_children_that_ended_first_win_a_race_however_late_the_parent_comes_back(sim, size):
    def after(task, hours):
        return task.call(slowly, hours) if size == 1 else task.map(slowly, [hours] * size)

    run = await start(lambda task: task.race(task.sleep(3 * HOUR), after(task, 2), after(task, 1)))
    await sim.settle()
    await ff.engine.execute(PauseExecutionArgs(execution_id=run.execution_id))
    await sim.advance(4 * HOUR)
    await ff.engine.execute(UnpauseExecutionArgs(execution_id=run.execution_id))
    assert await run.result() == (1 if size == 1 else [1, 1])


async def test_a_child_that_a_failed_branch_took_along_goes_on_in_the_next_attempt(sim):
    async def stumble(task):
        await task.sleep(HOUR)
        if task.attempt == 0:
            raise ConnectionError

    run = await start(lambda task: task.gather(task.call(slowly, 3), stumble(task)))
    assert await run.result() == [9, None]


@pytest.mark.parametrize("kind", ["child", "detached", "run", "flow"])
async def test_waiting_for_an_end_has_a_durable_timeout(sim, kind):
    async def body(task):
        if kind == "flow":
            (flow := ff.flow("slow")).add(slowly, 5)
            run = await ff.submit_flow(flow)
        else:
            run = await (
                ff.submit(slowly, 5) if kind == "run" else task.submit(slowly, 5, detach=kind != "child")
            )
        with pytest.raises(TimeoutError):
            await run.wait(timeout=HOUR)
        await run.wait(timeout=9 * HOUR)
        await task.sleep(HOUR)
        return str(await run.state())

    run = await start(body)
    with pytest.raises(TimeoutError, match="has not been cancelled"):
        await run.wait(timeout=0)
    assert await run.result() == "completed"


async def test_the_run_of_a_child_has_a_durable_timeout_and_can_be_cancelled(sim):
    async def body(task):
        run = await task.submit(slowly, 5)
        with pytest.raises(TimeoutError):
            await run.result(timeout=HOUR)
        await run.cancel()
        with pytest.raises(RunCancelled):
            await run.result()
        await task.sleep(9 * HOUR)
        return (await run.wait()).public_state

    assert await (await start(body)).result() == "cancelled"


async def test_a_handler_waits_for_a_run_that_is_not_its_child(sim):
    other = await ff.submit(slowly, 3)
    assert await (await start(lambda task: other.result())).result() == 9


@ff.handler
async def repeat(size: int) -> bytes:
    return b"x" * size


@pytest.mark.parametrize("size", [0, rules.JOURNALLED_RESULT_BYTES_MAX + 1])
async def test_a_result_has_its_type_whether_the_journal_keeps_it_or_not(sim, size):
    async def body(task):
        return await task.call(repeat, size) == b"x" * size

    assert await (await start(body)).result()


@ff.handler(version=2)
def plainly(task: SyncTask) -> list[int]:
    run = task.submit(square, 2)
    return [task.call(square, 3), *task.map(square, [4]), task.step("last", int), run.result()]


async def test_a_plain_handler_with_a_version_has_children_too(sim):
    assert await (await ff.submit(plainly)).result() == [9, 16, 0, 4]
    assert done == {2: 1, 3: 1, 4: 1}


@pytest.mark.central
@pytest.mark.parametrize(
    ("body", "words"),
    [
        (lambda task: task.call(square, 1, idempotency_key="k"), "InvalidInput.*idempotency_key"),
        (lambda task: task.call(square, 1, prio=1), "TypeError.*prio"),
        (lambda task: task.map(square, [1] * 60 + ["one"]), "InvalidInput.*input"),
        (lambda task: task.map(square, range(CHILDREN_MAX + 1)), "InvalidInput.*items"),
    ],
)
async def test_an_invalid_call_submits_no_child(sim, body, words):
    run = await start(body)
    with pytest.raises(RunFailed, match=words):
        await run.result()
    assert await children_of(run) == ()


@ff.handler(strict=False)
async def growing(task: Task):
    await task.map(square, range(1 + len(done)))


async def test_items_that_change_between_runs_are_noticed_even_without_strictness(sim):
    with pytest.raises(RunFailed, match="had 1 items before, and has 2 now"):
        await (await ff.submit(growing)).result()


@ff.handler
async def descend(task: Task) -> int:
    try:
        return 1 + await task.call(descend)
    except errors.InvalidInput:
        return 0


async def test_recursion_has_an_end(sim, monkeypatch):
    monkeypatch.setattr(rules, "CHILD_DEPTH_MAX", 3)
    assert await (await ff.submit(descend)).result() == 3


@ff.handler(lane="side")
async def aside(number: int) -> int:
    return await square(number)


async def test_work_that_comes_after_many_children_does_not_wait_for_all_of_them(sim):
    await ff.engine.execute(SetLaneStateArgs(namespace="default", lane_id="side", state=LaneState.PAUSED))
    run = await start(lambda task: task.map(aside, range(20)))
    await sim.advance(0.25)
    await ff.submit(aside, 99)
    await ff.engine.execute(SetLaneStateArgs(namespace="default", lane_id="side", state=LaneState.ACTIVE))
    await run.result()
    assert list(done).index(99) == 3


async def test_children_are_kept_as_long_as_their_parent_and_its_forks(sim):
    async def body(task):
        squares = await task.map(square, [2, 3])
        await task.step("later", int)
        await task.sleep(timedelta(days=3))
        return squares

    run = await start(body)
    assert await run.result() == [4, 9]
    child = ff.run((await children_of(run))[0].execution_id)
    assert await (await run.fork("later")).result() == [4, 9]
    assert done == {2: 1, 3: 1}
    await sim.advance(timedelta(days=2))
    for gone in (run, child):
        with pytest.raises(errors.ExecutionNotFound):
            await gone.view()


async def test_a_rollback_gets_past_finished_children_and_cancels_open_ones_first(sim):
    async def undo(task):
        done.update(await states(task))

    async def body(task):
        await task.map(square, [2, 3])
        await task.on_rollback("undo", undo, task)
        await task.call(slowly, 5)

    run = await start(body)
    await sim.settle()
    await run.cancel()
    assert (await run.wait()).public_state == "cancelled"
    assert done == {2: 1, 3: 1, "completed": 2, "cancelled": 1}


@pytest.mark.parametrize("replayed", ["slowly", "parent"])
async def test_errors_that_a_map_has_returned_stay_once_the_handler_has_gone_on(sim, replayed):
    async def body(task):
        for one in await task.map(slowly, [1, 2, 3], return_exceptions=True):
            if not isinstance(one, RunFailed):
                await task.step("pay", paid.append, one)
        await task.sleep(HOUR)
        await square(1)

    paid = []
    broken.add(1)
    run = await start(body)
    await (sim.advance(3.5 * HOUR) if replayed == "slowly" else run.wait())
    broken.clear()
    [failed] = [one async for one in ff.runs(kind=replayed, state="failed")]
    await failed.replay(keep_journal=replayed == "parent")
    await run.result()
    assert paid == [4, 9]


async def test_errors_that_have_ended_the_handler_at_once_are_replayed(sim):
    async def body(task):
        return sum(await task.map(square, [1, 2], return_exceptions=True))

    broken.add(1)
    run = await start(body)
    await run.wait()
    broken.clear()
    await run.replay(keep_journal=True)
    assert await run.result() == 5


@ff.handler
async def undoing_slowly(task: Task) -> str:
    await task.on_rollback("undo", task.sleep, HOUR)
    await task.sleep(HOUR)
    return "done"


async def test_a_child_that_is_still_rolling_back_is_replayed_afterwards(sim):
    run = await start(lambda task: task.call(undoing_slowly))
    await sim.settle()
    await run.cancel(rollback=False)  # it ends at once, and the child still rolls back
    await run.replay(keep_journal=True)
    assert await run.result() == "done"


async def test_a_cancelled_parent_does_not_go_on_from_the_end_of_its_cancelled_child(sim):
    async def body(task):
        await task.on_rollback("first", square, 1)
        await (await task.submit(slowly, 5)).wait()
        await task.on_rollback("never reached", square, 2)

    run = await start(body)
    await sim.settle()
    await run.cancel()
    await run.wait()
    assert done == {1: 1}


@pytest.mark.slow
async def test_the_next_try_of_a_step_gets_the_child_that_the_last_one_has_cancelled(sim):
    async def stumble(task):
        await task.sleep(HOUR)
        if not done[7]:
            raise ConnectionError

    async def both(task):
        try:
            return await task.gather(task.call(slowly, 3), task.step("stumble", stumble, task))
        except ConnectionError:
            await task.step("mend", square, 7)
            raise

    run = await start(lambda task: task.with_options(retries=2).step("both", both, task))
    assert await run.result() == [9, None]
    assert (await run.view()).total_attempt_count == 1


async def test_a_fork_submits_its_own_child_where_that_of_the_original_was_cancelled(sim):
    async def body(task):
        child = await task.submit(slowly, 3)
        await task.step("between", int)
        await task.step("check", square, 2)
        return await child.result()

    broken.add(2)
    run = await start(body)
    await run.wait()
    broken.clear()
    assert await (await run.fork("check")).result() == 9
    assert await states(run) == {"cancelled": 1}


@ff.handler
async def fickle(task: Task, on_replay: str) -> int:
    if task.attempt and on_replay == "fails":
        raise Fatal("not again")
    if task.attempt and on_replay == "waits":
        await task.wait_for_signal("never")
    return task.attempt


@pytest.mark.parametrize("on_replay", ["succeeds", "fails", "waits"])
async def test_a_parent_keeps_the_first_result_of_a_child_that_is_replayed(sim, on_replay):
    async def body(task):
        results = await task.map(fickle, [on_replay])
        await task.sleep(HOUR)
        return results

    run = await start(body)
    await sim.settle()
    [child] = await children_of(run)
    for _ in range(1 if on_replay == "waits" else 2):
        await ff.run(child.execution_id).replay()
        await sim.settle()
    assert await run.result() == [0]
