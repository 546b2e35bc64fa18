"""Context variables that an app carries from the submitter to the handler."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar

import apsw
import pytest

from flowfabric import Carried, Depends, Every, Fatal, FlowFabric, RunFailed, SyncTask, Task, sync
from flowfabric.errors import IdempotencyConflict, InvalidInput, ScheduleConflict
from flowfabric.testing import simulate
from tests.support.simulations import also_served
from tests.worker import carrying

tenant = ContextVar("tenant")
request = ContextVar("request")
CARRY = {"app.tenant": tenant, "app.request": Carried(request, compared=False)}
UNSET = "unset"


@contextmanager
def setting(variable, value):
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


def current():
    return tenant.get(UNSET)


@pytest.fixture
def ff():
    app = FlowFabric("memory://", carry=CARRY)
    app.handler(current)
    return app


@also_served
async def test_a_value_reaches_handlers_steps_threads_and_all_that_they_submit(ff, simulating):
    @ff.handler
    async def parent(task: Task) -> list:
        seen = [
            current(),
            await task.step("step", current),
            await task.step("thread", asyncio.to_thread, current),
        ]
        await task.sleep(60)
        flow = ff.flow("flow")
        member = flow.add("current")
        seen += [current(), await task.call("current"), *await task.map("current", [None])]
        seen.append(await (await task.submit("current", detach=True)).result())
        seen.append(await (await ff.submit("current")).result())
        seen.append(await (await ff.submit_flow(flow)).member(member).result())
        with setting(tenant, "other"):
            return [*seen, await task.call("current"), task.tags["app.tenant"]]

    async with simulating(ff):
        with setting(tenant, "acme"):
            run = await ff.submit(parent)
        assert await run.result() == [*["acme"] * 9, "other", "acme"]


@pytest.mark.slow
def test_the_sync_api_carries_values():
    ff = sync.FlowFabric("memory://", carry=CARRY)
    child = ff.handler(current)

    @ff.handler
    def parent(task: SyncTask) -> list:
        seen = [current(), *task.gather(current, lambda: task.step("step", current)), task.call(child)]
        tenant.set("other")
        return [*seen, task.call(child), ff.submit(child).result(), *task.map(child, [None])]

    with simulate(ff), setting(tenant, "acme"):
        assert ff.submit(parent).result() == ["acme"] * 4 + ["other"] * 3
        assert [run.result() for run in ff.submit_many(child, [None])] == ["acme"]


@pytest.mark.slow
async def test_a_compensation_and_a_fork_see_the_value(ff, sim):
    seen = []

    @ff.handler
    async def book(task: Task):
        await task.step("first", lambda: seen.append(current()))
        await task.on_rollback("undo", lambda: seen.append(f"undo {current()}"))
        raise Fatal("full")

    with setting(tenant, "acme"):
        run = await ff.submit(book)
    with pytest.raises(RunFailed):
        await run.result()
    with setting(tenant, "operator"):
        await (await run.fork("first")).wait()
    assert seen == ["acme", "undo acme"] * 2


@pytest.mark.subprocess
@pytest.mark.parametrize("handler", [carrying.in_process, carrying.step_in_process])
async def test_a_process_gets_the_values_of_each_call_and_keeps_none(handler):
    async with carrying.ff as ff, ff.worker(processes=1):
        with setting(carrying.tenant, "acme"), setting(carrying.Request.id, "r1"):
            first = await ff.submit(handler)
        assert await first.result(timeout=60) == ["acme", "r1"]
        assert await (await ff.submit(handler)).result(timeout=60) == [None, None]


@pytest.mark.slow
async def test_a_transaction_carries_values(tmp_path):
    async with FlowFabric(f"sqlite:///{tmp_path}/work.db", carry=CARRY) as ff:
        handler, connection = ff.handler(current), apsw.Connection(str(tmp_path / "work.db"))
        connection.set_busy_timeout(5_000)
        connection.execute("BEGIN IMMEDIATE")
        with setting(tenant, "acme"):
            run = ff.within(connection).submit(handler)
        connection.execute("COMMIT")
        connection.close()
        async with ff.worker():
            assert await run.result(timeout=30) == "acme"


async def test_a_schedule_carries_the_values_of_its_creation(ff, sim):
    with setting(tenant, "acme"):
        schedule = await ff.create_schedule("hourly", Every(3_600), "current")
    with setting(tenant, "other"):
        assert await (await schedule.trigger()).result() == "acme"
        with pytest.raises(ScheduleConflict):
            await ff.create_schedule("hourly", Every(3_600), "current")


async def test_a_schedule_keeps_the_first_value_of_an_uncompared_variable():
    async with FlowFabric("memory://", carry={"app.request": Carried(tenant, compared=False)}) as ff:
        for value in ("first", "second"):
            with setting(tenant, value):
                schedule = await ff.create_schedule("hourly", Every(3_600), "current")
        await schedule.trigger()
        assert await ff.runs(tags={"app.request": "first"}).count() == 1


@pytest.mark.slow
async def test_without_the_tag_the_variable_is_neither_the_workers_nor_the_previous_runs(ff):
    @ff.handler
    async def leak(shared: str = Depends(current, scope="worker")) -> list:
        before = current()
        tenant.set("leaked")
        return [before, shared]

    async with ff:
        with setting(tenant, "acme"):
            runs = [await ff.submit(leak, priority=1)]
        runs += [await ff.submit(leak), await ff.submit("current")]
        with setting(tenant, "of the worker"):
            async with ff.worker(concurrency=1):
                results = [await run.result(timeout=30) for run in runs]
    assert results == [["acme", UNSET], [UNSET, UNSET], UNSET]


async def test_an_explicit_tag_wins_and_none_counts_as_unset(ff, sim):
    with setting(tenant, 5):
        assert await (await ff.submit("current", tags={"app.tenant": "chosen"})).result() == "chosen"
    with setting(tenant, None):
        assert await (await ff.submit("current")).result() == UNSET


@also_served
async def test_another_tenant_conflicts_and_another_request_gets_the_same_run(ff, simulating):
    @ff.handler
    async def requested() -> str:
        return request.get()

    async def submit_both():
        flow = ff.flow("flow")
        flow.add(requested)
        return await ff.submit(requested, idempotency_key="k"), await ff.submit_flow(
            flow, idempotency_key="k"
        )

    async with simulating(ff):
        with setting(tenant, "acme"):
            with setting(request, "first"):
                await submit_both()
            with setting(request, "second"):
                run, flow_run = await submit_both()
        assert (run.duplicate, flow_run.duplicate, await run.result()) == (True, True, "first")
        with setting(tenant, "other"), pytest.raises(IdempotencyConflict):
            await submit_both()
        with pytest.raises(IdempotencyConflict):
            await submit_both()


async def test_a_value_that_cannot_be_carried_is_refused_and_never_dropped(ff, sim):
    full = {f"app.tag{number}": "" for number in range(64)}
    with (
        setting(tenant, "acme"),
        pytest.raises(InvalidInput, match=r"including the carried tags app\.tenant"),
    ):
        await ff.submit("current", tags=full)
    with (
        setting(tenant, 5),
        pytest.raises(InvalidInput, match="a str in the context variable 'tenant', but got int"),
    ):
        await ff.submit("current")
    with setting(tenant, "x" * 100_000), pytest.raises(InvalidInput, match="tags"):
        await ff.submit("current")
    assert await ff.runs().count() == 0


@pytest.mark.central
@pytest.mark.parametrize(
    "carry",
    [
        [tenant],
        {"": tenant},
        {"app.a": "tenant"},
        {"flowfabric.schedule": tenant},
        {"a": tenant, "b": tenant},
    ],
)
def test_an_invalid_carry_is_refused_when_the_app_is_created(carry):
    with pytest.raises(InvalidInput, match="carry"):
        FlowFabric("memory://", carry=carry)


async def test_a_child_that_a_handlers_own_thread_submits_keeps_the_carried_value():
    variable = ContextVar("variable")
    ff = FlowFabric(carry={"app.tenant": variable})
    child = ff.handler(name="child")(lambda: variable.get(None))

    @ff.handler
    def parent(task: SyncTask) -> str:
        with ThreadPoolExecutor() as pool:
            return pool.submit(task.call, child).result()

    async with simulate(ff):
        assert await (await ff.submit(parent, tags={"app.tenant": "acme"})).result() == "acme"
