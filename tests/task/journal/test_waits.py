"""A handler waits for everything at once that its branches have reached, and leaves nothing half done."""

import asyncio
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from flowfabric import FixedBackoff, FlowFabric, Retry, SignalTimeout
from flowfabric.contracts.conditions import Single
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.contracts.policy import TimeoutBehavior
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.suspensions import FreshWaitpoint, ListPendingWaitpointsArgs
from flowfabric.engine.ids import new_waitpoint_id
from flowfabric.task import SyncTask, Task
from flowfabric.task.journal import waits
from tests.support.polling import until
from tests.support.simulations import exact_instants
from tests.worker.stage import ended, run_once, settled, until_state, working

AT_ONCE = FixedBackoff(delay_ms=0)


async def asked_for(app: FlowFabric, run: Any) -> list[str]:
    """The signals that an execution waits for."""
    page = await app.engine.execute(ListPendingWaitpointsArgs(execution_id=run.execution_id))
    return sorted(name for entry in page.entries for name in entry.required_signal_names)


async def test_each_of_several_waits_can_be_answered_first(app: FlowFabric) -> None:
    names = ["legal", "finance", "sales"]

    @app.handler
    async def sign(task: Task) -> dict[str, Any]:
        async def ask(name: str) -> Any:
            return (await task.wait_for_signal(name)).payload

        async with asyncio.TaskGroup() as group:
            in_group = group.create_task(ask(names[0]))
            others = group.create_task(asyncio.wait([asyncio.create_task(ask(name)) for name in names[1:]]))
        answers = [in_group.result(), *(sorted(one.result() for one in others.result()[0]))]
        return dict(zip(names, answers, strict=True))

    async with working(app, concurrency=1):
        run = await app.submit(sign)
        for name, *others in (["finance", "legal", "sales"], ["sales", "legal"], ["legal"]):
            await until_asked_for(app, run, name, *others)
            await run.signal(name, name)
        assert await run.result(timeout=60) == {"legal": "legal", "finance": "finance", "sales": "sales"}


async def until_asked_for(app: FlowFabric, run: Any, *names: str) -> None:
    async def is_asked_for() -> bool:
        return await run.state() is PublicState.SUSPENDED and await asked_for(app, run) == sorted(names)

    await until(is_asked_for)


async def test_a_step_beside_a_wait_is_recorded_before_the_handler_leaves(ff, sim) -> None:
    rendered: list[str] = []
    may_end = asyncio.Event()

    async def render(page: str) -> str:
        await may_end.wait()
        rendered.append(page)
        return page

    @ff.handler
    async def publish(task: Task) -> list[Any]:
        page, go, _ = await asyncio.gather(
            task.step("render", render, "title"), task.wait_for_signal("go"), task.sleep(0.01)
        )
        return [page, go.payload]

    run = await ff.submit(publish)
    await until(lambda: asked_for(ff, run))
    assert await run.state() is PublicState.ACTIVE
    may_end.set()
    assert await settled(sim, run) is PublicState.SUSPENDED
    await run.signal("go", 1)
    assert await run.result() == ["title", 1]
    assert rendered == ["title"]


async def test_a_signal_stops_a_long_step_at_once(ff, sim) -> None:
    begun = asyncio.Event()

    async def think() -> str:
        begun.set()
        await asyncio.Event().wait()
        return "never"

    @ff.handler(retries=1, backoff=AT_ONCE)
    async def agent(task: Task) -> str:
        thought = asyncio.create_task(task.step("think", think))
        stop = asyncio.create_task(task.wait_for_signal("stop"))
        done, _ = await asyncio.wait([thought, stop], return_when=asyncio.FIRST_COMPLETED)
        thought.cancel()
        answer = await task.step("say", lambda: f"stopped by {stop.result().payload}" if stop in done else "")
        if task.attempt == 0:
            raise Retry("again")
        return answer

    run = await ff.submit(agent)
    await begun.wait()
    await run.signal("stop", "ana")
    assert await run.result() == "stopped by ana"


async def test_a_wait_that_was_given_up_takes_no_signal_from_the_next_one(ff, sim) -> None:
    @ff.handler
    async def twice(task: Task) -> Any:
        first = asyncio.create_task(task.wait_for_signal("go"))
        await asyncio.wait(
            [first, asyncio.create_task(task.sleep(0.02))], return_when=asyncio.FIRST_COMPLETED
        )
        first.cancel()
        await task.step("between", int)
        return (await task.wait_for_signal("go")).payload

    run = await ff.submit(twice)
    await sim.advance(1)
    assert await recorded(ff, run, "between")
    await run.signal("go", "for the second")
    assert await run.result() == "for the second"


async def recorded(app: FlowFabric, run: Any, name: str) -> bool:
    page = await app.engine.execute(ReadJournalArgs(execution_id=run.execution_id))
    return name in [entry.name for entry in page.entries]


@exact_instants
async def test_a_wait_beside_others_keeps_its_first_deadline(ff, sim) -> None:
    begun = sim.now

    @ff.handler
    async def patient(task: Task) -> list[str]:
        async def ask(name: str, timeout: float | None) -> str:
            try:
                return str((await task.wait_for_signal(name, timeout=timeout)).payload)
            except SignalTimeout:
                return "late"

        return list(await asyncio.gather(ask("a", 300), ask("b", None), ask("c", None)))

    run = await ff.submit(patient)
    for name in ("b", "c"):
        assert await settled(sim, run) is PublicState.SUSPENDED
        await sim.advance(100)
        await run.signal(name, name)
    assert await run.result() == ["late", "b", "c"]
    assert (sim.now - begun).total_seconds() == 300


async def test_the_handler_does_not_receive_the_exception_that_suspends_its_branches(ff, sim) -> None:
    seen: list[Any] = []

    @ff.handler
    async def collecting(task: Task) -> Any:
        found = await asyncio.gather(
            task.wait_for_signal("a"), task.wait_for_signal("b"), return_exceptions=True
        )
        seen.append(found)
        return len(found)

    run = await ff.submit(collecting)
    for name in ("b", "a"):
        assert await settled(sim, run) is PublicState.SUSPENDED
        await run.signal(name)
    assert await run.result() == 2
    assert [one.name for one in seen[0]] == ["a", "b"]


async def test_a_wait_inside_of_a_step_lets_the_handler_leave(app: FlowFabric) -> None:
    runs: Counter[str] = Counter()

    @app.handler(retries=1, backoff=AT_ONCE)
    async def outer(task: Task) -> list[Any]:
        async def ask(name: str) -> Any:
            runs[name] += 1
            await task.step("prepare", runs.update, [f"prepare {name}"])
            return (await task.wait_for_signal(name)).payload

        return list(await asyncio.gather(task.step("x", ask, "a"), task.step("y", ask, "b")))

    async with working(app, concurrency=1):
        run = await app.submit(outer)
        for name in ("b", "a"):
            await until_state(run, PublicState.SUSPENDED)
            await run.signal(name, name)
        assert await run.result(timeout=60) == ["a", "b"]
    assert runs == {"a": 3, "b": 2, "prepare a": 1, "prepare b": 1}


async def test_a_failed_attempt_leaves_no_step_behind_that_the_next_one_repeats(ff, sim) -> None:
    charged: list[int] = []
    may_end = asyncio.Event()

    async def charge(attempt: int) -> int:
        await may_end.wait()
        charged.append(attempt)
        return attempt

    async def fail(attempt: int) -> None:
        asyncio.get_running_loop().call_later(0.05, may_end.set)
        if attempt == 0:
            raise Retry("again")

    @ff.handler(retries=1, backoff=AT_ONCE)
    async def pay(task: Task) -> Any:
        paid, _ = await asyncio.gather(task.step("charge", charge, task.attempt), fail(task.attempt))
        return paid

    assert (await run_once(ff, pay)).result == b"0"
    assert charged == [0]


async def test_a_background_task_does_not_keep_a_waiting_handler_in_the_worker(ff, sim) -> None:
    @ff.handler
    async def ticking(task: Task) -> str:
        async def tick() -> None:
            while True:
                await asyncio.sleep(0.01)

        ticker = asyncio.create_task(tick())
        try:
            return (await task.wait_for_signal("go")).name
        finally:
            ticker.cancel()

    run = await ff.submit(ticking)
    assert await settled(sim, run) is PublicState.SUSPENDED
    await run.signal("go")
    assert await run.result() == "go"


@pytest.mark.slow
async def test_a_branch_outside_of_steps_gets_time_and_later_more_of_it(
    ff, sim, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(waits, "PATIENCE_S", 0.05)
    monkeypatch.setattr(waits, "SLEEP_FACTOR", 1)
    calls = []

    async def call() -> str:
        # The first call never ends: on a slow machine any sleep could be over before the first limit is seen.
        calls.append(1)
        await (asyncio.sleep(0.12) if len(calls) > 1 else asyncio.Event().wait())
        return "called"

    @ff.handler
    async def calling(task: Task) -> str:
        done, _ = await asyncio.wait(
            [asyncio.create_task(call()), asyncio.create_task(task.wait_for_signal("stop"))],
            return_when=asyncio.FIRST_COMPLETED,
        )
        return str(done.pop().result())

    assert (await run_once(ff, calling)).result == b'"called"'
    assert "Put it into a step" in caplog.text


async def test_a_suspension_with_an_outcome_of_its_own_is_waited_for_alone(ff, sim) -> None:
    @ff.handler
    async def strict(task: Task) -> None:
        waitpoint = FreshWaitpoint(waitpoint_id=new_waitpoint_id(), waitpoint_key="never")
        await asyncio.gather(
            task.suspend(
                Single(waitpoint_key="never"),
                (waitpoint,),
                timeout=0.05,
                timeout_behavior=TimeoutBehavior.FAIL,
            ),
            task.wait_for_signal("other"),
        )

    view = await run_once(ff, strict)
    assert view.failure_reason == "suspension_timeout:fail"


@pytest.mark.slow
async def test_threads_of_a_plain_handler_wait_at_the_same_time(ff, sim) -> None:
    steps: list[str] = []

    @ff.handler
    def sign(task: SyncTask) -> list[Any]:
        def ask(name: str) -> Any:
            task.step(f"mail {name}", steps.append, name)
            return task.wait_for_signal(name).payload

        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(ask, ["legal", "finance"]))

    threads_before = threading.active_count()
    run = await ff.submit(sign)
    for name, *others in (["finance", "legal"], ["legal"]):
        await until_asked_for(ff, run, name, *others)
        await run.signal(name, name)
    assert await run.result() == ["legal", "finance"]
    assert sorted(steps) == ["finance", "legal"]
    assert threading.active_count() - threads_before < 20


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(8))
async def test_random_branches_do_each_thing_once_whenever_an_attempt_ends(seed: int) -> None:
    """Steps, sleeps and waits in nested branches, while attempts fail at random places."""
    chance = random.Random(seed)
    done: Counter[str] = Counter()

    async def act(name: str) -> str:
        for _ in range(chance.randrange(8)):
            await asyncio.sleep(0)
        done[name] += 1
        return name

    async with FlowFabric("memory://") as app:

        @app.handler(retries=6, backoff=AT_ONCE)
        async def growing(task: Task) -> list[Any]:
            async def branch(path: str, depth: int) -> list[Any]:
                found: list[Any] = [await task.step("act", act, f"{path} first")]
                if depth:
                    found += await asyncio.gather(
                        *(branch(f"{path}{number}", depth - 1) for number in range(3))
                    )
                elif path.endswith("0"):
                    await task.sleep(0.005)
                elif path.endswith("1"):
                    found.append((await task.wait_for_signal(path)).name)
                if task.attempt < 6 and chance.random() < 0.1:
                    raise Retry(path)
                return [*found, await task.step("act", act, f"{path} last")]

            return await branch("r", 2)

        async def answer(run: Any) -> None:
            for path in ("r01", "r11", "r21"):
                await run.signal(path)

        async with working(app):
            run = await app.submit(growing)
            await answer(run)
            view = await ended(run)
    assert view.public_state is PublicState.COMPLETED
    assert len(done) == 26
    assert set(done.values()) == {1}
