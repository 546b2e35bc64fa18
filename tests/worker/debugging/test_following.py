"""A debugged run ends as the real one did, and starts nothing."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest

from flowfabric import Depends, FlowFabric, SyncTask, Task
from flowfabric.integrations.httpx import http_client
from flowfabric.reruns.activity import HandlerRun
from flowfabric.reruns.ordering import expected
from flowfabric.worker.debugging import following
from flowfabric.worker.debugging.recordings import read_recording
from tests.support.recordings import debug_both_ways
from tests.support.simulations import also_served, on

pytestmark = pytest.mark.slow

effects = []


def act(value=None):
    effects.append(value)
    return value


def fail(value=None):
    raise ValueError(act(value))


@pytest.fixture(autouse=True)
def short_grace(monkeypatch):
    monkeypatch.setattr(following, "GRACE_S", 0.1)


@pytest.fixture
def debug(ff, sim):
    async def debug(run, app=ff, *, fits=True):
        await sim.settle()
        effects.clear()
        first, second = await debug_both_ways(app, sim, run)
        assert (first.kind, first.ended, first.finding) == (second.kind, second.ended, second.finding)
        assert (effects, first.finding is None) == ([], fits), first
        return first

    return debug


def register(app, body, **options):
    @app.handler(retries=0)
    async def child(task: Task, number: int) -> int:
        if number < 0:
            await task.wait_for_signal("never")
        return 6 // act(number)

    @app.handler(**{"retries": 0, **options})
    async def order(task: Task):
        await task.step("first", act, 1)
        return await body(task)

    return app


@also_served
async def test_a_run_is_followed_to_its_wait_and_then_to_its_failed_step(ff, debug):
    async def body(task):
        await task.on_rollback("undo", act)
        shares = await task.map("child", [1, 2])
        await task.step("charge", fail, [*shares, (await task.wait_for_signal("go")).payload])

    run = await register(ff, body).submit("order")
    assert (await debug(run)).kind == "wait"
    await run.signal("go", 9)
    stop = await debug(run)
    assert (stop.kind, stop.function.func, stop.function.args) == ("failed_step", fail, ([6, 3, 9],))
    assert {"returned 1", "received 9"} <= set(stop.ended.values())


async def with_cleanup(task):
    try:
        await task.step("charge", fail)
    finally:
        await task.step("clean", act)


async def with_cleanup_after_map(task):
    try:
        await task.map(lambda number: 1 / act(number), [1, 0, 2])
    finally:
        await task.step("clean", act)


async def with_caught_map(task):
    with suppress(ZeroDivisionError):
        await with_cleanup_after_map(task)


async def with_cancelled_map(task):
    async def item(number):
        if number == 2:
            started.set()
            await asyncio.Event().wait()

    started = asyncio.Event()
    mapping = asyncio.create_task(task.map(item, [0, 1, 2], concurrency=1))
    await task.step("watch", started.wait)
    mapping.cancel()
    await asyncio.wait([mapping])
    await task.step("last", act)


async def with_failure_in_background(task):
    async def charge():
        await started.wait()
        fail()

    async def outlast():
        started.set()
        await asyncio.wait([other])

    started = asyncio.Event()
    other = asyncio.create_task(task.step("charge", charge))
    await task.step(f"outlast {task.attempt}", outlast)
    return other.result() if other.done() else other.cancel()


async def with_bug_in_fallback(task):
    try:
        await task.step("charge", fail)
    except ValueError:
        return {}[await task.step("fallback", act, "key")]


async def with_timeout(task):
    async with asyncio.timeout(60):
        await task.wait_for_signal("never")


async def with_task_group(task):
    async with asyncio.TaskGroup() as group:
        group.create_task(task.wait_for_signal("never"))
        group.create_task(task.step("charge", fail))


async def with_on_end(task):
    await task.on_end("release", act)


async def with_attempt(task):
    await task.step(f"attempt {task.attempt}", act)
    raise KeyError(task.attempt)


async def with_request(task):
    async with http_client(task, transport=httpx.MockTransport(fail)) as client:
        await client.post("http://localhost/charges")


async def with_unstorable_result(task):
    return object()


async def with_caught_child(task):
    with suppress(Exception):
        await task.call("child", 0)


async def with_caught_timeout(task):
    with suppress(TimeoutError):
        await with_timeout(task)


async def with_cancelled_child(task):
    child = await task.submit("child", -1)
    await child.cancel()
    await child.result()


async def with_late_child(task):
    await (await task.submit("child", -1)).result(timeout=60)


ENDINGS = {
    "cleanup": (with_cleanup, "failed_step"),
    "bug in a fallback": (with_bug_in_fallback, "raised"),
    "asyncio timeout": (with_timeout, "raised"),
    "caught timeout": (with_caught_timeout, "returned"),
    "task group": (with_task_group, "failed_step"),
    "on_end": (with_on_end, "returned"),
    "attempt": (with_attempt, "raised"),
    "request": (with_request, "failed_step"),
    "unstorable result": (with_unstorable_result, "raised"),
    "caught child": (with_caught_child, "returned"),
    "cancelled child": (with_cancelled_child, "raised"),
    "late child": (with_late_child, "raised"),
    "signal timeout": (lambda task: task.wait_for_signal("never", timeout=60), "raised"),
    "approval": (lambda task: task.wait_for_approval("go"), "wait"),
    "sleep": (lambda task: task.sleep(10**4), "wait"),
    "tries": (lambda task: task.with_options(retries=2).step("charge", fail), "failed_step"),
    "nested": (lambda task: task.step("outer", task.step, "inner", fail), "failed_step"),
    "map": (lambda task: task.map(lambda number: 1 / act(number), [1, 0, 2]), "failed_step"),
    "cleanup after a map": (with_cleanup_after_map, "failed_step"),
    "caught map": (with_caught_map, "returned"),
    "cancelled map": (with_cancelled_map, "returned"),
    "failure in the background": (with_failure_in_background, "failed_step"),
    "tolerant map": (lambda task: task.map(act, [1, 0], return_exceptions=True), "returned"),
    "failed child": (lambda task: task.map("child", [1, 0]), "raised"),
    "open child": (lambda task: task.call("child", -1), "wait"),
    "beside a child": (
        lambda task: asyncio.gather(task.call("child", -1), task.step("charge", fail)),
        "failed_step",
    ),
}


@pytest.mark.parametrize("history", ["one attempt", "retry and rollback"])
@pytest.mark.parametrize("name", ENDINGS)
async def test_the_latest_attempt_ends_as_it_did(ff, sim, debug, name, history):
    (ending, kind), retries = ENDINGS[name], int(history != "one attempt")

    async def body(task):
        if retries:
            await task.on_rollback("undo", act)
        return await ending(task)

    run = await register(ff, body, retries=retries).submit("order")
    await sim.advance(3_600)
    stop = await debug(run)
    assert (stop.kind, stop.is_new_error) == (kind, False), stop
    assert stop.error is None or str(stop.error) in (await run.view()).failure_reason


@pytest.mark.parametrize("name", ["cleanup", "bug in a fallback", "attempt"])
async def test_a_run_that_awaits_its_retry_shows_the_failed_attempt(ff, debug, name):
    run = await register(ff, ENDINGS[name][0], retries=1).submit("order")
    assert (await debug(run)).kind == ENDINGS[name][1]
    assert (await run.view()).completed_at is None


@on("distant", "memory")
@pytest.mark.parametrize("name", ["sleep", "open child", "approval"])
async def test_a_cancelled_run_gets_no_further_than_it_did(ff, sim, debug, name):
    run = await register(ff, ENDINGS[name][0]).submit("order")
    await sim.settle()
    await run.cancel()
    await sim.advance(10**4 + 1)
    assert (await debug(run)).kind == "wait"
    hanging = register(FlowFabric(), lambda _: asyncio.sleep(3_600))
    assert name != "approval" or (await debug(run, hanging)).kind == "journal_end"


@on("memory")
async def test_a_cancelled_run_keeps_an_event_order_of_more_than_ten_entries(ff, sim):
    async def body(task):
        for _ in range(12):
            await asyncio.gather(task.step("left", act), task.step("right", act))
        await task.wait_for_signal("never")

    run = await register(ff, body).submit("order")
    await sim.settle()
    await run.cancel()
    recording = await read_recording(ff.engine, ff.namespace, run.execution_id, None)
    assert (await following.latest_attempt(recording, None)).journal == recording.journal


async def test_a_wait_that_cannot_begin_does_not_hold_up_the_failed_step(ff, debug):
    async def body(task):
        async def ask():
            await task.step("prepare", act)
            if is_debugged:  # as if the failure had come first
                await task.wait_for_approval("go")

        async def charge():
            await task.step("look up", asyncio.sleep, 0.01)
            await task.step("charge", fail)

        await task.gather(ask(), charge(), task.step("late", asyncio.sleep, 0.05))

    is_debugged = False
    run = await register(ff, body).submit("order")
    await run.wait()
    is_debugged = True
    assert (await debug(run)).kind == "failed_step"


NEW_CALLS = {
    "step": lambda task: task.step("new", act),
    "shielded step": lambda task: task.with_options(shield=True).step("new", act),
    "child": lambda task: task.call("child", 1),
    "map": lambda task: task.map(act, [1, 2]),
    "request": with_request,
    "cleanup": with_cleanup,
}


@pytest.mark.parametrize("name", NEW_CALLS)
async def test_a_new_call_does_not_start_and_does_not_fit_a_completed_run(ff, debug, name):
    run = await register(ff, lambda _: asyncio.sleep(0)).submit("order")
    stop = await debug(run, register(FlowFabric(), NEW_CALLS[name]), fits=False)
    assert (stop.kind, stop.finding.held_back) == ("next_call", True)


@pytest.mark.parametrize("edit", [lambda _: asyncio.sleep(0), lambda _: 1 / 0, NEW_CALLS["step"]])
async def test_code_that_leaves_out_a_recorded_step_does_not_fit(ff, debug, edit):
    run = await register(ff, lambda task: task.step("second", act)).submit("order")
    assert (await debug(run, register(FlowFabric(), edit), fits=False)).finding.held_back


@pytest.mark.parametrize(("step", "kind"), [(act, "returned"), (fail, "failed_step"), (None, "interrupted")])
async def test_a_paid_call_is_not_repeated(ff, debug, step, kind):
    async def body(task):
        await task.report_usage(tokens=1)
        async with task.reserve(tokens=5):
            return await task.step("ask", step) if step else act()

    run = await register(ff, body).submit("order", limits={"tokens": 100})
    assert (await debug(run, fits=step is not None)).kind == kind


async def test_a_handler_that_swallows_its_interrupt_starts_nothing(ff, debug):
    async def body(task):
        for call in (*NEW_CALLS.values(), lambda _: ff.submit("child", 1)):
            with suppress(BaseException):
                await call(task)

    run = await register(ff, ENDINGS["sleep"][0]).submit("order")
    assert (await debug(run, register(FlowFabric(), body))).kind == "next_call"


async def test_an_expired_run_ends_at_its_wait(ff, sim, debug):
    run = await register(ff, ENDINGS["sleep"][0]).submit("order", deadline=60)
    await sim.advance(10**5)
    assert ((await run.view()).public_state, (await debug(run)).kind) == ("expired", "wait")


async def test_a_handler_without_calls_is_not_called(ff, debug):
    ff.handler(fail, retries=0)
    register(ff, None)
    for kind in ("fail", "child"):
        assert (await debug(await ff.submit(kind, 0))).kind == "not_called"


async def test_a_sync_handler_stops_before_the_first_step_of_its_last_round(ff, debug):
    @ff.handler(retries=0)
    def rounds(task: SyncTask, number: int) -> None:
        return task.restart(2) if number == 1 else task.step("charge", fail, number)

    stop = await debug(await ff.submit(rounds, 1))
    assert (stop.kind, stop.function.args) == ("failed_step", (2,))
    assert stop.stack.tb_frame.f_code.co_name == "rounds"


async def test_a_flow_member_gets_its_inputs(ff, sim, debug):
    ids = []
    register(ff, lambda task: ids.append(task.execution_id) or task.inputs(int))
    flow = ff.flow("shares")
    flow.add("order", after=[flow.add("child", 2, name="half")])
    await ff.submit_flow(flow)
    await sim.settle()
    assert (await debug(ff.run(ids[0]))).value == {"half": 3}


@pytest.mark.parametrize("has_copy", [False, True])
async def test_state_comes_from_the_journal_or_the_unchanged_lock_or_is_gone(ff, debug, has_copy):
    async def body(task):
        count = await task.state(int) or 0
        if has_copy:
            await task.on_rollback("undo", act)
        await task.set_state(count + 1)
        return await task.step("charge", fail, count) if count == 2 else count

    register(ff, body)
    first, second, third = [await ff.submit("order", lock="door") for _ in range(3)]
    assert (await debug(first)).value == 0
    assert (await debug(third)).function.args == (2,)
    stop = await debug(second, fits=has_copy)
    assert stop.value == 1 if has_copy else "is gone" in stop.finding.reason and not stop.finding.held_back


async def test_a_dependency_that_cannot_open_is_no_misfit(ff, debug):
    def database():
        raise ConnectionError("no database")

    async def order(task: Task, connection=Depends(database)):
        return connection

    (laptop := FlowFabric()).handler(order)
    stop = await debug(await register(ff, with_on_end).submit("order"), laptop, fits=False)
    assert ("no database" in stop.finding.reason, stop.finding.held_back) == (True, False)


@pytest.mark.realtime
async def test_a_pause_in_one_branch_does_not_change_the_order(ff, sim, debug, monkeypatch):
    pause_s = 0

    async def body(task):
        async def slow():
            if pause_s:
                await asyncio.to_thread(time.sleep, 0.02)
                time.sleep(pause_s)  # noqa: ASYNC251 - as a breakpoint does
                await asyncio.to_thread(time.sleep, 0.02)
            order.append(await task.step("slow", act, "slow"))

        async def late():
            order.append((await task.wait_for_signal("go")).payload)

        order = []
        await asyncio.gather(slow(), late())
        await task.step("last", act)
        return order

    run = await register(ff, body).submit("order")
    await sim.settle()
    await run.signal("go", "late")
    await sim.settle()
    pause_s = 0.4
    monkeypatch.setattr(expected, "OUTSIDE_S", 0.3)
    assert (await debug(run)).value == ["slow", "late"]


@pytest.mark.realtime
@pytest.mark.parametrize("place", ["before the step", "at the step", "in another branch"])
async def test_a_timeout_that_did_not_fire_does_not_cancel_the_failed_step(ff, sim, debug, place):
    limits = {}

    async def beside():
        await asyncio.sleep(0.01)
        async with asyncio.timeout(limits.get("in another branch")):
            await asyncio.sleep(60)

    async def body(task):
        async with asyncio.TaskGroup() as group:
            group.create_task(beside())
            async with asyncio.timeout(limits.get("before the step")):
                time.sleep(0.02)  # noqa: ASYNC251 - as a breakpoint does
                await task.step("second", act)
                async with asyncio.timeout(limits.get("at the step")):
                    await task.step("charge", fail)

    run = await register(ff, body).submit("order")
    await sim.settle()
    limits[place] = 0.01
    assert (await debug(run)).kind == "failed_step"


@pytest.mark.realtime
async def test_the_wait_for_a_thread_pool_counts_towards_the_grace(ff, sim, debug, monkeypatch):
    @ff.handler(retries=0)
    def order(task: SyncTask):
        with ThreadPoolExecutor(1) as pool:
            charge = pool.submit(task.step, "charge", fail)
            task.gather(lambda: (charge.exception(), task.step("clean", act)))
            charge.result()

    async def counted(self):
        waits.append(self.has_pool_threads)
        await settle(self)

    run, waits, settle = await ff.submit(order), [], HandlerRun.settle
    await sim.settle()
    monkeypatch.setattr(HandlerRun, "settle", counted)
    assert (await debug(run)).kind == "failed_step"
    assert 0 < sum(waits) < 2 * following.GRACE_S / following.POLL_S


@pytest.mark.realtime
async def test_a_dry_run_waits_for_the_threads_that_still_need_its_event_loop(ff, debug):
    running = []

    @ff.handler(retries=0)
    def order(task: SyncTask):
        def pooled():
            running.append(task)
            try:
                with ThreadPoolExecutor(1) as pool:
                    pool.submit(task.step, "fails too", fail)
                    pool.submit(time.sleep, 0.1)
                    pool.submit(task.step, "late", act)
            finally:
                running.remove(task)

        task.gather(pooled, lambda: task.step("charge", fail))

    assert (await debug(await ff.submit(order))).kind == "failed_step"
    assert running == []


@pytest.mark.library
async def test_a_database_step_does_not_connect(ff, debug):
    from sqlalchemy import create_engine
    from sqlalchemy.orm import sessionmaker

    from flowfabric.integrations.sqlalchemy import once

    @ff.handler(retries=0)
    def order(task: SyncTask):
        task.step("insert", once(task, sessionmaker(create_engine("sqlite://", creator=fail)), act))

    assert (await debug(await ff.submit(order))).kind == "failed_step"
