"""Tracers and other task factories change neither journal keys nor the order that a handler sees."""

import asyncio
import itertools
from contextlib import contextmanager

import anyio
import pytest
import sentry_sdk
from opentelemetry.instrumentation.asyncio import AsyncioInstrumentor
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from sentry_sdk.integrations.asyncio import AsyncioIntegration
from sentry_sdk.transport import Transport

from flowfabric import FlowFabric, Task
from flowfabric.reruns.loop import hook_checks
from tests.support.polling import until
from tests.worker.stage import working

pytestmark = pytest.mark.library


@contextmanager
def opentelemetry():
    instrumentor, reader = AsyncioInstrumentor(), InMemoryMetricReader()
    instrumentor.instrument(tracer_provider=TracerProvider(), meter_provider=MeterProvider([reader]))
    try:
        yield
    finally:
        instrumentor.uninstrument()
    assert reader.get_metrics_data() is not None


@contextmanager
def sentry():
    events, loop = [], asyncio.get_running_loop()

    class InMemory(Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))

    before = loop.get_task_factory()
    options = {"default_integrations": False, "auto_enabling_integrations": False, "release": "1"}
    sentry_sdk.init(
        "http://key@127.0.0.1/1", transport=InMemory, integrations=[AsyncioIntegration()], **options
    )
    AsyncioIntegration.setup_once()  # Sentry does this only once in a process.
    assert loop.get_task_factory() is not before
    try:
        yield
    finally:
        sentry_sdk.get_client().close()
        sentry_sdk.get_global_scope().set_client(None)
    assert events == []


def booking(ff, tickets):
    @ff.handler(version=1)
    async def book(task: Task):
        async def reserve():
            return await task.step("draw", next, tickets)

        async def keep():
            seats.append(await reserve())

        seats = await asyncio.gather(reserve(), task.step("draw", next, tickets))
        seats += await task.gather(reserve(), reserve())
        seats += [await asyncio.wait_for(reserve(), 60), await asyncio.create_task(reserve())]
        seats += [await done for done in asyncio.as_completed([reserve(), reserve()])]
        done, _ = await asyncio.wait({asyncio.create_task(reserve()) for _ in range(5)})
        seats += [one.result() for one in done]
        async with asyncio.TaskGroup() as group, anyio.create_task_group() as other:
            group.create_task(keep())
            other.start_soon(keep)
        await task.step("print", seen.append, seats)
        await task.wait_for_signal("paid")
        return seats

    seen = []
    return seen


async def is_suspended(run):
    return await run.state() == "suspended"


@pytest.mark.parametrize("observer", [opentelemetry, sentry])
@pytest.mark.parametrize("when", ["first run", "before the second worker", "beside the worker"])
async def test_an_observer_changes_nothing_for_work_that_has_begun(observer, when, monkeypatch):
    monkeypatch.setattr(hook_checks, "_results", {})
    loop, tickets = asyncio.get_running_loop(), itertools.count()
    async with FlowFabric("memory://") as ff:
        seen = booking(ff, tickets)

        async def begin():
            async with working(ff, journal_cache_mb=0):
                run = await ff.submit("book")
                await until(lambda: is_suspended(run))
            return run

        async def finish(run):
            await run.signal("paid")
            return await run.result(30)

        if when == "first run":
            with observer():
                run = await begin()
            loop.set_task_factory(None)
            async with working(ff):
                seats = await finish(run)
        elif when == "before the second worker":
            run = await begin()
            with observer():
                async with working(ff):
                    seats = await finish(run)
        else:
            run = await begin()
            async with working(ff) as worker:
                await until(lambda: worker._runner._hooks)
                with observer():
                    seats = await finish(run)
        loop.set_task_factory(None)
    assert ([seats], sorted(seats), next(tickets)) == (seen, list(range(15)), 15)
