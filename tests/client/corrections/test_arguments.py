"""A stored call says which parameters it fills, also after a deployment or a correction."""

from typing import Any

import pytest

from flowfabric import Cron, Fatal, FlowFabric, Task, errors
from flowfabric.client.corrections import InputForm
from flowfabric.codec import Encrypt
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.core.work import Envelope
from tests.worker.reruns import why


def app_of(function, codec=None):
    app = FlowFabric(codec=codec)
    return app, app.handler(name="report")(function)


async def by_day(day: str | bytes = "today"):
    return day


async def by_region(region: str = "all", day: str = "today"):
    return [region, day]


async def by_date(date: str = "today"):
    return date


@pytest.mark.parametrize("codec", [None, Encrypt({"k": bytes(32)})], ids=["plain", "encrypted"])
@pytest.mark.parametrize("door", ["submission", "replay", "correction", "fork", "flow", "schedule"])
async def test_a_lone_keyword_reaches_its_parameter_after_another_is_added(simulating, codec, door):
    async def before(task: Task, day: str = "today"):
        await task.step("first", int)
        await task.sleep(60)

    (old, report), (new, _) = app_of(before, codec), app_of(by_region, codec)
    call = report.bind(day="monday")
    async with simulating(old) as sim:
        if door == "flow":
            (flow := old.flow("week")).add(call)
            await old.submit_flow(flow)
        elif door == "schedule":
            await (await old.create_schedule("yearly", Cron("0 0 1 1 *"), call)).trigger()
        else:
            run = await old.submit(report.bind() if door == "correction" else call)
            await sim.settle()
            if door != "submission":
                await run.cancel()
            if door == "fork":
                await run.fork("first")
            elif door != "submission":
                await run.replay(input=call if door == "correction" else None, keep_journal=False)
        await sim.settle()
        await sim.deploy(new)
        await sim.advance(120)
        assert [await run.result() async for run in new.runs(state="completed")] == [["all", "monday"]]


@pytest.mark.parametrize("is_named", [False, True])
async def test_a_renamed_parameter_takes_a_value_only_by_position(simulating, is_named):
    (old, report), (new, _) = app_of(by_day), app_of(by_date)
    async with simulating(old) as sim:
        run = await old.submit(report.bind(day="monday") if is_named else report.bind("monday"), delay=60)
        await sim.deploy(new)
        await sim.advance(61)
        run = new.run(run.execution_id)
        assert "'day' is unknown" in await why(sim, run) if is_named else await run.result() == "monday"


async def test_the_name_is_no_part_of_a_submissions_content(ff, sim):
    report = ff.handler(by_day)
    await ff.submit(report.bind(day="monday"), idempotency_key="k")
    assert (await ff.submit(report, "monday", idempotency_key="k")).duplicate


def purging(ff, annotation):
    async def purge(where: annotation, dry_run: bool = False) -> list:
        if where == {"year": 1}:
            raise Fatal("too early")
        return [where, dry_run]

    return ff.handler(purge)


async def test_a_corrected_copy_of_stored_arguments_is_read_as_arguments(ff, sim):
    purge = purging(ff, dict[str, int])
    run = await ff.submit(purge.bind({"year": 1}, dry_run=True))
    await run.wait()
    await run.replay(input={"where": {"year": 2}, "dry_run": True}, keep_journal=False)
    assert await run.result() == [{"year": 2}, True]


@pytest.mark.central
@pytest.mark.parametrize("wrong", [{"where": {"year": "x"}}, {"where": {}, "dry": True}, {"dry_run": True}])
async def test_corrected_arguments_are_checked_although_one_would_do(ff, sim, wrong):
    run = await ff.submit(purging(ff, dict[str, int]).bind({"year": 1}, dry_run=True))
    await run.wait()
    with pytest.raises(errors.InvalidInput, match="cannot take it"):
        await run.replay(input=wrong)


async def test_an_input_that_could_be_either_is_refused(ff, sim):
    purge = purging(ff, dict[str, Any])
    run = await ff.submit(purge.bind({"year": 1}, dry_run=True))
    await run.wait()
    with pytest.raises(errors.InvalidInput, match=r"purge\.bind"):
        await run.replay(input={"where": {"year": 2}, "dry_run": True})
    await run.replay(input={"year": 2}, keep_journal=False)
    assert await run.result() == [{"year": 2}, False]


async def test_a_server_without_the_keys_knows_the_form_of_an_encrypted_input(simulating):
    ff = FlowFabric(codec=Encrypt({"k": bytes(32)}))
    async with simulating(ff) as sim:
        run = await ff.submit(purging(ff, dict).bind({"year": 1}, dry_run=True))
        view = await sim.engine.execute_direct(
            ReadRunArgs(execution_id=run.execution_id, with_input=True), Envelope(request_id="")
        )
    assert b"year" not in view.input
    assert InputForm.of(view).lists_arguments
