"""Drift is reported once in every app, and holds a strict app's run back. Correct handlers have none."""

import asyncio
import itertools
import traceback
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property

import pydantic
import pytest

from flowfabric import Depends, Every, Fatal, FlowFabric, SyncTask, Task, errors
from flowfabric.codec import Encrypt
from flowfabric.contracts import ExplainExecutionArgs
from flowfabric.observability.metrics import Metrics
from flowfabric.stores.scan import all_events
from tests.simulations import everywhere

clock = itertools.count(1_000).__next__


def use(*_, **__):
    pass


def fail():
    raise ValueError(clock())


def echo(value: int = 0) -> int:
    return value


async def drift_of(sim, run):
    events = [one.event async for one in all_events(sim.engine.store, run.execution_id)]
    return [(one.data["call"], one.data["ordinal"]) for one in events if one.name == "drift"]


async def why(sim, run):
    return (await sim.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))).sentence


@dataclass
class Client:
    token: int


class Order(pydantic.BaseModel):
    cents: int = 100

    @cached_property
    def euros(self):
        return self.cents / 100


def app_with(body, *, handler=None, **options):
    """Return an app whose handler awaits ``body``, is re-run twice, and then has one more effect."""
    ff = FlowFabric("memory://", **options)
    ff.effects = []
    ff.handler(echo)

    @ff.handler(**handler or {})
    async def job(task: Task, value: int = 0, client=Depends(lambda: Client(clock()))) -> None:
        task.app, task.client, task.value = ff, client, value
        await body(task)
        await task.sleep(60)
        await task.sleep(60)
        await task.step("last", ff.effects.append, "last")

    return ff


def stamp(task):
    return task.step("stamp", use, clock())


def in_closure(task):
    now = clock()
    return task.step("stamp", lambda: use(now))


def in_flow(task, value):
    flow = task.app.flow("one")
    flow.add(task.app.handlers["echo"], value)
    return task.app.submit_flow(flow)


async def signal(task, value):
    await (await task.app.submit("echo", delay=999)).signal("go", value)


CALLS = {
    "step": lambda task, value: task.step("stamp", use, value),
    "keyword": lambda task, value: task.step("stamp", use, at=value),
    "closure": lambda task, value: task.step("stamp", lambda: use(value)),
    "model": lambda task, value: task.step("stamp", use, [Order(cents=value)]),
    "beside a dependency": lambda task, value: task.step("stamp", use, task.client, value),
    "numbers as keys": lambda task, value: task.step("stamp", use, {1: value, 2: 0}),
    "a long number": lambda task, value: task.step("stamp", use, 2**99 + value, {1, "a"}),
    "branch": lambda task, value: task.gather(task.step("stamp", use, value), task.step("other", use)),
    "map": lambda task, value: task.map(use, [1, value]),
    "child": lambda task, value: task.call("echo", value),
    "children": lambda task, value: task.map("echo", [1, value]),
    "submission": lambda task, value: task.app.submit("echo", value, delay=5),
    "submissions": lambda task, value: task.app.submit_many("echo", [1, value]),
    "flow": in_flow,
    "signal": signal,
}


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("value", [clock, int], ids=["clock", "constant"])
@pytest.mark.parametrize("call", CALLS)
async def test_every_kind_of_call_is_compared(simulating, call, value, strict):
    ff = app_with(lambda task: CALLS[call](task, value()), strict=strict)
    async with simulating(ff) as sim:
        run = await ff.submit("job")
        await sim.advance(130)
        assert len(await drift_of(sim, run)) == (value is clock)
        assert (await why(sim, run)).count("Rule 1 of the contract") == (value is clock)
        is_held = strict and value is clock
        assert (await run.state(), ff.effects) == (("waiting", []) if is_held else ("completed", ["last"]))


@everywhere
async def test_each_call_is_reported_once_as_an_event_a_metric_and_in_the_explanation(simulating):
    name, metrics = "n" * 250, Metrics()

    async def branch(task):
        await task.step(name, use, clock())

    async def body(task):
        await task.gather(branch(task))
        for _ in range(101):
            await stamp(task)

    ff = app_with(body, metrics=metrics)
    async with simulating(ff) as sim:
        run = await ff.submit("job")
        await run.result()
        assert await drift_of(sim, run) == [(f"gather[0]/0 > {name}", 0), *(("stamp", n) for n in range(101))]
        assert metrics.registry.get_sample_value("ff_drift_total", {"kind": "job"}) == 102
        assert "(102 calls differ in all)" in await why(sim, run)
        assert len(await run.steps()) == 103
        await run.replay()
        assert "drift" not in await why(sim, run)


@pytest.mark.parametrize("ending", ["returns", "raises", "is cancelled", "retries"])
async def test_a_strict_handler_that_has_drifted_does_not_end(simulating, ending):
    ff, undone = FlowFabric("memory://", strict=True), []

    @ff.handler(retries=1)
    def job(task: SyncTask) -> None:
        stamp(task)
        task.on_rollback("undo", undone.append, 1)
        if ending == "retries":
            task.step("fail", fail)
        task.sleep(60)
        if ending == "raises":
            raise Fatal("the end")

    async with simulating(ff) as sim:
        run = await ff.submit(job)
        await sim.settle()
        if ending == "is cancelled":
            await run.cancel()
        await sim.advance(61)
        assert (await run.state(), await drift_of(sim, run), undone) == ("waiting", [("stamp", 0)], [])


async def caught_error(task):
    try:
        await task.step("fail", fail)
    except ValueError as error:
        await task.step("log", use, error, str(error), repr(error), traceback.format_exc())


async def cached(task):
    order = Order()
    await task.step("read", lambda one: one.euros, order)
    await task.step("send", use, [order])


async def from_step(task):
    await task.step("stamp", use, await task.step("now", clock), await task.now())


async def in_step(task):
    async def outer():
        await stamp(task)
        await task.sleep(1)

    await task.step("outer", outer)


async def as_completed(task):
    async def one(number):
        await task.sleep(5 - number)
        return number

    for position, done in enumerate(asyncio.as_completed([*map(one, range(3))])):
        await task.step("use", use, position, await done)


async def approval(task):
    with suppress(TimeoutError):
        await task.wait_for_approval(of=["ada"], notify=use, timeout=5)


CORRECT = {
    "a dependency": lambda task: task.step("use", use, task.client),
    "a new client": lambda task: task.step("use", use, object(), 1),
    "a set": lambda task: task.step("use", use, set("abcdef")),
    "a mutated argument": lambda task: task.step("use", lambda items: items.append(clock()), []),
    "a clock in a lambda": lambda task: task.step("use", lambda: use(clock())),
    "task.attempt": lambda task: task.step("use", use, task.attempt),
    "task.resumed": lambda task: task.step("use", use, task.resumed),
    "task.fence": lambda task: task.step("use", use, task.fence),
    "the run's ids": lambda task: task.step("use", use, task.execution_id, task.idempotency_key),
    "a schedule": lambda task: task.app.create_schedule("nightly", Every(9_999), "echo"),
    **{body.__name__: body for body in (caught_error, cached, from_step, in_step, as_completed, approval)},
}


@pytest.mark.parametrize("program", CORRECT)
async def test_a_correct_handler_and_its_fork_have_no_drift(simulating, program):
    ff = app_with(CORRECT[program], strict=True)
    async with simulating(ff) as sim:
        run = await ff.submit("job")
        await sim.advance(130)
        await run.replay(keep_journal=True)
        await sim.settle()
        fork = await run.fork("last")
        await sim.settle()
        assert [await run.state(), await fork.state()] == ["completed"] * 2
        assert await drift_of(sim, run) == await drift_of(sim, fork) == []


async def test_a_variable_from_around_the_handler_is_no_argument(simulating):
    ff, token = FlowFabric("memory://", strict=True), "old"

    @ff.handler
    async def job(task: Task, item: int) -> None:
        await task.step("send", lambda: use(token, item))
        await task.sleep(60)

    async with simulating(ff) as sim:
        run = await ff.submit(job, 1)
        await sim.settle()
        token = "new"
        await sim.advance(61)
        assert await run.state() == "completed"


async def test_a_deployment_may_change_arguments_and_its_own_records_are_compared(simulating):
    async def later(task):
        await task.step("ask", use, "Be brief")
        await stamp(task)

    old = app_with(lambda task: task.step("ask", use, "Be kind"), strict=True)
    async with simulating(old) as sim:
        run = await old.submit("job")
        await sim.deploy(app_with(later, strict=True))
        await sim.advance(130)
        assert await drift_of(sim, run) == [("stamp", 0)]


async def test_a_corrected_input_may_change_arguments(simulating):
    async def body(task):
        await task.step("use", use, task.value)
        if task.value == 1:
            raise Fatal("wrong input")

    ff = app_with(body, strict=True)
    async with simulating(ff) as sim:
        run = await ff.submit("job", 1)
        await run.wait()
        await run.replay(input=2, keep_journal=True)
        await sim.advance(130)
        assert (await run.state(), await drift_of(sim, run)) == ("completed", [])


@pytest.mark.parametrize("value", [clock, int], ids=["clock", "constant"])
async def test_encrypted_calls_are_compared_too(simulating, value):
    ff = app_with(lambda task: task.step("stamp", use, value()), codec=Encrypt({"k": bytes(range(32))}))
    async with simulating(ff) as sim:
        run = await ff.submit("job")
        await run.result()
        assert len(await drift_of(sim, run)) == (value is clock)


@pytest.mark.parametrize(
    ("setting", "app", "handler", "state"),
    [
        ("on", None, None, "waiting"),
        ("on", False, None, "completed"),
        ("off", True, None, "waiting"),
        ("on", True, False, "completed"),
        ("off", False, True, "waiting"),
    ],
)
async def test_a_handler_overrides_its_app_and_an_app_the_setting(
    simulating, monkeypatch, *, setting, app, handler, state
):
    monkeypatch.setenv("FF_STRICT", setting)
    ff = app_with(in_closure, strict=app, handler={"strict": handler})
    async with simulating(ff) as sim:
        run = await ff.submit("job")
        await sim.advance(130)
        assert await run.state() == state


def test_a_mistyped_value_of_strict_is_refused(monkeypatch):
    with pytest.raises(errors.InvalidInput, match="strict"):
        FlowFabric(strict="no")
    with pytest.raises(errors.InvalidInput, match="strict"):
        FlowFabric().handler(strict="no")
    monkeypatch.setenv("FF_STRICT", "ture")
    with pytest.raises(errors.InvalidInput, match="FF_STRICT"):
        FlowFabric()


async def test_a_strict_app_holds_a_renamed_step_back_without_a_version(simulating):
    charges = []

    def named(name):
        return app_with(lambda task: task.step(name, charges.append, 1), strict=True)

    async with simulating(ff := named("charge")) as sim:
        run = await ff.submit("job")
        await sim.deploy(named("pay"))
        await sim.advance(130)
        assert "'pay' would run, but 'charge' was recorded" in await why(sim, run)
        await sim.deploy(named("charge"))
        await run.result()
    assert charges == [1]


@everywhere
@pytest.mark.parametrize(
    "cache", [{}, {"journal_cache_mb": 1, "journal_cache_min_entries": 0}], ids=["plain", "cached"]
)
async def test_a_waived_run_continues_as_in_an_ordinary_app(simulating, cache):
    ff = app_with(stamp, strict=True)
    async with simulating(ff, **cache) as sim:
        run = await ff.submit("job")
        await sim.settle()
        await sim.outage(130)
        assert await ff.runs(held_back=True).count() == 1
        await run.waive()
        await run.result()
        assert (ff.effects, await drift_of(sim, run)) == (["last"], [("stamp", 0)])


@pytest.mark.parametrize("fault", ["a swap", "a versioned rename"])
async def test_a_run_that_an_ordinary_app_would_hold_back_cannot_be_waived(simulating, fault):
    items = ["a", "b"]

    async def body(task):
        for item in items:
            await task.step("send" if fault == "a swap" else items[0], use, item)

    ff = app_with(body, strict=True, handler={"version": 1})
    async with simulating(ff) as sim:
        run = await ff.submit("job")
        await sim.settle()
        items.reverse()
        await sim.advance(61)
        with pytest.raises(errors.ExecutionNotEligible, match="ordinary app would hold the run back too"):
            await run.waive()


@pytest.mark.parametrize(
    ("old", "is_held"), [(CALLS["submission"], True), (CALLS["step"], False)], ids=["submission", "step"]
)
async def test_a_strict_app_lets_no_new_submission_pass_a_recorded_one(simulating, old, is_held):
    async def body(task):
        await task.app.submit("post", delay=999)
        await old(task, 1)

    async with simulating(ff := app_with(lambda task: old(task, 1))) as sim:
        await ff.submit("job")
        await sim.deploy(app_with(body, strict=True))
        await sim.advance(130)
        assert await ff.runs(held_back=True).count() == is_held
        assert await ff.runs(kind="post").count() == (not is_held)
