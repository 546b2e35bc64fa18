"""No name that a user chooses is mistaken for one of the engine's entries."""

import asyncio
import enum
from contextlib import suppress

import pytest
from msgspec.structs import replace

from flowfabric import Task, errors
from flowfabric.cli.verbs.journal import journal_rows
from flowfabric.contracts import RecordStepArgs
from flowfabric.contracts.states import PublicState
from flowfabric.core.journal import roles
from flowfabric.task.base import runtime_of
from tests.support.step_names import every_name
from tests.worker.reruns import HOUR, app_of, begin, entries_of, why


def ordering(did, name, *, in_branch=False, **options):
    """An app whose step ``name`` follows a step ``items`` that has a try, a failure and a step inside."""

    async def order(task: Task):
        async def items():
            await task.step("inner", lambda: "inner")
            raise LookupError

        async def charge():
            with suppress(LookupError):
                await task.with_options(retries=1, backoff=0).step("items", items)
            return await task.step(name, lambda: did.append(name) or "charged")

        result = await (asyncio.create_task(charge()) if in_branch else charge())
        await task.sleep(HOUR)
        return await task.step("ship", lambda: result)

    return app_of(order, **options)


@pytest.mark.exhaustive
@every_name
@pytest.mark.parametrize("in_branch", [False, True])
async def test_a_step_runs_once_and_is_shown_under_its_name(sim, did, name, in_branch):
    run = await begin(sim, ordering(did, name, in_branch=in_branch, version=1))
    await sim.advance(2 * HOUR)
    assert (await run.result(), did) == ("charged", [name])
    assert [step.name for step in await run.steps()] == ["inner", name, "ship"]
    entries = await entries_of(sim, run)
    assert name in [row[2].strip() for row in journal_rows(entries)]


@pytest.mark.exhaustive
@every_name
@pytest.mark.parametrize("in_branch", [False, True])
@pytest.mark.parametrize("is_old_name", [True, False])
async def test_a_renamed_step_is_held_back(sim, did, name, in_branch, is_old_name):
    old, new = (name, "charge") if is_old_name else ("charge", name)
    run = await begin(sim, ordering(did, old, in_branch=in_branch, version=1))
    await sim.deploy(ordering(did, new, in_branch=in_branch, version=2))
    await sim.advance(HOUR + 1)
    assert (did, await run.state()) == ([old], PublicState.WAITING)
    assert "was recorded and was not asked for" in await why(sim, run)


@pytest.mark.exhaustive
@every_name
async def test_a_fork_starts_at_exactly_the_named_step(sim, did, name):

    async def order(task: Task):
        for step in ("first", name, "items", "100", "inner", "archive"):
            await task.step(step, did.append, step)

    run = await begin(sim, app_of(order))
    for step in (name, "items", "100", "inner", "archive"):
        did.clear()
        await (await run.fork(step)).result()
        assert did[0] == step


async def test_a_fork_repeats_no_step_whose_result_looks_like_a_waitpoint(sim, did):
    async def order(task: Task):
        await task.step("book", lambda: did.append("book") or {"waitpoint_id": "7", "token": "t"})
        await task.step("ship", int)

    await (await (await begin(sim, app_of(order))).fork("ship")).result()
    assert did == ["book"]


@pytest.mark.slow
async def test_a_step_does_not_take_the_entry_of_another_call_with_its_name(sim, did):
    async def first(task: Task):
        await task.on_rollback("refund", int)
        await task.sleep(HOUR)

    async def second(task: Task):
        await task.step("on_rollback refund", did.append, "step")

    run = await begin(sim, app_of(first))
    await sim.deploy(app_of(second))
    await sim.advance(2 * HOUR)
    assert "is a step, and the journal has a compensation there" in await why(sim, run)


@pytest.mark.slow
async def test_every_entry_stores_the_role_that_its_name_had_in_format_3(ff, sim):
    @ff.handler
    async def child() -> int:
        return 1

    def fail():
        raise LookupError

    @ff.handler(lock="one")
    async def order(task: Task):
        await task.state()
        await task.on_rollback("undo", int)
        await task.note(phase="one")
        await task.set_tags({"phase": "one"})
        await task.report_usage(tokens=1)
        await task.create_waitpoint("review")
        async with task.reserve(tokens=1):
            await task.step("paid", int)
        with suppress(LookupError):
            await task.with_options(retries=1).step("flaky", fail)
        await task.race(task.call(child), task.call(child, delay=HOUR))
        await (await task.submit(child, delay=HOUR)).cancel()
        await (await ff.submit(child)).result(timeout=HOUR)
        with suppress(TimeoutError):
            await task.wait_for_signal("answer", question="Well?", timeout=1)
        with suppress(TimeoutError):
            await asyncio.wait_for(task.sleep(HOUR), 60)
        fail()

    run = await ff.submit(order)
    await run.wait()
    entries = await entries_of(sim, run, with_order=True)
    entries = [entry for entry in entries if entry.role != roles.Role.ENDING]  # Format 3 has none.
    assert len({entry.role for entry in entries}) >= 24
    assert [entry.role for entry in entries] == [roles.role_of(replace(entry, role="")) for entry in entries]


@pytest.mark.central
@pytest.mark.parametrize(
    ("role", "error"), [("sleep", errors.InvalidInput), ("failure", errors.JournalMismatch)]
)
async def test_the_store_refuses_a_role_that_does_not_fit_and_changes_nothing(ff, sim, role, error):
    @ff.handler
    async def order(task: Task):
        await task.step("charge", int)
        work = runtime_of(task).journal.work
        with pytest.raises(error):
            await sim.engine.execute(RecordStepArgs(**work, name="charge", ordinal=0, value=b"", role=role))

    run = await ff.submit(order)
    await run.result()
    assert [entry.role for entry in await entries_of(sim, run)] == ["step"]


async def test_a_refused_enum_member_does_not_spoil_the_equal_name(ff, sim):
    class Step(enum.StrEnum):
        PAY = "pay the enum's bill"

    @ff.handler
    async def job(task: Task, as_text: bool) -> int:
        return await task.step(Step.PAY.value if as_text else Step.PAY, int)

    await (await ff.submit(job, input=False)).wait()
    assert await (await ff.submit(job, input=True)).result() == 0
