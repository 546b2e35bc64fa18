"""Each try of a step that really runs has a span, which is the parent of the spans inside the step."""

import asyncio

import httpx
import pytest
from opentelemetry.trace import StatusCode

from flowfabric import FlowFabric, Retry, SyncTask, Task
from flowfabric.remote import HttpEngine
from flowfabric.server import ServerOptions, Service, make_app
from tests.observability.spans import Stage
from tests.support.planted_secrets import PLANTED, TOKEN, found_in
from tests.worker import computing


@pytest.fixture
def stage():
    return Stage()


@pytest.fixture
def ff(stage):
    return FlowFabric("memory://", tracing=stage.tracing)


def steps(stage):
    return [span for span in stage.exporter.get_finished_spans() if span.name.startswith("ff.step")]


async def test_a_replayed_step_has_no_span_and_each_try_has_one(ff, sim, stage):
    failures = [ValueError("CANARY")]

    def charge():
        if failures:
            raise failures.pop()

    @ff.handler
    async def order(task: Task):
        async def branch(name):
            await task.step(name, int)

        await task.gather(branch("reserve"), branch("x" * 250))
        await task.with_options(retries=1).step("charge", charge)
        await task.sleep(60)

    run = await ff.submit(order)
    await run.result()
    reserve, long, failed, charged = steps(stage)
    assert [one.name for one in (reserve, long)] == ["ff.step reserve", f"ff.step {'x' * 250}"]
    assert reserve.attributes["step"] == "gather[0]/0 > reserve"
    assert reserve.parent == stage.all("ff.run order")[0].context
    assert (failed.status.status_code, failed.attributes["error.type"]) == (StatusCode.ERROR, "ValueError")
    assert "CANARY" not in failed.to_json()
    assert dict(charged.attributes) == {
        "execution_id": run.execution_id,
        "step": "charge",
        "step_ordinal": 0,
        "try_index": 1,
    }


@pytest.mark.parametrize("kind", ["in_loop", "in_thread"])
async def test_the_spans_of_libraries_are_children_of_their_step(ff, sim, stage, kind):
    def query(name):
        stage.tracer.start_span(name).end()

    async def query_later(name):
        await asyncio.to_thread(query, name)

    @ff.handler
    async def in_loop(task: Task):
        await task.step("plain", query, "plain")
        await task.step("async", query_later, "async")
        await task.with_options(timeout=60).step("timed", query, "timed")
        await task.map(query, ["query"])
        query("outside")

    @ff.handler
    def in_thread(task: SyncTask):
        task.step("plain", query, "plain")
        task.step("async", query_later, "async")
        task.with_options(timeout=60).step("timed", query, "timed")
        task.map(query, ["query"])
        query("outside")

    await (await ff.submit(kind)).result()
    await sim.settle()
    for name in ("plain", "async", "timed", "query"):
        assert stage.one(name).parent == stage.one(f"ff.step {name}").context
        assert stage.one(f"ff.step {name}").parent == stage.one("outside").parent
    assert stage.one("outside").parent == stage.one(f"ff.run {kind}").context


@pytest.mark.subprocess
@pytest.mark.slow
async def test_a_step_in_a_process_runs_in_its_span(ff, sim, stage):
    @ff.handler
    async def work(task: Task):
        return await task.with_options(process=True).step("look", computing.current_span)

    seen = await (await ff.submit(work)).result()
    assert seen == "{0.trace_id} {0.span_id}".format(stage.one("ff.step look").context)


async def test_a_frame_has_no_span_here_and_none_on_its_way_to_a_server(ff, sim, stage):
    service = Service(sim.engine, ServerOptions(), tracing=stage.tracing)
    transport, layers = httpx.ASGITransport(make_app(service)), [stage.tracing.layer]

    @ff.handler
    async def write(task: Task):
        before = len(stage.exporter.get_finished_spans())
        await task.emit("token", "near")
        task._runtime.leased.engine = far
        await task.emit("token", "far")
        return [span.name for span in stage.exporter.get_finished_spans()[before:] if span.parent]

    async with HttpEngine(
        "http://localhost", transport=transport, layers=layers, tracing=stage.tracing
    ) as far:
        assert await (await ff.submit(write)).result() == []
    service.close()


async def test_a_secret_in_a_steps_name_or_a_failures_category_is_masked(ff, sim, stage):
    @ff.handler
    async def order(task: Task):
        for text, _ in PLANTED.values():
            await task.step(text, int)
        raise Retry("later", category=TOKEN)

    await (await ff.submit(order)).wait()
    assert len(steps(stage)) == len(PLANTED)
    assert found_in("".join(span.to_json() for span in stage.exporter.get_finished_spans())) == []
