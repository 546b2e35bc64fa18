"""Requests through the durable HTTP client."""

import uuid

import httpx

from flowfabric import Task
from flowfabric.integrations.httpx import http_client
from tests.campaigns.soak.app import Job, handler, step
from tests.campaigns.soak.cases import feature


def serve(request):
    return httpx.Response(200, json={"answer": uuid.uuid4().hex, "usage": {"total_tokens": 3}})


@handler(limits={"tokens": 1_000})
async def consulting(task: Task, job: Job) -> bool:
    async with http_client(task, reserve={"tokens": 5}, transport=httpx.MockTransport(serve)) as client:
        answer = (await client.post("http://localhost/ask")).json()["answer"]
    first = await step(task, "keep", answer)
    await task.sleep(0.2)
    return answer == first


@feature()
async def recorded_responses(case):
    await case.completes(await case.submit(consulting), result=True)
