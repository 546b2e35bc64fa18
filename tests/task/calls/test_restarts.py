"""A restart empties the journal and replaces the input. To everyone outside, it is the same open run."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest

from flowfabric import (
    Fatal,
    FlowFabric,
    ReceivedSignal,
    RunFailed,
    SignalTimeout,
    SyncTask,
    Task,
    errors,
    sync,
)
from flowfabric.audit import audit
from flowfabric.contracts import ExecutionPolicy, PauseExecutionArgs
from flowfabric.testing import crash_at_each_step, simulate
from tests.support.codecs import CLASSIFIED, EncryptClassified
from tests.support.simulations import everywhere, on, on_each_store

DAY = 86_400


async def chat(task: Task, heard: list[str]) -> list[str]:
    got = await task.wait_for_signal("say", payload_type=str)
    await task.reply(got, len(heard))
    await task.emit("turn", str(len(heard)))
    await task.note(**{f"turn_{len(heard)}": True})
    return heard if got.payload == "bye" else await task.restart([*heard, got.payload])


async def nap(task: Task, seconds: int) -> int:
    await task.sleep(seconds)
    return seconds


@pytest.fixture
def ff():
    ff = FlowFabric("memory://", codec=EncryptClassified(), strict=True)
    ff.handler(signals=["say"])(chat)
    ff.handler(nap)
    return ff


def fail_once(seen, key):
    if key not in seen:
        seen.append(key)
        raise ConnectionError


@on_each_store
async def test_signals_notes_frames_and_the_key_outlast_the_rounds(ff, sim):
    run = await ff.submit("chat", [], idempotency_key="chat")
    for _ in range(2):
        for word in ("a", CLASSIFIED):
            await run.signal("say", word, idempotency_key=word[0])
        await sim.advance(60)
    assert (await ff.submit("chat", [], idempotency_key="chat")).execution_id == run.execution_id
    assert (await run.steps(), len(await run.notes())) == ([], 2)
    assert CLASSIFIED not in repr((await sim.engine.store.load([f"payload/{run.execution_id}"])).rows)
    assert (await run.ask("say", "bye"), await run.result()) == (2, ["a", CLASSIFIED])
    assert [frame.payload async for frame in run.stream()] == [b"0", b"1", b"2"]


@pytest.mark.slow
def test_each_round_has_its_own_step_keys_retries_and_compensations():
    ff, keys, ended = sync.FlowFabric("memory://", strict=True), [], []

    @ff.handler(retries=1)
    def job(task: SyncTask, number: int):
        task.on_rollback("undo", ended.append, f"undo {number}")
        task.on_end("end", lambda: ended.append(task.ending.state))
        task.step("work", lambda: fail_once(keys, task.step_key))
        if number == 2:
            raise Fatal("enough")
        return task.restart(number + 1)

    with simulate(ff), pytest.raises(RunFailed, match="enough"):
        ff.submit(job, 0).result()
    assert (len(keys), ended) == (3, ["completed", "completed", "failed", "undo 2"])


@everywhere
@pytest.mark.parametrize("states", [[1, 2, 3], [1, None, 3], [1, 1, "fail"], [1, None, "fail"], [1, 2, None]])
async def test_a_round_stores_its_state_and_keeps_the_lock(ff, sim, states):
    seen = []

    @ff.handler(lock="door")
    async def job(task: Task, states: list):
        await task.step("see", seen.append, await task.state())
        await task.set_state(states[0])
        await task.sleep(5)
        if states[0] == "fail":
            raise Fatal("broken")
        return await task.restart(states[1:]) if states[1:] else None

    for run in [await ff.submit(job, one) for one in ([0], states, [None])]:
        await run.wait()
    await sim.advance(60)
    assert seen == [None, 0, *states[:2], states[1 if "fail" in states else 2]]
    assert not await sim.engine.store.list_keys("lock_state/")


@pytest.mark.slow
async def test_a_reply_is_given_while_its_key_is_known(ff, sim):
    run = await ff.submit("chat", [])
    for _ in range(2):
        assert await run.ask("say", "a", idempotency_key="a") == 0
        await sim.advance(3 * DAY)
    assert await asyncio.gather(*(run.ask("say", "b") for _ in range(5))) == [1, 2, 3, 4, 5]
    await sim.advance(DAY - 60)
    assert await run.ask("say", "a", idempotency_key="a") == 0
    await sim.advance(2 * DAY)
    assert await run.ask("say", "a", idempotency_key="a") == 6


@pytest.mark.slow
async def test_a_later_round_answers_a_request_from_its_input(ff, sim):
    @ff.handler
    async def desk(task: Task, left: int, got: ReceivedSignal[str] | None = None):
        got = got or await task.wait_for_signal("say")
        await task.sleep(DAY)
        return await (task.restart(desk.bind(left - 1, got)) if left else task.reply(got, got.payload))

    assert await (await ff.submit(desk.bind(3))).ask("say", "late") == "late"


@pytest.mark.slow
async def test_no_crash_changes_the_rounds(ff):
    @ff.handler(lock="sum")
    async def job(task: Task, left: int):
        total = (await task.state(int) or 0) + await task.call("nap", left)
        await task.set_state(total)
        await task.on_end("end", int)
        return await task.restart(left - 1) if left else total

    assert {crash.result async for crash in crash_at_each_step(ff, job, 2)} == {3}


@pytest.mark.central
@pytest.mark.parametrize("act", ["cancel", "cancel at once", "deadline", "pause"])
async def test_a_request_during_on_end_applies_to_the_next_round(ff, sim, act):
    seen = []

    @ff.handler(deadline=30 if act == "deadline" else None)
    async def job(task: Task, number: int):
        await task.step("begin", seen.append, number)
        await task.on_end("last", seen.append, "ended")
        await task.on_end("slow", task.sleep, 60)
        return await task.restart(number + 1)

    run = await ff.submit(job, 0)
    await sim.advance(10)
    if act == "pause":
        await ff.engine.execute(PauseExecutionArgs(execution_id=run.execution_id, reason="wait"))
    elif act != "deadline":
        await run.cancel(rollback=act == "cancel")
    await sim.advance(600)
    state = {"deadline": "expired", "pause": "waiting"}.get(act, "cancelled")
    assert (await run.state(), seen) == (state, [0] if act in ("cancel at once", "pause") else [0, "ended"])


@pytest.mark.slow
async def test_a_replay_and_a_fork_apply_to_the_current_round(ff, sim):
    keys = []

    @ff.handler
    async def job(task: Task, number: int):
        await task.step("first", lambda: keys.append(task.step_key))
        await task.step("second", int)
        return await task.restart(number + 1) if number < 2 else await task.call("nap", number)

    run = await ff.submit(job, 0)
    assert (await run.result(), await (await run.fork("second")).result()) == (2, 2)
    for options, count in (({"keep_journal": True}, 3), ({}, 4), ({"input": 0}, 7)):
        await run.replay(**{"keep_journal": False, **options})
        assert (await run.result(), len(keys), len(set(keys))) == (2, count, count)


async def in_step(task):
    return await task.step("inner", task.restart, 1)


async def in_branch(task):
    return await asyncio.create_task(task.restart(1))


async def with_child(task):
    await task.submit("nap", 5)
    return await task.restart(1)


REFUSED = [
    (in_step, "inside a step"),
    (in_branch, "or a branch"),
    (with_child, "detach=True"),
    (lambda task: task.restart(10), "the lock '1'"),
    (lambda task: task.restart("text"), "int"),
]


@pytest.mark.central
@on("memory", "http")
@pytest.mark.parametrize(("body", "cause"), REFUSED)
async def test_a_refusal_can_be_caught_and_is_the_same_in_a_rerun(ff, sim, body, cause):
    @ff.handler(lock=lambda number: number // 10)
    async def job(task: Task, number: int):
        try:
            return "restarted" if number else await body(task)
        except errors.InvalidInput as error:
            await task.sleep(60)
            return str(error)

    assert cause in await (await ff.submit(job, 0)).result()


async def cancels_child(task):
    await (await task.submit("nap", DAY)).cancel()


async def gives_up_on_child(task):
    with suppress(TimeoutError):
        await asyncio.wait_for(task.call("nap", DAY), 5)


@pytest.mark.parametrize(
    "body",
    [
        cancels_child,
        gives_up_on_child,
        lambda task: task.submit("nap", DAY, detach=True),
        lambda task: task.race(task.call("nap", DAY), task.sleep(5)),
    ],
)
async def test_a_detached_or_cancelled_child_is_no_obstacle(ff, sim, body):
    @ff.handler
    async def job(task: Task, left: int):
        await body(task)
        return await task.restart(left - 1) if left else "done"

    assert await (await ff.submit(job, 2)).result() == "done"


async def test_a_restart_that_is_not_returned_fails_the_run(ff, sim):
    @ff.handler
    async def job(task: Task):
        await task.restart()

    with pytest.raises(RunFailed, match="Put `return`"):
        await (await ff.submit(job)).result()


@pytest.mark.slow
@on_each_store
@pytest.mark.parametrize("pause", [0, 5])
async def test_a_background_listener_loses_no_signal(ff, sim, pause):
    @ff.handler
    async def job(task: Task, heard: list[int]):
        arrived = asyncio.Event()

        async def listen():
            while True:
                heard.append((await task.wait_for_signal("say")).payload)
                arrived.set()

        if heard[-1:] == [11]:
            return heard
        async with asyncio.TaskGroup() as group:
            group.create_task(listen())
            await arrived.wait()
            await task.step("work", int)
            return await task.restart(heard)

    run = await ff.submit(job, [])
    for number in range(12):
        await run.signal("say", number)
        if pause and number % 3 == 0:
            await sim.advance(pause)
    assert await run.result() == list(range(12))


async def test_the_limit_of_signals_counts_each_round(ff, sim):
    run = await ff.submit("chat", [], policy=ExecutionPolicy(max_signals_per_execution=2))
    assert [await run.ask("say", "a") for _ in range(5)] == list(range(5))


@pytest.mark.slow
@on_each_store
async def test_the_records_do_not_grow_with_the_rounds(ff, sim):
    failed, counts = [], []

    @ff.handler(retries=1)
    async def job(task: Task, number: int):
        got = await task.wait_for_signal("say")
        if got.payload:
            return (await task.wait_for_signal("early")).payload
        with suppress(SignalTimeout):
            await task.wait_for_signal("none", timeout=1, waitpoint=await task.create_waitpoint("none"))
        await task.step("work", fail_once, failed, number)
        await task.submit("nap", 0, detach=True)
        await task.reply(got, await task.call("nap", 1))
        await task.sleep(1)
        return await task.restart(number + 1)

    run, store = await ff.submit(job, 0), sim.engine.store
    await run.signal("early", "kept")
    for keys in ("abc", "defgh"):
        for key in keys:
            await run.ask("say", idempotency_key=key)
        await sim.advance(40 * DAY)
        owned = await store.list_owned(run.execution_id, limit=1_000) + await store.list_keys("execution/")
        counts.append(Counter(key.partition("/")[0] for key in owned))
    assert counts[0] == counts[1]
    assert not (await audit(sim.engine)).violations
    await run.signal("say", "bye")
    assert await run.result() == "kept"


@pytest.mark.central
@pytest.mark.parametrize(("work_s", "outcome"), [(1, "['a']"), (100, "still handling a signal")])
async def test_an_idle_listener_is_cancelled_and_a_busy_one_refuses_the_restart(ff, sim, work_s, outcome):
    @ff.handler
    async def job(task: Task, heard: list[str]):
        async def listen():
            while True:
                await task.race(task.wait_for_signal("say"), task.wait_for_signal("other"))
                await task.sleep(work_s)
                heard.append("a")

        if heard:
            return heard
        async with asyncio.TaskGroup() as group:
            group.create_task(listen())
            await task.sleep(10)
            return await task.restart(heard)

    run = await ff.submit(job, [])
    await run.signal("say")
    view = await run.wait()
    assert outcome in (view.failure_reason or str(await run.result()))


async def test_a_replay_frees_only_the_keys_of_the_signals_that_it_discards(ff, sim):
    failed = []

    @ff.handler
    async def job(task: Task, heard: str):
        word = (await task.wait_for_signal("say")).payload
        await task.note(**{word: 1})
        if word == "b":
            await task.step("work", fail_once, failed, word)
        return heard if word == "d" else await task.restart(heard + word)

    run = await ff.submit(job, "")
    for word in "abc":
        await run.signal("say", word, idempotency_key=word)
    await run.wait()
    await run.replay(keep_journal=False)
    for word in "abcbd":
        await run.signal("say", word, idempotency_key=word)
    assert (await run.result(), sorted(await run.notes())) == ("acb", list("abcd"))


@pytest.mark.central
@pytest.mark.parametrize("cause", ["flow", "budget"])
async def test_a_flow_and_a_budget_cancel_a_run_between_rounds(ff, sim, cause):
    await ff.create_budget("money", hard={"cents": 5}, on_hard_limit="cancel")

    @ff.handler(budgets=["money"])
    async def job(task: Task, cents: int):
        if cents:
            return await task.report_usage(cents=cents)
        await task.on_end("slow", task.sleep, 60)
        return await task.restart(0)

    flow = ff.flow("one")
    member = flow.add(job, 0)
    run = await ff.submit_flow(flow)
    await sim.advance(10)
    await (run.cancel() if cause == "flow" else ff.submit(job, 9))
    await sim.advance(600)
    assert await run.member(member).state() == "cancelled"


async def test_a_replay_finishes_on_end_and_restarts_with_the_stored_state(ff, sim):
    failed = []

    @ff.handler(lock="door")
    async def job(task: Task, left: int):
        await task.set_state(count := (await task.state(int) or 0) + 1)
        await task.with_options(retries=0).on_end("end", lambda: fail_once(failed, "end"))
        return await task.restart(left - 1) if left else count

    run = await ff.submit(job, 2)
    assert (await run.wait()).failure_category == "rollback_failed"
    await run.replay(keep_journal=True)
    assert await run.result() == 3


async def test_every_round_has_the_same_upstream_results(ff, sim):
    @ff.handler(retries=1, backoff=60)
    async def job(task: Task, seen: list):
        if seen and not task.attempt:
            raise ConnectionError
        seen = [*seen, *(await task.inputs()).values()]
        return seen if seen[1:] else await task.restart(seen)

    flow = ff.flow("two")
    last = flow.add(job, [], after=(first := flow.add("nap", 1)))
    run = await ff.submit_flow(flow)
    await sim.advance(10)
    await run.member(first).replay(input=2, keep_journal=False)
    assert await run.member(last).result() == [1, 1]


async def test_a_run_of_format_5_has_the_current_format_after_a_restart(ff, sim, monkeypatch):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 5)

    @ff.handler
    async def formats(task: Task, seen: list[int]) -> list[int]:
        found = [*seen, task._runtime.claim.journal_format]
        return found if seen else await task.restart(found)

    assert await (await ff.submit(formats, [])).result() == [5, 7]
