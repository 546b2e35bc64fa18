"""A web app with the lifespan, the dependency, the event stream and the error responses."""

import re
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated

import httpx
import pytest
from fastapi import Depends, FastAPI, Request
from fastapi.testclient import TestClient

from flowfabric import FlowFabric, FlowFabricError, Run, SyncTask, Task, errors, sync
from flowfabric.engine.ids import new_execution_id
from flowfabric.integrations.fastapi import error_response, event_stream, find_run, lifespan
from tests.support.polling import block_until

ff = FlowFabric("memory://")
app = FastAPI(lifespan=lifespan(ff, worker=True), exception_handlers={FlowFabricError: error_response})


@ff.handler
async def talk(task: Task):
    await task.emit("word", "first")
    await task.emit("word", "second")


@app.get("/runs/{execution_id}")
async def events(request: Request, run: Annotated[Run, Depends(find_run(ff))]):
    return event_stream(request, run)


@app.get("/broken")
async def broken():
    raise errors.StoreUnreachable("db.internal is away")


@app.post("/runs/{execution_id}/refusal")
async def refuse(run: Annotated[Run, Depends(find_run(ff))]):
    await run.refuse(by="ada")


@pytest.fixture
async def client():
    client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app")
    async with app.router.lifespan_context(app), client:
        yield client


async def test_a_stream_resumes_after_the_last_event_and_stops_the_browser_at_its_end(client):
    path = f"/runs/{(await ff.submit(talk)).execution_id}"
    whole = await client.get(path)
    assert whole.headers["content-type"].startswith("text/event-stream")
    first, second = re.findall(r"id: (.*)\nevent: frame\n(.*)", whole.text)
    rest = await client.get(path, headers={"Last-Event-ID": first[0]})
    assert re.findall(r"event: frame\n(.*)", rest.text) == [second[1]]
    last = re.findall(r"^id: (.*)", rest.text, re.MULTILINE)[-1]
    assert (await client.get(path, headers={"Last-Event-ID": last})).status_code == 204


async def test_a_wrong_cursor_is_refused_before_the_stream_begins(client):
    run = await ff.submit(talk)
    assert (await client.get(f"/runs/{run.execution_id}", headers={"Last-Event-ID": "x"})).status_code == 400


async def test_unknown_and_malformed_ids_are_not_found(client):
    for execution_id in (new_execution_id(), "seven"):
        assert (await client.get(f"/runs/{execution_id}")).status_code == 404


async def test_the_details_of_a_store_fault_are_logged_and_not_sent(client, caplog):
    response = await client.get("/broken")
    assert (response.status_code, response.json()["code"]) == (500, "store_unreachable")
    assert "db.internal" in caplog.text
    assert "db.internal" not in response.text


def test_worker_options_without_a_worker_are_refused():
    with pytest.raises(TypeError, match="worker=True"):
        lifespan(ff, concurrency=4)


async def test_an_answer_to_a_finished_run_is_not_called_retryable(client):
    run = await ff.submit(talk)
    await run.result()
    body = (await client.post(f"/runs/{run.execution_id}/refusal")).json()
    assert (body["code"], body["retryable"]) == ("execution_not_active", False)


@pytest.mark.slow
def test_a_sync_app_serves_def_routes_and_its_streams_keep_no_thread():
    blocking = sync.FlowFabric("memory://")
    shop = FastAPI(lifespan=lifespan(blocking, worker=True))

    @blocking.handler
    def ship(task: SyncTask) -> str:
        return task.wait_for_signal("packed").payload

    shop.post("/orders")(lambda: blocking.submit(ship).execution_id)

    @shop.get("/orders/{execution_id}")
    def follow(request: Request, run: Annotated[sync.Run, Depends(find_run(blocking))]):
        opened.append(run)
        return event_stream(request, run)

    opened = []
    with TestClient(shop) as client, ThreadPoolExecutor(50) as pool:
        order = client.post("/orders").json()
        streams = [pool.submit(client.get, f"/orders/{order}") for _ in range(50)]
        block_until(lambda: len(opened) == 50)  # Starlette has 40 threads.
        assert client.get("/orders/unknown").status_code == 404
        opened[0].signal("packed", "parcel 7")
        assert all("event: ended" in stream.result().text for stream in streams)
    with pytest.raises(RuntimeError, match="not started"):
        blocking.submit(ship)
