"""An answer that is ordered in one request and fetched in others counts once."""

import asyncio
import json

import httpx
import pytest

from flowfabric import Task
from tests.integrations.sdks.mocks import Site, tokens
from tests.support.simulations import on_each_store


def answer(used=None, *, background=True):
    state = {"status": "completed" if used else "queued", "usage": used and {"total_tokens": used}}
    return httpx.Response(200, json={"id": "r", "object": "response", "background": background, **state})


@pytest.mark.central
@on_each_store
@pytest.mark.parametrize(("reserved", "counted"), [(None, 300), (100, 300), (400, 400)])
async def test_a_background_answer_counts_once_however_often_it_is_fetched(ff, outcome, reserved, counted):
    site = Site(lambda _: answer(300), [answer(), answer()])

    async def poll(client):
        await asyncio.gather(client.get("/v1/responses/r"), client.get("/v1/responses/r"))

    @ff.handler
    async def research(task: Task):
        client = site.client(task, reserve=tokens(reserved))
        await client.post("/v1/responses")
        for _ in range(2):
            await task.step("poll", poll, client)
            await task.sleep(60)
        await client.post("/v1/responses/r/cancel")

    assert await outcome(research) == (None, counted)


@pytest.mark.parametrize(("background", "counted"), [(True, 300), (False, 0)])
async def test_another_runs_answer_counts_only_if_its_creation_had_no_usage(ff, outcome, background, counted):
    site = Site(lambda _: answer(300, background=background))

    @ff.handler
    async def read(task: Task):
        for _ in range(2):
            await site.client(task, reserve=tokens(100)).get("/v1/responses/r")

    assert await outcome(read) == (None, counted)


@pytest.mark.parametrize(
    ("call", "counted"),
    [("POST /v1/messages/count_tokens", 0), ("GET /search", 200), ("POST /v1/responses", 600)],
)
async def test_each_paid_request_counts_and_no_free_one(ff, outcome, call, counted):
    site = Site(lambda request: answer(300) if "responses" in call else httpx.Response(200, json={"n": 5}))

    @ff.handler
    async def ask(task: Task):
        for _ in range(2):
            await site.client(task, reserve=tokens(100)).request(*call.split())

    assert await outcome(ask) == (None, counted)


@pytest.mark.parametrize(("reserve", "counted"), [({"tokens": 100}, 12), (None, 0)])
async def test_the_usage_in_a_fetched_body_replaces_a_reservation(ff, outcome, reserve, counted):
    site = Site(lambda _: httpx.Response(200, json={"text": "hello", "usage": {"total_tokens": 12}}))

    @ff.handler
    async def chat(task: Task):
        await site.client(task, reserve=reserve).get("/complete")

    assert await outcome(chat) == (None, counted)


@pytest.mark.parametrize("reserve", [None, {"tokens": 50}])
@pytest.mark.parametrize("kind", ["inline", "embeddings", "file"])
async def test_a_gemini_batch_counts_once(ff, outcome, rerun, kind, reserve):
    answer = {"usageMetadata": {"totalTokenCount": 100}, "text": "a" * 150_000}
    results = [{"response": {"tokenCount": "100"} if kind == "embeddings" else answer}] * 2 + [{"error": {}}]
    output = {
        "inline": {"inlinedResponses": {"inlinedResponses": results}},
        "embeddings": {"inlinedEmbedContentResponses": {"inlinedResponses": results}},
        "file": {"responsesFile": "files/batch-b1"},
    }[kind]

    def respond(request):
        if "/files/" in request.url.path:
            return httpx.Response(200, text="\n".join(map(json.dumps, results)))
        batch = {"name": "batches/b1", "metadata": {"state": "BATCH_STATE_PENDING"}}
        done = {"metadata": {"state": "BATCH_STATE_SUCCEEDED", "output": output}, "response": output}
        return httpx.Response(200, json=batch | done if len(site.requests) > 2 else batch)

    site = Site(respond)

    @ff.handler
    async def ask(task: Task):
        client = site.client(task, reserve=reserve)
        await client.post("/v1beta/models/m:batchGenerateContent")
        for _ in range(3):
            await client.get("/v1beta/batches/b1")
        for _ in range(2 if kind == "file" else 0):
            await client.get("/download/v1beta/files/batch-b1:download")
        await rerun(task)

    assert await outcome(ask) == (None, 200)


async def test_a_batch_on_vertex_that_counts_nothing_is_warned_of(ff, outcome, caplog):
    site = Site(lambda _: httpx.Response(200, json={"state": "JOB_STATE_PENDING"}))

    @ff.handler
    async def ask(task: Task):
        await site.client(task).post("/v1/projects/p/locations/l/batchPredictionJobs")

    await outcome(ask)
    assert "it reports no usage, so nothing counts" in caplog.text
