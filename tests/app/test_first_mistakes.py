"""The mistakes that newcomers make first get a message that names the remedy."""

import sys
import threading
import time
from types import SimpleNamespace

import pytest

from flowfabric import Flow, FlowFabric, RunFailed, SyncTask, Task, sync
from flowfabric.client.sync.portal import Portal
from flowfabric.worker import watchdog


def charge(amount):
    return amount


async def charge_later(amount):
    return amount


async def add(a: int, b: int) -> int:
    return a + b


@pytest.fixture
async def ff():
    async with FlowFabric("memory://") as app:
        yield app


async def failure_of(ff, function):
    run = await ff.submit(ff.handler(function))
    async with ff.worker():
        with pytest.raises(RunFailed) as caught:
            await run.result(30)
    return str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("is_sync", [False, True])
@pytest.mark.parametrize(
    ("method", "arguments", "remedy"),
    [
        ("step", lambda: (lambda: 1,), '("name", function, ...)'),
        ("step", lambda: ("c", charge(1)), "without calling it"),
        ("step", lambda: ("c", charge_later(1)), "without calling it"),
        ("on_rollback", lambda: (charge, 1), '("charge", charge, ...)'),
        ("on_rollback", lambda: ("c", charge(1)), "without calling it"),
        ("on_rollback", lambda: ("c", charge_later(1)), "without calling it"),
    ],
)
async def test_a_step_without_a_name_or_a_function(ff, is_sync, method, arguments, remedy):
    async def pay(task: Task):
        await getattr(task, method)(*arguments())

    def pay_in_thread(task: SyncTask):
        getattr(task, method)(*arguments())

    message = await failure_of(ff, pay_in_thread if is_sync else pay)
    assert f"task.{method}" in message
    assert remedy in message


async def test_arguments_by_name_in_a_submission(ff):
    with pytest.raises(TypeError, match=r"no option 'a'.*handler\.bind"):
        await ff.submit(ff.handler(add), a=1)


async def test_several_inputs_in_a_submission(ff):
    handler = ff.handler(add)
    with pytest.raises(TypeError, match=r"one input, but got 2.*handler\.bind"):
        await ff.submit(handler, 1, 2)
    with pytest.raises(TypeError, match=r"handler\.bind"):
        Flow("sums").add(handler, 1, 2)
    with pytest.raises(TypeError, match=r"handler\.bind"):
        sync.FlowFabric("memory://").submit(handler, 1, 2)


@pytest.mark.slow
@pytest.mark.parametrize("is_sync", [False, True])
@pytest.mark.parametrize("method", ["call", "submit"])
async def test_several_inputs_for_a_child(ff, is_sync, method):
    async def parent(task: Task):
        await getattr(task, method)("add", 1, 2)

    def parent_in_thread(task: SyncTask):
        getattr(task, method)("add", 1, 2)

    assert "handler.bind" in await failure_of(ff, parent_in_thread if is_sync else parent)


async def test_a_result_that_no_worker_produces(ff):
    run = await ff.submit("greet")
    with pytest.raises(TimeoutError, match="Check that a worker is running") as caught:
        await run.result(0.01)
    assert run.execution_id in str(caught.value)

    flow = Flow("greetings")
    flow.add("greet")
    with pytest.raises(TimeoutError, match=r"The flow .* has not ended within 0\.01 s"):
        await (await ff.submit_flow(flow)).result(0.01)


@pytest.mark.realtime
@pytest.mark.slow
async def test_a_step_that_blocks_the_event_loop(ff, caplog, monkeypatch):
    monkeypatch.setattr(watchdog, "BLOCKED_S", 0.2)

    def block_until_reported():
        end = time.monotonic() + 30
        while "blocks the event loop" not in caplog.text and time.monotonic() < end:
            threading.Event().wait(0.05)  # in frames of a library

    @ff.handler
    async def report(task: Task):
        await task.gather(task.step("render", block_until_reported))

    async with ff.worker(lease_ttl_ms=3_000):
        await (await ff.submit(report)).result(60)
    assert "the step 'render' of the handler 'report'" in caplog.text
    assert "asyncio.to_thread" in caplog.text
    [told] = [record.getMessage() for record in caplog.records if "[loop_blocked]" in record.getMessage()]
    assert told.startswith(f"block_until_reported ({__file__}:")


def test_the_sync_api_under_gevent(monkeypatch):
    """With gevent's threads, every caller is in the thread of the portal's event loop."""
    monkey = SimpleNamespace(is_module_patched=lambda name: name == "threading")
    monkeypatch.setitem(sys.modules, "gevent.monkey", monkey)
    portal = Portal()

    async def call_from_the_loop():
        portal.require_outside()

    portal.open()
    try:
        with pytest.raises(RuntimeError, match="gevent has patched"):
            portal.call(call_from_the_loop)
    finally:
        portal.close()
