"""Every kind of failure is rehearsed, and a rehearsal gets past every kind of call."""

import asyncio

import pytest

from flowfabric import Task
from tests.support.clocks import LIMIT_S, skip_time
from tests.task.matching.retries.programs import Errors, act, cases, clock, once_each, world

pytestmark = pytest.mark.slow


async def hang_once():
    world.tries["hang"] += 1
    if world.tries["hang"] == 1:
        skip_time()
        await asyncio.Future()


async def in_timeout(task):
    async with asyncio.timeout(LIMIT_S):
        await task.step("job", hang_once)


async def in_task_group(task):
    async with asyncio.TaskGroup() as group:
        group.create_task(task.sleep(5))
        group.create_task(task.call("child", "other"))
        group.create_task(task.step("job", act, "job"))


async def in_reservation(task, effect="job"):
    async with task.reserve(tokens=5):
        await task.step(effect, act, effect)


async def in_step(task):
    async def outer():
        await task.step("job", act, "job")

    await task.step("outer", outer)


async def submitted(task, effect="job"):
    await (await task.submit("child", effect)).result()


FAILING = {
    "step timeout": lambda task: task.with_options(timeout=LIMIT_S).step("job", hang_once),
    "inner step": in_step,
    "map": lambda task: task.map(act, ["other", "job"]),
    "gather": lambda task: task.gather(task.sleep(5), task.step("job", act, "job")),
    "asyncio.gather": lambda task: asyncio.gather(task.step("read", int), task.step("job", act, "job")),
    "race": lambda task: task.race(task.step("job", act, "job")),
    "task group": in_task_group,
    "reservation": in_reservation,
    "child": lambda task: task.call("child", "job"),
    "children": lambda task: task.map("child", ["other", "job"]),
    "submitted child": submitted,
    "signal": lambda task: task.wait_for_signal("late", timeout=5),
    "asyncio.timeout": in_timeout,
    "asyncio.wait_for": lambda task: asyncio.wait_for(task.step("job", hang_once), LIMIT_S),
}


async def other_run(_task):
    await (await world.app.submit("child", "other")).result()


async def handled(call):
    await asyncio.gather(call, return_exceptions=True)


PASSING = {
    "reservation": lambda task: in_reservation(task, "other"),
    "usage": lambda task: task.report_usage(tokens=1),
    "child": lambda task: task.call("child", "other"),
    "children": lambda task: task.map("child", ["one", "other"]),
    "submitted child": lambda task: submitted(task, "other"),
    "failed child": lambda task: handled(task.call("child", "broken")),
    "other run": other_run,
    "race": lambda task: task.race(task.sleep(1), task.wait_for_signal("never")),
    "approval": lambda task: task.wait_for_approval(question="Go on?"),
    "timeout": lambda task: handled(task.wait_for_signal("never", timeout=1)),
    "waitpoint": lambda task: task.create_waitpoint("reply"),
    "note": lambda task: task.note(phase="sending"),
    "state": lambda task: task.state(int),
    "inputs": lambda task: task.inputs(),
    "resume signals": lambda task: task.resume_signals(),
}


@pytest.fixture
def reports(ff, sim, start, did):
    """Run a handler that reports after a failure, and return the effects of its later steps."""

    @ff.handler
    async def child(effect: str):
        act(effect)

    async def reports(fail, other):
        async def job(task: Task):
            errors = []
            await other(task)
            try:
                await fail(task)
            except Exception as error:  # noqa: BLE001
                errors.append(error)
            await other(task)
            await task.step("audit", act, "audit", clock())
            await task.step("report", act, f"{len(errors)} failed")
            if errors:
                raise errors[0]

        world.app, sim.answers["approval"] = ff, True
        run = await start(
            job, "job", *["broken"] * 9, limits={"tokens": 99}, lock="job", version=1, retries=0
        )
        await sim.advance(50)
        await run.replay(keep_journal=True)  # Unlike a retry, this runs failed children again.
        await run.signal("late")
        await sim.advance(200)
        assert await run.state() == "completed"
        return [effect for effect in did if effect.endswith(("audit", "failed"))]

    return reports


@cases("fail", FAILING)
async def test_only_the_changed_summary_is_repeated_after_any_failure(reports, fail):
    assert await reports(fail, lambda _: asyncio.sleep(0)) == ["audit", "1 failed", "0 failed"]


@cases("other", PASSING)
async def test_only_the_changed_summary_is_repeated_after_any_call(reports, other):
    assert await reports(lambda task: task.step("job", act, "job"), other) == [
        "audit",
        "1 failed",
        "0 failed",
    ]


@cases("is_in_own_task", {"asyncio.timeout": False, "asyncio.wait_for": True})
async def test_a_loop_that_collects_timeouts_repeats_only_the_slow_item(finish, did, is_in_own_task):
    async def send(item, _time):
        if item == "b":
            await hang_once()
        act(f"send {item}")

    async def job(task: Task):
        with Errors() as errors:
            for item in "abcd":
                with errors.collect(TimeoutError):
                    sending = task.step("send", send, item, clock())
                    async with asyncio.timeout(None if is_in_own_task else LIMIT_S):
                        await (asyncio.wait_for(sending, LIMIT_S) if is_in_own_task else sending)
                    await task.step("mark", act, f"mark {item}")

    await finish(job, strict=False)
    assert sorted(did) == once_each("send", "mark", items="abcd")
