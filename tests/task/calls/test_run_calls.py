"""A handler's calls to other runs are journalled, and its waits for them are durable."""

import asyncio
import inspect
from collections import Counter
from contextlib import suppress
from datetime import timedelta

import pytest

from flowfabric import (
    Every,
    Fatal,
    FlowFabric,
    FlowRun,
    Run,
    RunFailed,
    Runs,
    SignalTimeout,
    SyncTask,
    Task,
    errors,
    sync,
)
from flowfabric.contracts.blocking import PauseExecutionArgs, UnpauseExecutionArgs
from flowfabric.contracts.executions import CreateExecutionArgs, ReplayExecutionArgs
from flowfabric.contracts.journal import ReadJournalArgs, RecordStepArgs
from flowfabric.contracts.limits import RESULT_BYTES_MAX
from flowfabric.contracts.signals import SendSignalArgs
from flowfabric.task.calls.run_calls import JournalledCalls
from flowfabric.testing import crash_at_each_step, simulate
from flowfabric.worker.runs import invocation
from tests.support.simulations import HttpSimulation, everywhere, exact_instants, on
from tests.worker.stage import settled, working

HOUR, DAY = timedelta(hours=1), timedelta(days=1)
done = Counter()
broken = set()
jobs = set()


@pytest.fixture(autouse=True)
def _fresh(monkeypatch):
    done.clear()
    broken.clear()
    jobs.clear()
    monkeypatch.setattr(HttpSimulation, "worker_roles", ("worker", "operator"))


@pytest.fixture
def ff():
    return with_helpers(FlowFabric("memory://"))


def with_helpers(ff):
    @ff.handler
    async def job(task: Task, hours: int) -> int:
        jobs.add(task.execution_id)
        await task.sleep(hours * HOUR)
        if hours in broken:
            raise Fatal("broken")
        await task.step("count", done.update, [hours])
        return hours

    @ff.handler
    async def listener(task: Task) -> list[str]:
        await task.note(phase="listening")
        heard = []
        with suppress(SignalTimeout):
            while True:
                got = await task.wait_for_signal("word", timeout=HOUR)
                heard.append(got.payload)
                await task.reply(got, len(heard))
        return heard

    @ff.handler
    async def asker(task: Task) -> list[bool]:
        return [bool(await task.wait_for_approval(of=["ana", "bo"])) for _ in range(2)]

    @ff.handler
    async def chatty(task: Task) -> None:
        async def chat():  # so many commands that the execution forgets a request id
            for number in range(10):
                await task.note(number=number)

        await task.step("chat", chat)

    @ff.handler
    async def export(size: int) -> bytes:
        return b"x" * size

    return ff


async def start(ff, body, **options):
    """Submit a handler that runs this function."""

    async def handler(task: Task):
        return await body(task)

    return await ff.submit(ff.handler(name="parent", **{"version": 1, **options})(handler))


async def names_in(ff, run):
    return [
        one.name for one in (await ff.engine.execute(ReadJournalArgs(execution_id=run.execution_id))).entries
    ]


# Every call. Each is made, then the handler sleeps for longer than ended runs are kept.


async def signals(ff, task, run):
    for word in ("a", "b", "a"):
        await run.signal("word", word)
    return await run.result()


async def asks(ff, task, run):
    return [await run.wait_for_note("phase"), await run.ask("word", "a"), await run.ask("word", "a")]


async def reads(ff, task, run):
    await task.sleep(1)
    link = await run.waitpoint_link("word", public_url="https://flows.example")
    seen = [await run.state(), (await run.view()).execution_kind, await run.notes(), await run.summary()]
    assert (await run.explain()).sentence
    assert await run.position() is None
    return [*seen, link.startswith("https://"), (await run.wait()).public_state]


async def cancels(ff, task, run):
    await run.cancel()
    return (await run.wait()).public_state


async def answers(ff, task, run):
    await task.sleep(1)
    await run.revoke("approval", "bo")
    await run.approve(by="ana")
    await task.sleep(1)
    await run.refuse(by="bo")
    return await run.result()


async def replays(ff, task, run):
    await run.wait()
    await run.replay()
    await task.sleep(1)
    return (await run.view()).generation


async def inspects_and_deletes(ff, task, run):
    await run.wait()
    seen = [[step.name for step in await run.steps()], len(await run.logs())]
    with suppress(errors.ExecutionNotEligible, errors.ExecutionNotTerminal):
        await run.delete()
    return seen


async def forks(ff, task, run):
    await run.wait()
    return await (await run.fork("count")).result()


async def refusals(ff, task, run):
    with pytest.raises(errors.ExecutionNotEligible):
        await run.waive()
    await run.wait()
    assert not await run.run_now()
    with pytest.raises(errors.ExecutionNotActive):
        await run.signal("late")
    return "refused"


async def timeouts(ff, task, run):
    began = await task.now()
    with pytest.raises(TimeoutError):
        await run.result(timeout=HOUR)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(3_600):
            await run.result()
    return [round((await task.now() - began) / 3_600_000), await run.result(timeout=2 * HOUR)]


METHODS = {
    signals: ("listener", None, ["a", "b", "a"], {}),
    reads: ("listener", None, ["suspended", "listener", {"phase": "listening"}, None, True, "completed"], {}),
    asks: ("listener", None, ["listening", 1, 2], {}),
    cancels: ("job", 1, "cancelled", {}),
    answers: ("asker", None, [True, False], {}),
    replays: ("chatty", None, 1, {}),
    inspects_and_deletes: ("job", 1, [["count"], 0], {1: 1}),
    forks: ("job", 1, 1, {1: 2}),
    refusals: ("job", 1, "refused", {1: 1}),
    timeouts: ("job", 3, [2, 3], {3: 1}),
}


async def by_key(ff, task, kind, value):
    assert not (await ff.submit(kind, value, idempotency_key=f"key of {kind}[0] > ")).duplicate
    return ff.run(idempotency_key=f"key of {kind}[0] > ")


async def by_id(ff, task, kind, value):
    return ff.run((await ff.submit(kind, value)).execution_id)


HANDLES = {
    "child": lambda _, task, kind, value: task.submit(kind, value),
    "detached": lambda _, task, kind, value: task.submit(kind, value, detach=True),
    "id": by_id,
    "key": by_key,
}


async def submits_many(ff, task):
    runs = await ff.submit_many("job", [2, 1, 2])
    return [*await asyncio.gather(*(run.result() for run in runs)), any(run.duplicate for run in runs)]


async def submits_a_flow(ff, task):
    flow = ff.flow("pair")
    first = flow.add("job", 1)
    flow.add("job", 2, after=first, name="last")
    run = await ff.submit_flow(flow)
    seen = [await run.state(), await run.result(), (await run.wait()).node_count, (await run.view()).sealed]
    return [*seen, await run.member(first).result(), [one.name async for one in run.members()], run.duplicate]


async def cancels_a_flow(ff, task):
    flow = ff.flow("one")
    flow.add("job", 1)
    run = await ff.submit_flow(flow, idempotency_key="flow")
    await ff.flow_run(run.flow_id).cancel()
    with pytest.raises(errors.FlowRunCancelled):
        await run.result()
    return run.duplicate


async def acts_in_bulk(ff, task):
    await ff.submit_many("job", [1, 1])
    found = ff.runs(kind="job", since=DAY)
    assert await found.cost("customer") == {}
    assert await found.waive() == await found.run_now() == 0
    counts = [await found.count(), await found.cancel(), await found.replay()]
    return counts + [await run.result() async for run in found]


async def reads_the_inbox(ff, task):
    await ff.submit("asker")
    await task.sleep(1)
    [approval] = [one async for one in ff.approvals()]
    await ff.run(approval.execution_id).cancel()
    return approval.of


async def triggers(ff, task):
    async def create():
        await ff.create_schedule("rare", Every(300 * DAY), "job", 1)

    await task.step("create", create)
    return await (await ff.schedule("rare").trigger()).result()


CALLS = {
    submits_many: ([2, 1, 2, False], {1: 1, 2: 2}),
    submits_a_flow: (["running", {"last": 2}, 2, True, 1, ["job", "last"], False], {1: 1, 2: 1}),
    cancels_a_flow: (False, {}),
    acts_in_bulk: ([2, 2, 2, 1, 1], {1: 2}),
    reads_the_inbox: (["ana", "bo"], {}),
    triggers: (1, {1: 1}),
}


def program(ff, use, handle=None):
    """A handler's body for a row of the tables, with its result and its effects."""

    async def body(task):
        if use in CALLS:
            result = await use(ff, task)
        else:
            result = await use(ff, task, await HANDLES[handle](ff, task, *METHODS[use][:2]))
        await task.sleep(3 * DAY)
        return result

    return body, *(CALLS.get(use) or METHODS[use][2:])


def test_the_tables_have_every_method():
    source = "".join(map(inspect.getsource, [*METHODS, *CALLS]))
    methods = [one for cls in (Run, FlowRun, Runs) for one in vars(cls).items() if one[0][0] != "_"]
    assert [
        name for name, one in methods if inspect.iscoroutinefunction(one) and f".{name}(" not in source
    ] == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(("use", "handle"), [(use, handle) for use in METHODS for handle in HANDLES])
async def test_a_method_acts_once_and_its_answer_outlives_the_run(ff, sim, use, handle):
    body, result, effects = program(ff, use, handle)
    assert (await (await start(ff, body)).result(), done) == (result, effects)


@pytest.mark.exhaustive
@pytest.mark.parametrize("use", [*METHODS, *CALLS])
async def test_a_crash_before_each_record_doubles_no_effect_and_changes_no_answer(ff, sim, use):
    crashed = set()

    def crash_before_each_record(command, is_done):
        is_call = isinstance(command, RecordStepArgs) and command.name.rpartition(" > ")[2].startswith("ff.")
        if is_call and not is_done and (command.name, command.ordinal) not in crashed:
            crashed.add((command.name, command.ordinal))
            sim._kill()

    sim._activity.on_worker_command = crash_before_each_record
    body, result, effects = program(ff, use, "id")
    assert (await (await start(ff, body)).result(), done.keys()) == (result, effects.keys())
    assert crashed
    assert len(jobs) <= max(sum(effects.values()), 1)


@pytest.mark.slow
async def test_a_child_gets_each_signal_once_wherever_the_worker_dies(ff):
    body, result, _ = program(ff, signals, "child")

    @ff.handler
    async def parent(task: Task):
        return await body(task)

    assert {
        crash.place: crash.result async for crash in crash_at_each_step(ff, parent) if crash.result != result
    } == {}


@pytest.mark.slow
@everywhere
async def test_calls_in_branches_act_once_on_every_store(ff, sim, sim_backend):
    uses = [signals, answers, forks, submits_a_flow]
    bodies, results, _ = zip(*(program(ff, use, "id") for use in uses), strict=True)
    crashed = set()

    def crash_before_each_kind_of_record(command, is_done):
        if isinstance(command, RecordStepArgs) and not is_done:
            method = command.name.rpartition(" > ")[2].split()[0]
            if method in {"ff.submit", "ff.run.signal", "ff.run.approve", "ff.run.fork"} - crashed:
                crashed.add(method)
                sim._kill()

    sim._activity.on_worker_command = crash_before_each_kind_of_record
    run = await start(ff, lambda task: task.gather(*(body(task) for body in bodies)))
    assert await run.result() == list(results)
    assert (len(crashed), len(jobs)) == (4, 4)


async def test_a_wait_holds_no_lease_and_no_place_of_a_quota(ff, simulating):
    async with simulating(ff, concurrency=1) as sim:
        await ff.create_quota("one", max_concurrent=1)

        async def body(task):
            return await (await ff.submit("job", 1, quota="one")).result()

        run = await start(ff, body, quota="one")
        assert await settled(sim, run) == "waiting_children"
        assert await run.result() == 1


async def test_a_handler_comes_back_once_for_a_run_that_takes_a_month(ff, sim):
    other = await ff.submit("job", 720)

    async def body(task):
        done["parent"] += 1
        return await other.result()

    assert (await (await start(ff, body)).result(), done["parent"]) == (720, 2)


@exact_instants
async def test_a_flow_that_is_cancelled_without_its_members_ends_the_wait(ff, sim):
    flow = ff.flow("one")
    flow.add("job", 720)
    flow_run, began = await ff.submit_flow(flow), sim.now

    async def body(task):
        return (await flow_run.wait()).public_flow_state

    run = await start(ff, body)
    await sim.advance(600)
    await flow_run.cancel(policy="cancel_flow_only")
    assert await run.result() == "cancelled"
    assert sim.now - began == HOUR


@on("memory", "http")
@pytest.mark.parametrize("handle", ["detached", "id"])
async def test_the_largest_result_is_recorded_after_a_crash_between_its_parts(ff, sim, handle):
    def crash_behind_the_first_part(command, is_done):
        if is_done and getattr(command, "name", "").endswith(" part") and not done["crashes"]:
            done["crashes"] += 1
            sim._kill()

    async def body(task):
        result = await (await HANDLES[handle](ff, task, "export", RESULT_BYTES_MAX)).result()
        await task.sleep(3 * DAY)
        return len(result)

    sim._activity.on_worker_command = crash_behind_the_first_part
    assert (await (await start(ff, body)).result(), done["crashes"]) == (RESULT_BYTES_MAX, 1)


async def test_a_run_that_a_step_has_found_by_its_key_is_known_after_retention(ff, sim):
    await ff.submit("job", 1, idempotency_key="key")

    async def body(task):
        run = ff.run(idempotency_key="key")
        await task.step("look", run.state)
        result = await run.result()
        await task.sleep(3 * DAY)
        return result

    assert await (await start(ff, body)).result() == 1


@pytest.mark.slow
async def test_submissions_keep_their_order_and_a_fresh_replay_repeats_them(ff, simulating):
    @ff.handler
    async def count(number: int) -> None:
        order.append(number)

    async def body(task):
        await ff.submit_many(count, range(5))
        for number in range(5, 9):
            await ff.submit(count, number)

    order = []
    async with simulating(ff, concurrency=1) as sim:
        run = await start(ff, body)
        for keep_journal in (True, False):
            await sim.settle()
            await run.replay(keep_journal=keep_journal)
        await sim.settle()
    assert order == 2 * list(range(9))


async def test_a_replay_is_not_repeated_after_a_crash_however_long_the_handler_is_away(ff, sim):
    other = await ff.submit("chatty")
    await other.wait()

    async def body(task):
        if task.attempt:
            await task.step("away", other.wait)
        await other.replay()

    def crash_behind_the_replay(command, is_done):
        if is_done and isinstance(command, ReplayExecutionArgs) and not done["crashes"]:
            done["crashes"] += 1
            sim._kill()

    sim._activity.on_worker_command = crash_behind_the_replay
    await (await start(ff, body)).result()
    assert ((await other.view()).generation, done["crashes"]) == (1, 1)


@pytest.mark.slow
@pytest.mark.parametrize("command", [CreateExecutionArgs, SendSignalArgs])
async def test_an_answer_that_the_store_loses_reaches_no_handler_and_doubles_nothing(ff, sim, command):
    def lose_one_answer(sent, is_done):
        if is_done and isinstance(sent, command) and not done["lost"]:
            done["lost"] += 1
            raise errors.StoreTimeout

    sim._activity.on_worker_command = lose_one_answer
    body, result, _ = program(ff, signals, "id")
    run = await start(ff, body)
    await sim.settle()
    assert (await ff.runs(kind="listener").count(), await run.result(), done["lost"]) == (1, result, 1)


# Failures and timeouts


@pytest.mark.slow
@pytest.mark.parametrize("handle", HANDLES)
async def test_a_retry_waits_again_for_a_result_that_timed_out(ff, sim, handle):
    async def body(task):
        return await (await HANDLES[handle](ff, task, "job", 3)).result(timeout=2 * HOUR)

    assert (await (await start(ff, body, retries=1)).result(), done) == (3, {3: 1})


@pytest.mark.parametrize("handle", HANDLES)
@pytest.mark.parametrize(("hours", "outcome"), [(1, 1), (3, "late")])
async def test_a_timeout_is_judged_by_the_time_of_the_end_however_late_the_handler_comes_back(
    ff, sim, handle, hours, outcome
):
    async def body(task):
        try:
            return await (await HANDLES[handle](ff, task, "job", hours)).result(timeout=2 * HOUR)
        except TimeoutError:
            return "late"

    run = await start(ff, body)
    await sim.settle()
    await ff.engine.execute(PauseExecutionArgs(execution_id=run.execution_id))
    await sim.advance(4 * HOUR)
    await ff.engine.execute(UnpauseExecutionArgs(execution_id=run.execution_id))
    assert await run.result() == outcome


@pytest.mark.slow
async def test_the_next_try_of_a_step_waits_again_for_a_child(ff, sim):
    async def body(task):
        async def wait():
            return await (await task.submit("job", 3)).result(timeout=2 * HOUR)

        return await task.with_options(retries=1).step("wait", wait)

    assert await (await start(ff, body)).result() == 3


@pytest.mark.slow
async def test_asyncio_orders_and_times_out_waits_for_runs_and_children(ff, sim):
    async def body(task):
        runs = await asyncio.gather(*(ff.submit("job", hours) for hours in (3, 1, 2)))
        order = [await one for one in asyncio.as_completed([run.result() for run in runs])]
        began = await task.now()
        for wait in (lambda: task.call("job", 4), lambda: task.map("job", [4, 4])):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(wait(), 3_600)
        return order, round((await task.now() - began) / 3_600_000)

    assert await (await start(ff, body)).result() == [[1, 2, 3], 2]


@pytest.mark.parametrize(("is_caught", "outcome"), [(True, "failed"), (False, 1)])
async def test_a_failure_is_final_only_if_the_handler_has_gone_on(ff, sim, is_caught, outcome):
    broken.add(1)
    other = await ff.submit("job", 1)

    async def body(task):
        with suppress(*[RunFailed] * is_caught):
            return await other.result()
        await task.sleep(1)
        assert not broken
        return "failed"

    run = await start(ff, body)
    await run.wait()
    broken.clear()
    await other.replay()
    await run.replay(keep_journal=True)
    assert await run.result() == outcome


@pytest.mark.slow
async def test_leaving_the_worker_sends_nothing_from_a_finally_block(ff, sim):
    async def watch(run):
        try:
            return await run.result()
        finally:
            with suppress(errors.ExecutionNotActive):
                await run.cancel()

    async def body(task):
        return await asyncio.gather(*map(watch, await ff.submit_many("job", [1, 2])))

    assert await (await start(ff, body)).result() == [1, 2]


# What is not journalled


async def test_a_step_waits_on_the_worker_and_is_not_begun_again(ff, simulating):
    async def submit_and_wait():
        done["step"] += 1
        return await (await ff.submit("job", 1)).result()

    async with simulating(ff, concurrency=1) as sim:
        run = await start(ff, lambda task: task.step("both", submit_and_wait))
        assert await settled(sim, run) == "active"
        assert (await run.result(), done["step"], await names_in(ff, run)) == (1, 1, ["both"])


async def test_streams_leave_no_entries(ff, sim):
    await ff.submit("export", 1, idempotency_key="key")

    async def body(task):
        frames = [frame async for frame in ff.run(idempotency_key="key").stream()]
        return frames, [update.name async for update in ff.run(idempotency_key="key").follow()][-1]

    run = await start(ff, body)
    assert (await run.result(), await names_in(ff, run)) == ([[], "ended"], [])


async def test_a_task_that_outlives_its_handler_still_submits(ff, sim):
    async def later():
        await has_ended.wait()
        return await ff.submit("job", 1)

    async def body(task):
        left.append(asyncio.create_task(later()))

    has_ended, left = asyncio.Event(), []
    await (await start(ff, body)).result()
    has_ended.set()
    assert await (await left[0]).result() == 1


# Plain handlers, other event loops and other stores


@pytest.mark.slow
def test_a_plain_handler_journals_the_calls_of_a_blocking_app():
    ff = with_helpers(sync.FlowFabric("memory://"))

    @ff.handler(version=1, quota="one")
    def parent(task: SyncTask):
        child, other = task.submit("listener"), ff.submit("listener", quota="one")
        task.gather(lambda: child.signal("word", "a"), lambda: other.signal("word", "b"))
        flow = ff.flow("one")
        flow.add("job", 2)
        flow_run, [job] = ff.submit_flow(flow), ff.submit_many("job", [3])
        with pytest.raises(TimeoutError):
            job.result(timeout=HOUR)
        seen = [child.result(), other.result(), flow_run.result(), job.wait().public_state]
        seen += [[one.name for one in flow_run.members()], [run.state() for run in ff.runs(kind="job")]]
        task.sleep(3 * DAY)
        return seen

    ff.on_start(lambda: ff.create_quota("one", max_concurrent=1))
    with simulate(ff, concurrency=1):
        assert ff.submit(parent).result() == [
            ["a"],
            ["b"],
            {"job": 2},
            "completed",
            ["job"],
            ["completed"] * 2,
        ]
    assert done == {2: 1, 3: 1}


@pytest.mark.slow
@pytest.mark.parametrize(("count", "state"), [(1, "waiting_children"), (2, "active")])
async def test_a_plain_handler_may_call_from_an_event_loop_of_its_own(ff, simulating, count, state):
    async def submit_and_wait():
        return await (await ff.submit("job", 1)).result()

    async def all_of_them():
        return (
            [await submit_and_wait()]
            if count == 1
            else await asyncio.gather(submit_and_wait(), submit_and_wait())
        )

    @ff.handler
    def parent(task: SyncTask):
        results = asyncio.run(all_of_them())
        task.sleep(3 * DAY)
        return results

    async with simulating(ff, concurrency=1) as sim:
        run = await ff.submit(parent)
        while await ff.runs(kind="job").count() < count:
            await asyncio.sleep(0.01)
        assert await settled(sim, run) == state
        await sim.advance(HOUR)
        assert (await run.result(), done) == ([1] * count, {1: count})


@pytest.mark.slow
async def test_a_run_in_another_store_is_polled(ff, sim):
    with sync.FlowFabric("memory://") as other_app:
        other = other_app.submit("nobody has it")

        @ff.handler
        def parent(task: SyncTask):
            other.signal("word")
            return other.wait().public_state

        run, began = await ff.submit(parent), sim.now
        await sim.advance(2)
        assert await run.state() == "delayed"
        other.cancel()
        assert await run.result() == "cancelled"
        assert sim.now - began < timedelta(seconds=3)


async def test_an_async_handler_may_block_its_loop_with_a_call(ff):
    with sync.FlowFabric("memory://") as other_app:
        async with ff, working(ff):

            async def body(task):
                return other_app.submit("nobody has it").state()

            assert await (await start(ff, body)).result(timeout=60) == "waiting"


# Deployments


@pytest.fixture
def old_release(monkeypatch):
    """Until this is undone, workers begin journals of format 2, without entries for calls to other runs."""
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 2)
    monkeypatch.setattr(invocation, "JournalledCalls", lambda _: None)
    return monkeypatch


@pytest.mark.central
@pytest.mark.parametrize("end", ["completed", "cancelled"])
async def test_an_execution_of_an_earlier_release_goes_on_and_rolls_back(ff, sim, old_release, end):
    async def body(task):
        run = await ff.submit("job", 1, idempotency_key="key")
        await asyncio.gather(run.result(), run.state(), run.state())
        await task.on_rollback("undo", done.update, ["undone"])
        await task.step("between", done.update, ["between"])
        await task.sleep(2 * HOUR)

    run = await start(ff, body)
    await sim.advance(2 * HOUR)
    old_release.setattr(invocation, "JournalledCalls", JournalledCalls)
    if end == "cancelled":
        await run.cancel()
    view = await run.wait()
    assert (view.public_state, done) == (end, {1: 1, "between": 1} | ({"undone": 1} if view.rollback else {}))
    assert bool(view.rollback) == (end == "cancelled")


@pytest.mark.slow
@pytest.mark.parametrize("end", ["completed", "cancelled"])
async def test_a_journal_of_format_3_gets_past_a_change_of_settings(ff, sim, old_release, end):
    async def body(task):
        await ff.create_budget("team", hard={"tokens": 1})
        await task.on_rollback("undo", done.update, ["undone"])
        await task.step("between", done.update, ["between"])
        await task.sleep(2 * HOUR)

    old_release.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 3)
    run = await start(ff, body)
    await sim.advance(HOUR)
    old_release.setattr(invocation, "JournalledCalls", JournalledCalls)
    await sim.crash()
    if end == "cancelled":
        await run.cancel()
    assert (await run.wait()).public_state == end
    assert done == {"between": 1} | ({"undone": 1} if end == "cancelled" else {})


@pytest.mark.slow
async def test_a_fork_signals_the_child_that_it_has_submitted_again(ff, sim):
    async def body(task):
        child = await task.submit("listener")
        await child.signal("word", "a")
        await task.step("before", int)
        await task.step("check", lambda: 1 / (not broken))
        return await child.result()

    broken.add(1)
    run = await start(ff, body)
    await run.wait()
    broken.clear()
    assert await (await run.fork("check")).result() == ["a"]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["call", "submit", "map", "ff.submit"])
async def test_results_that_would_reach_other_inputs_hold_the_handler_back(ff, sim, how, caplog):
    async def body(task):
        if how == "map":
            await task.map("job", items)
        for item in items if how != "map" else ():
            await {"call": task.call, "submit": task.submit, "ff.submit": ff.submit}[how]("job", item)
        await task.wait_for_signal("go")

    items = [1, 2]
    run = await start(ff, body, version=None, strict=False)
    await sim.advance(4 * HOUR)
    items.reverse()
    await run.signal("go")
    assert await settled(sim, run) != "completed"
    assert "is held back" in caplog.text
    items[:] = [5, 6]  # other inputs alone prove nothing
    await run.result()
    assert done == {1: 1, 2: 1}


@pytest.mark.slow
async def test_a_waiter_notices_at_once_that_the_pending_members_of_a_flow_are_cancelled(ff, sim):
    @ff.handler
    async def link(task: Task, seconds: int) -> None:
        await task.sleep(seconds)

    @ff.handler
    async def wait(task: Task, flow_id: str) -> str:
        return (await ff.flow_run(flow_id).wait()).public_flow_state

    flow, last = ff.flow("chain"), ()
    for seconds in (10, 10, 86_400, 10):
        last = flow.add(link, seconds, after=last)
    for _ in range(4):
        flow.add(link, 1)
    flow_run = await ff.submit_flow(flow)
    waiter = await ff.submit(wait, flow_run.flow_id, delay=5)
    await sim.advance(60)
    await flow_run.cancel(policy="cancel_pending")
    cancelled_at = sim.now
    assert await waiter.result() == "cancelled"
    assert (sim.now - cancelled_at).total_seconds() < 60
