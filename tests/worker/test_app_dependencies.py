"""Dependencies around every handler of an app, and providers that take the task."""

import itertools
import threading
from contextvars import ContextVar

import pytest

from flowfabric import Depends, Fatal, FlowFabric, RunFailed, SyncTask, Task, sync
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.testing import simulate
from tests.support.dry_runs import dry_run
from tests.support.simulations import also_served
from tests.worker.providers import logged

tenant = ContextVar("tenant")


@also_served
async def test_carried_values_come_first_then_the_apps_dependencies_then_the_handlers(simulating):
    log = []
    first = Depends(lambda: log.append(tenant.get()))
    ff = FlowFabric(
        "memory://",
        dependencies=[first, Depends(logged(log, "a")), Depends(logged(log, "b"))],
        carry={"t": tenant},
    )

    @ff.handler
    async def wait(task: Task, own: str = Depends(logged(log, "own"))):
        await task.sleep(60)

    async with simulating(ff):
        await (await ff.submit(wait, tags={"t": "acme"})).result()
    assert log == ["acme", "open a", "open b", "open own", "close own", "close b", "close a"] * 2


async def fails_in_loop():
    raise ValueError("no")


def fails_in_thread():
    raise ValueError("no")


async def fails_with_task(task: Task):
    await task.step("divide", fails_in_loop)


@pytest.mark.parametrize("function", [fails_in_loop, fails_in_thread, fails_with_task])
async def test_a_provider_sees_the_task_and_the_error_of_any_handler(simulating, function):
    reports = []

    def report_errors(task: Task):
        try:
            yield
        except ValueError as error:
            reports.append((str(error), task.kind, task.attempt, task.execution_id, task.tags))
            raise

    ff = FlowFabric("memory://", dependencies=[Depends(report_errors)])
    handler = ff.handler(retries=1)(function)
    async with simulating(ff):
        run = await ff.submit(handler, tags={"a": "b"})
        with pytest.raises(RunFailed, match="no"):
            await run.result()
    assert reports == [("no", function.__name__, attempt, run.execution_id, {"a": "b"}) for attempt in (0, 1)]


async def test_a_providers_task_has_every_attribute_of_the_handlers(ff, sim):
    def provided(task, /):
        return task

    @ff.handler
    async def compare(task: Task, other=Depends(provided)) -> list:
        names = [name for name in dir(task) if name[0] != "_" and name != "step_key"]
        attributes = [name for name in names if not callable(getattr(task, name))]
        return [len(attributes), [name for name in attributes if getattr(task, name) != getattr(other, name)]]

    count, different = await (await ff.submit(compare)).result()
    assert (count >= 11, different) == (True, [])


@pytest.mark.central
@pytest.mark.parametrize("use", [lambda task: task.step("x", int), lambda task: task.step_key])
async def test_a_provider_cannot_make_a_step(ff, sim, use):
    def provider(task: SyncTask):
        use(task)

    @ff.handler
    async def handler(_=Depends(provider)): ...

    with pytest.raises(RunFailed, match=r"InvalidInput.*cannot be used through a provider's task"):
        await (await ff.submit(handler)).result()


def test_invalid_dependencies_are_refused_where_they_are_written():
    def provider(task: Task): ...

    with pytest.raises(TypeError, match="cannot take the task of one run"):
        Depends(provider, scope="worker")
    for dependencies in ([provider], Depends(provider)):
        with pytest.raises(TypeError, match=r"a list such as \[Depends"):
            FlowFabric("memory://", dependencies=dependencies)


def test_a_provider_of_the_app_is_shared_with_a_sync_handler_runs_in_its_thread_and_can_be_overridden():
    calls = []

    def thread():
        calls.append("real")

    def fake():
        calls.append("fake")
        tenant.set("from the provider")
        return threading.get_ident()

    ff = sync.FlowFabric("memory://", dependencies=[Depends(thread)])
    ff.dependency_overrides[thread] = fake

    @ff.handler
    def handler(ident: int = Depends(thread)) -> list:
        return [ident == threading.get_ident(), tenant.get()]

    with simulate(ff):
        assert ff.submit(handler).result() == [True, "from the provider"]
    assert calls == ["fake"]


@pytest.mark.central
@pytest.mark.parametrize(("scope", "runs"), [("run", 3), ("worker", 1)])
async def test_a_waiting_handler_does_not_keep_a_dependency_of_the_app_open(scope, runs):
    ff, started = FlowFabric("memory://", dependencies=[Depends(logged([], "a"), scope=scope)]), []

    @ff.handler
    async def long(task: Task):
        started.append(1)
        await task.sleep(1)
        await task.sleep(1)

    async with simulate(ff, journal_cache_mb=8, journal_cache_min_entries=0):
        await (await ff.submit(long)).result()
    assert len(started) == runs


async def test_a_dry_run_has_the_carried_values_and_the_apps_dependencies():
    plan = ContextVar("plan")
    ff = FlowFabric("memory://", dependencies=[Depends(lambda: plan.set(tenant.get()))], carry={"t": tenant})

    @ff.handler
    async def bill(task: Task):
        await task.step(plan.get(), int)
        await task.wait_for_signal("paid")

    async with simulate(ff) as sim:
        run = await ff.submit(bill, tags={"t": "acme"})
        await sim.advance(1)
        arguments = ff.engine, ff.handlers, ff.namespace, run.execution_id
        assert "LookupError" in (await dry_run(*arguments)).reason
        assert await dry_run(*arguments, dependencies=ff._dependencies, carried=ff._carried) is None


trail = ContextVar("trail")


def marking(name, seen, *, is_async):
    """A provider that adds its name to ``trail``, and notes the trail when it opens and when it closes."""

    def provide():
        seen.append(trail.get(""))
        token = trail.set(trail.get("") + name)
        yield
        seen.append(trail.get(""))
        trail.reset(token)

    async def provide_async():
        for value in provide():
            yield value

    return provide_async if is_async else provide


@pytest.mark.parametrize("kinds", ["".join(kinds) for kinds in itertools.product("sa", repeat=4)])
async def test_providers_and_their_handler_share_one_context(kinds):
    seen = []
    a, b, c = (marking(name, seen, is_async=kind == "a") for name, kind in zip("abc", kinds, strict=False))

    def outermost():
        yield
        seen.append(trail.get("unset"))

    async def outermost_async():
        yield
        seen.append(trail.get("unset"))

    def extend(_: None = Depends(c)):
        trail.set(trail.get() + "!")

    async def extend_async(_: None = Depends(c)):
        extend()

    ff = FlowFabric(dependencies=[Depends(outermost), Depends(outermost_async), Depends(a), Depends(b)])
    handler = ff.handler(extend_async if kinds[3] == "a" else extend)
    async with simulate(ff):
        await (await ff.submit(handler)).result()
    assert seen == ["", "a", "ab", "abc!", "ab", "a", "unset", "unset"]


async def test_the_steps_and_compensations_of_a_sync_handler_see_what_its_providers_have_set():
    seen = []
    providers = [marking("a", [], is_async=True), marking("b", [], is_async=False)]
    ff = FlowFabric(dependencies=list(map(Depends, providers)))

    def look():
        seen.append(trail.get())

    async def look_async():
        look()

    @ff.handler
    def fail(task: SyncTask):
        task.step("in the thread", look)
        task.step("in the loop", look_async)
        task.on_rollback("undo", look)
        raise ValueError("no")

    async with simulate(ff):
        await (await ff.submit(fail)).wait()
    assert seen == ["ab"] * 3


def cancellable_order(outages, refunds, *, scope="run", is_async=True, fails_on_closing=False):
    """An app whose dependency raises the errors in ``outages``, and a handler that has a compensation."""

    def database():
        if outages and not fails_on_closing:
            raise outages.pop()
        yield
        if outages:
            raise outages.pop()

    ff = FlowFabric(dependencies=[Depends(database, scope=scope)])

    async def order(task: Task):
        await task.on_rollback("refund", refunds.append, 100)
        await task.sleep(3_600)

    def order_in_thread(task: SyncTask):
        task.on_rollback("refund", refunds.append, 100)
        task.sleep(3_600)

    return ff, ff.handler(order if is_async else order_in_thread)


@pytest.mark.slow
@pytest.mark.parametrize(("scope", "is_async"), [("run", True), ("run", False), ("worker", True)])
async def test_a_rollback_waits_for_a_dependency_that_fails(scope, is_async):
    outages, refunds = [], []
    ff, order = cancellable_order(outages, refunds, scope=scope, is_async=is_async)
    async with simulate(ff) as sim:
        run = await ff.submit(order)
        await sim.settle()
        await sim.crash()
        outages += [ConnectionError("the database restarts")] * 12
        await run.cancel()
        await sim.settle()
        explanation = await ff.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
        assert "ConnectionError: the database restarts" in explanation.sentence
        await run.wait()
        assert (await run.state(), refunds, outages) == ("cancelled", [100], [])


@pytest.mark.central
@pytest.mark.parametrize(
    ("error", "fails_on_closing", "state", "paid"),
    [(Fatal("no such tenant"), False, "failed", []), (ConnectionError("gone"), True, "cancelled", [100])],
)
async def test_a_rollback_waits_neither_for_a_fatal_error_nor_for_one_after_its_end(
    error, fails_on_closing, state, paid, caplog
):
    outages, refunds = [], []
    ff, order = cancellable_order(outages, refunds, fails_on_closing=fails_on_closing)
    async with simulate(ff) as sim:
        run = await ff.submit(order)
        await sim.settle()
        outages.append(error)
        await run.cancel()
        await sim.settle()
        assert (await run.state(), refunds) == (state, paid)
    assert str(error) in caplog.text
