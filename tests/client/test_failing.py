"""A run is failing from a failed try that will be retried, until that call has ended."""

import asyncio
import contextlib
import time

import pytest

from flowfabric import FixedBackoff, FlowFabric, Retry, SyncTask, Task, errors, sync
from flowfabric.contracts.bulk import ListBulksArgs
from flowfabric.contracts.counts import ListFailureReasonsArgs
from flowfabric.contracts.limits import FAILING_CALLS_MAX
from flowfabric.testing import simulate
from tests.support.outage import HOUR_S, PATIENT, add_shop, failing_ids
from tests.support.simulations import everywhere, on

DAY_S = 24 * HOUR_S


@pytest.fixture
def ff():
    return FlowFabric("memory://")


@pytest.fixture(autouse=True)
def provider(ff):
    return add_shop(ff)


async def is_failing(ff, run):
    listed = run.execution_id in await failing_ids(ff)
    assert listed == ((await run.view()).failing is not None)
    return listed


@everywhere
async def test_steps_and_handlers_that_wait_for_a_try_are_failing_and_sleepers_are_not(ff, sim, provider):
    order, invoice = await ff.submit("order", 7), await ff.submit("invoice", 8)
    await ff.submit("reminder")
    await sim.settle()
    assert set(await failing_ids(ff)) == {order.execution_id, invoice.execution_id}
    assert await failing_ids(ff, reason="ORDER 7") == [order.execution_id]
    assert await failing_ids(ff, state="retrying") == [invoice.execution_id]
    assert await ff.runs(reason="order 7").count() == 1
    first = (await order.view()).failing
    assert (first.step, first.error) == ("charge", "ConnectionError: pay.example refused order 7")
    assert (await invoice.view()).failing.step == ""
    await sim.advance(HOUR_S + 1)
    second = (await order.view()).failing
    assert (second.since, second.next_try_at - first.next_try_at) == (first.since, HOUR_S * 1_000)
    provider.is_down = False
    assert (await order.result(), await invoice.result()) == (7, 8)
    assert await failing_ids(ff) == []


async def test_runs_are_grouped_by_handler_step_and_error(ff, sim):
    for kind, number in (("order", 1), ("order", 2), ("invoice", 3)):
        await ff.submit(kind, number)
    await sim.settle()
    groups = await ff.engine.execute(ListFailureReasonsArgs(failing=True))
    assert [(one.kind, one.step, one.text, one.count) for one in groups] == [
        ("order", "charge", "ConnectionError: pay.example refused order …", 2),
        ("invoice", "", "ConnectionError: pay.example refused order 3", 1),
    ]


def charging(task, provider, name="charge", **options):
    return task.with_options(**PATIENT | options).step(name, provider.charge)


async def recovers(task, provider):
    async def once_more():
        if len(provider.calls) < 1:
            await provider.charge()

    await task.with_options(**PATIENT).step("charge", once_more)


async def gives_up(task, provider):
    await charging(task, provider, retries=1)


async def passes_its_deadline(task, provider):
    await charging(task, provider, deadline=600)


async def times_out(task, provider):
    async with asyncio.timeout(600):
        await charging(task, provider)


async def loses_a_race(task, provider):
    await task.race(charging(task, provider), task.sleep(600))


async def is_cancelled(task, provider):
    branch = asyncio.create_task(charging(task, provider))
    await task.sleep(600)
    branch.cancel()
    await asyncio.wait([branch])


async def loses_its_sibling(task, provider):
    async def fail_later():
        await task.sleep(600)
        raise ConnectionError

    with contextlib.suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(charging(task, provider))
            group.create_task(fail_later())


async def is_inside_a_step_that_times_out(task, provider):
    async def outer():
        await charging(task, provider)

    await task.with_options(timeout=600).step("outer", outer)


async def has_a_long_name(task, provider):
    await charging(task, provider, "x" * 254, retries=1)


ENDINGS = [
    recovers,
    gives_up,
    passes_its_deadline,
    times_out,
    loses_a_race,
    is_cancelled,
    loses_its_sibling,
    is_inside_a_step_that_times_out,
    has_a_long_name,
]


@pytest.mark.central
@pytest.mark.parametrize("call", ENDINGS)
async def test_a_run_that_goes_on_is_not_failing_once_its_call_has_ended(ff, sim, provider, call):
    seen = []

    @ff.handler
    async def program(task: Task):
        with contextlib.suppress(ConnectionError, TimeoutError):
            await call(task, provider)
        seen.append(await task.step("look", ff.runs(failing=True).count))
        await task.sleep(DAY_S)

    run = await ff.submit(program)
    await sim.settle()
    assert await is_failing(ff, run)
    await sim.advance(2 * HOUR_S)
    assert (seen[:1], await run.state()) == ([0], "delayed")
    assert not await is_failing(ff, run)


async def test_a_run_is_failing_while_the_next_try_runs_and_other_branches_go_on(ff, sim, provider):
    seen = []

    async def charge():
        seen.append(await ff.runs(failing=True).count())
        await provider.charge()

    @ff.handler
    async def program(task: Task):
        async def other():
            await task.sleep(60)
            await task.step("charge", lambda: None)

        await asyncio.gather(task.with_options(**PATIENT).step("charge", charge), other())

    run = await ff.submit(program)
    await sim.advance(HOUR_S + 60)
    assert seen == [0, 1]
    assert await is_failing(ff, run)


async def test_a_run_is_failing_until_the_last_of_many_calls_has_succeeded(ff, sim):
    failed = set()

    async def poll(item):
        if item not in failed:
            failed.add(item)
            raise Retry("not yet", after=60 * (1 + item * 7 % count))

    @ff.handler
    async def program(task: Task):
        await asyncio.gather(
            *(task.with_options(retries=1).step("poll", poll, item) for item in range(count))
        )
        await task.sleep(DAY_S)

    count = FAILING_CALLS_MAX + 4
    run = await ff.submit(program)
    await sim.advance(60 * count - 30)
    assert await is_failing(ff, run)
    await sim.advance(60)
    assert not await is_failing(ff, run)


@pytest.mark.parametrize("progress", ["step", "sleep", "signal", "child"])
async def test_a_handler_is_failing_until_its_next_attempt_records_a_step_or_waits(ff, sim, progress):
    attempts = []

    @ff.handler(**PATIENT)
    async def program(task: Task):
        attempts.append(task.attempt)
        if len(attempts) == 1:
            raise ConnectionError("down")
        if progress == "step":
            before = await task.step("before", ff.runs(failing=True).count)
            return before, await task.step("after", ff.runs(failing=True).count)
        if progress == "child":
            await task.call("reminder")
        await (task.sleep(DAY_S) if progress == "sleep" else task.wait_for_signal("go"))
        return None

    run = await ff.submit(program)
    await sim.settle()
    assert await is_failing(ff, run)
    await sim.advance(HOUR_S + 1)
    assert not await is_failing(ff, run)
    assert progress != "step" or list(await run.result()) == [1, 0]


@pytest.mark.parametrize("wait", ["signal", "sleep"])
async def test_a_step_that_a_deployment_has_replaced_is_not_failing_once_the_run_waits(
    ff, sim, provider, wait
):
    async def program(task: Task):
        await (charging(task, provider) if provider.is_down else task.step("backup", provider.charge))
        await (task.sleep(DAY_S) if wait == "sleep" else task.wait_for_signal("go"))

    run = await ff.submit(ff.handler(program))
    await sim.settle()
    provider.is_down = False
    await sim.advance(2 * HOUR_S)
    assert len(provider.calls) == 2
    assert not await is_failing(ff, run)


@pytest.mark.parametrize("interruption", ["retry", "replay"])
async def test_a_step_is_failing_again_when_a_later_attempt_waits_for_its_try(
    ff, sim, provider, interruption
):
    @ff.handler(retries=1, backoff=1)
    async def program(task: Task):
        async def other():
            await task.sleep(1)
            if interruption == "retry" and task.attempt == 0:
                raise OSError("out of stock")

        await asyncio.gather(charging(task, provider), other())

    run = await ff.submit(program)
    await sim.advance(60)
    if interruption == "replay":
        await run.cancel()
        await run.replay(keep_journal=True)
        await sim.advance(1)
    assert (await run.view()).failing.step == "charge"
    assert await ff.runs(failing=True, reason="pay.example").run_now() == 1


async def test_a_step_is_failing_while_its_next_try_waits(ff, sim, provider):
    @ff.handler
    async def program(task: Task):
        async def outer():
            await provider.charge()
            await task.wait_for_signal("go")

        await task.with_options(**PATIENT).step("outer", outer)

    run = await ff.submit(program)
    await sim.settle()
    provider.is_down = False
    await sim.advance(2 * HOUR_S)
    assert (await run.state(), await is_failing(ff, run)) == ("suspended", True)


async def test_a_rare_error_is_found_among_many_failing_calls(ff, sim):
    async def fetch(item):
        raise Retry("no such host" if item == 0 else "busy", after=60 + item)

    @ff.handler
    async def program(task: Task):
        await task.with_options(retries=1).map(fetch, range(FAILING_CALLS_MAX + 4))

    run = await ff.submit(program)
    await sim.settle()
    assert await failing_ids(ff, reason="no such host") == [run.execution_id]


async def test_a_rollback_is_failing_only_while_a_compensation_is(ff, sim, provider):
    async def refund():
        raise ConnectionError(f"refused with {await ff.runs(failing=True).count()} failing")

    @ff.handler
    async def program(task: Task):
        await task.with_options(**PATIENT).on_rollback("refund", refund)
        await charging(task, provider)

    run = await ff.submit(program)
    await sim.settle()
    await run.cancel()
    await sim.settle()
    failing = (await run.view()).failing
    assert (failing.step, failing.error) == ("refund", "ConnectionError: refused with 0 failing")
    await sim.advance(DAY_S)
    assert (await run.state(), await failing_ids(ff)) == ("failed", [])


async def test_a_secret_in_an_error_is_neither_shown_nor_found(ff, sim):
    async def fetch():
        raise ConnectionError("https://ada:hunter2@example.org is down")

    @ff.handler
    async def program(task: Task):
        await task.with_options(**PATIENT).step("fetch", fetch)

    run = await ff.submit(program)
    await sim.settle()
    assert "hunter2" not in repr(await run.view())
    assert await failing_ids(ff, reason="hunter") == []
    assert await failing_ids(ff, reason="example.org") == [run.execution_id]


@on("memory", "http")
async def test_failing_runs_are_cancelled_by_a_stored_bulk_action(ff, sim, monkeypatch):
    monkeypatch.setattr("flowfabric.engine.operations.bulk.ROUND", 2)
    runs = [await ff.submit("order", number) for number in range(5)]
    sleeper = await ff.submit("reminder")
    await sim.settle()
    failing = ff.runs(failing=True)
    assert (await failing.replay(), await failing.waive()) == (0, 0)
    with pytest.raises(errors.InvalidInput, match="Cancel them first"):
        await failing.delete()
    assert await ff.runs(failing=True, reason="order 3").cancel() == 1
    assert await failing.cancel() == 4
    assert {await run.state() for run in runs} == {"cancelled"}
    assert await sleeper.state() == "delayed"
    assert sorted(bulk.done for bulk in (await ff.engine.execute(ListBulksArgs())).bulks) == [0, 0, 1, 4]


def test_a_sync_app_finds_failing_runs_and_runs_them_now():
    ff, tries = sync.FlowFabric("memory://"), []

    def charge():
        tries.append(time.monotonic())
        if len(tries) < 3:
            raise ConnectionError("down")

    @ff.handler
    def order(task: SyncTask):
        task.with_options(retries=2, backoff=FixedBackoff(delay_ms=3_600_000)).step("charge", charge)

    with simulate(ff) as sim:
        run = ff.submit(order)
        sim.settle()
        assert [one.execution_id for one in ff.runs(failing=True)] == [run.execution_id]
        assert run.run_now() is True
        sim.settle()
        assert ff.runs(failing=True).run_now() == 1
        sim.settle()
        assert run.state() == "completed"
