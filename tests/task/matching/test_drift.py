"""Drift is reported once in every app, and holds a strict app's run back. Correct handlers have none."""

import functools
from contextlib import AsyncExitStack

import pytest

from flowfabric import Fatal, FlowFabric, SyncTask, Task, errors
from flowfabric.codec import Encrypt
from flowfabric.observability.metrics import Metrics
from tests.support.editions import earlier_workers
from tests.support.simulations import also_served
from tests.task.matching.drifting import (
    CALLS,
    CORRECT,
    app_with,
    clock,
    drift_of,
    fail,
    in_closure,
    stamp,
    use,
    why,
)


@pytest.mark.parametrize(
    ("value", "strict"),
    [(clock, False), pytest.param(clock, True, marks=pytest.mark.central), (int, False), (int, True)],
    ids=["clock-False", "clock-True", "constant-False", "constant-True"],
)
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


@pytest.mark.slow
@also_served
async def test_each_call_is_reported_once_as_an_event_a_metric_and_in_the_explanation(simulating):
    name, metrics = "n" * 250, Metrics()

    async def branch(task):
        await task.step(name, use, clock())

    async def body(task):
        await task.gather(branch(task))
        for _ in range(101):
            await stamp(task)

    ff = app_with(body, strict=False, metrics=metrics)
    async with simulating(ff) as sim:
        run = await ff.submit("job")
        await run.result()
        assert await drift_of(sim, run) == [(f"gather[0]/0 > {name}", 0), *(("stamp", n) for n in range(101))]
        assert metrics.registry.get_sample_value("ff_drift_total", {"kind": "job"}) == 102
        assert "(102 calls differ in all)" in await why(sim, run)
        assert len(await run.steps()) == 103
        await run.replay()
        assert "drift" not in await why(sim, run)


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("value", [clock, int], ids=["clock", "constant"])
async def test_encrypted_calls_are_compared_too(simulating, value):
    ff = app_with(
        lambda task: task.step("stamp", use, value()), codec=Encrypt({"k": bytes(range(32))}), strict=False
    )
    async with simulating(ff) as sim:
        run = await ff.submit("job")
        await run.result()
        assert len(await drift_of(sim, run)) == (value is clock)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "app", "handler", "state"),
    [
        ("", None, None, "waiting"),
        ("off", None, None, "completed"),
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


@pytest.mark.central
@pytest.mark.parametrize(
    ("setting", "app", "handler", "is_held"),
    [("", None, None, False), ("on", None, None, True), ("", True, None, True), ("", None, True, True)],
)
async def test_a_run_with_earlier_rules_is_strict_only_if_a_setting_says_so(
    simulating, monkeypatch, *, setting, app, handler, is_held
):
    monkeypatch.setenv("FF_STRICT", setting)
    ff = app_with(in_closure, strict=app, handler={"strict": handler})
    async with AsyncExitStack() as exits:
        with earlier_workers():
            sim = await exits.enter_async_context(simulating(ff))
            earlier = await ff.submit("job")
            await sim.settle()
        await sim.crash()
        new = await ff.submit("job")
        await sim.advance(130)
        held_back = {run.execution_id async for run in ff.runs(held_back=True)}
        assert (earlier.execution_id in held_back, new.execution_id in held_back) == (is_held, True)
        assert await earlier.state() == ("waiting" if is_held else "completed")


async def test_a_corrected_input_that_skips_a_recorded_step_is_named_as_the_cause(ff, sim):
    @ff.handler
    async def order(task: Task, method: str) -> None:
        await task.step(f"pay by {method}", use)
        if method == "card":
            raise Fatal("declined")

    run = await ff.submit(order, "card")
    await run.wait()
    await run.replay(input="invoice", keep_journal=True)
    await sim.settle()
    assert "If the corrected input takes another path" in await why(sim, run)
    await run.waive()
    await run.result()


def test_a_mistyped_value_of_strict_is_refused(monkeypatch):
    with pytest.raises(errors.InvalidInput, match="strict"):
        FlowFabric(strict="no")
    with pytest.raises(errors.InvalidInput, match="strict"):
        FlowFabric().handler(strict="no")
    monkeypatch.setenv("FF_STRICT", "ture")
    with pytest.raises(errors.InvalidInput, match="FF_STRICT"):
        FlowFabric()


@pytest.mark.slow
async def test_a_renamed_step_is_held_back_by_default(simulating):
    charges = []

    def named(name):
        return app_with(lambda task: task.step(name, charges.append, 1))

    async with simulating(ff := named("charge")) as sim:
        run = await ff.submit("job")
        await sim.deploy(named("pay"))
        await sim.advance(130)
        assert "'pay' would run, but 'charge' was recorded" in await why(sim, run)
        await sim.deploy(named("charge"))
        await run.result()
    assert charges == [1]


@pytest.mark.slow
@also_served
@pytest.mark.parametrize(
    "cache", [{}, {"journal_cache_mb": 1, "journal_cache_min_entries": 0}], ids=["plain", "cached"]
)
async def test_a_waived_run_continues_as_without_strictness(simulating, cache):
    ff = app_with(stamp, strict=True)
    async with simulating(ff, **cache) as sim:
        run = await ff.submit("job")
        await sim.settle()
        await sim.outage(130)
        assert await ff.runs(held_back=True).count() == 1
        await run.waive()
        await run.result()
        assert (ff.effects, await drift_of(sim, run)) == (["last"], [("stamp", 0)])


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["a swap", "a versioned rename"])
async def test_a_run_that_is_held_back_even_without_strictness_cannot_be_waived(simulating, fault):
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
        with pytest.raises(errors.ExecutionNotEligible, match="would be held back with strict=False too"):
            await run.waive()


@pytest.mark.slow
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


@pytest.mark.slow
async def test_steps_that_change_a_shared_argument_have_no_drift(simulating):
    async def body(task):
        seen = []
        for name in ("first", "second"):
            await task.step(name, lambda items: items.append(1), seen)

    ff = app_with(body, strict=False)
    async with simulating(ff) as sim:
        run = await ff.submit("job")
        await sim.advance(130)
        assert (await run.state(), await drift_of(sim, run)) == ("completed", [])


@pytest.mark.parametrize("call", ["step", "map"])
async def test_a_shared_partial_has_no_drift_after_a_look_at_its_attributes(ff, sim, call):
    shared = functools.partial(use, "shared")

    @ff.handler
    async def job(task: Task):
        await (task.map(shared, [1]) if call == "map" else task.step("use", shared, 1))
        vars(shared)
        await task.sleep(60)

    run = await ff.submit(job)
    await sim.advance(61)
    assert (await run.state(), await drift_of(sim, run)) == ("completed", [])
