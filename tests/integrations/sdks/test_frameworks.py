"""The durable HTTP client below the OpenAI Agents SDK and LangGraph."""

import operator
import ssl
from typing import Annotated, TypedDict

import agents
import openai
import pytest
from langchain_openai import ChatOpenAI
from langgraph.graph import START, StateGraph

from flowfabric import SyncTask, Task
from flowfabric.integrations.httpx import http_client
from flowfabric.testing import crash_at_each_step
from tests.integrations.sdks.provider import KEY
from tests.support.simulations import also_served

pytestmark = pytest.mark.server

agents.set_tracing_disabled(True)

OPTIONS = {"reserve": {"tokens": 100}, "verify": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}


class State(TypedDict):
    answers: Annotated[list[str], operator.add]


async def run_agent(task, provider, stream):
    @agents.function_tool
    async def look_up() -> str:
        return await task.step("look up", str, "found")

    client = openai.AsyncOpenAI(api_key=KEY, base_url=provider.url, http_client=http_client(task, **OPTIONS))
    agent = agents.Agent("support", model=agents.OpenAIResponsesModel("a", client), tools=[look_up])
    if not stream:
        return [(await agents.Runner.run(agent, "hello")).final_output]
    result = agents.Runner.run_streamed(agent, "hello")
    async for event in result.stream_events():
        await task.emit("event", event.type)
    return [result.final_output]


def graph_of(task, provider, stream):
    """Two nodes that call a model at the same time."""
    is_sync, graph = isinstance(task, SyncTask), StateGraph(State)
    client = {"http_client" if is_sync else "http_async_client": http_client(task, **OPTIONS)}
    options = {"streaming": stream, "stream_usage": True, "stream_chunk_timeout": None}
    for name in "ab":
        model = ChatOpenAI(model=name, api_key=KEY, base_url=provider.url, **options, **client)

        def node(state, model=model):
            return {"answers": [model.invoke("hello").content]}

        async def async_node(state, model=model):
            return {"answers": [(await model.ainvoke("hello")).content]}

        graph.add_node(name, node if is_sync else async_node).add_edge(START, name)
    return graph.compile()


def handler_for(ff, provider, framework, stream):
    async def agent(task: Task):
        if framework == "agents":
            return await run_agent(task, provider, stream)
        return (await graph_of(task, provider, stream).ainvoke({"answers": []}))["answers"]

    def sync_agent(task: SyncTask):
        return graph_of(task, provider, stream).invoke({"answers": []})["answers"]

    return ff.handler(sync_agent if framework == "sync langgraph" else agent)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("framework", ["agents", "langgraph", "sync langgraph"])
async def test_a_crash_never_repeats_a_recorded_request(ff, provider, framework, stream):
    counts, models = [], "a" if framework == "agents" else "ab"
    async for crash in crash_at_each_step(ff, handler_for(ff, provider, framework, stream)):
        assert "".join(answer[0] for answer in crash.result) == models, crash.place
        counts.append(len(provider.requests))
        provider.requests.clear()
    # There are two requests, and a crash repeats those that are under way: one for each model.
    assert min(counts[1:]) < 2 + len(models)
    assert max(counts) <= 2 + len(models)


async def waits_and_counts(ff, provider, framework, stream):
    provider.script = [None, (429, {"retry-after": "300"})]
    budget = await ff.create_budget("models", hard={"tokens": 1_000})
    await (await ff.submit(handler_for(ff, provider, framework, stream), budgets=["models"])).result()
    return len(provider.requests), (await budget.status()).usage


@also_served
@pytest.mark.parametrize("framework", ["agents", "langgraph"])
async def test_a_framework_is_suspended_for_retry_after(ff, sim, provider, framework):
    assert await waits_and_counts(ff, provider, framework, stream=False) == (3, {"tokens": 60})


@pytest.mark.parametrize("framework", ["agents", "langgraph", "sync langgraph"])
async def test_a_streaming_framework_is_suspended_for_retry_after(ff, sim, provider, framework):
    assert await waits_and_counts(ff, provider, framework, stream=True) == (3, {"tokens": 60})


async def test_the_random_cache_key_of_the_agents_sdk_is_no_drift(ff, sim, provider, monkeypatch):
    # The SDK sends this key only to OpenAI's own address.
    monkeypatch.setattr("agents.models.openai_responses.is_official_openai_client", lambda _: True)

    @ff.handler
    async def support(task: Task):
        await run_agent(task, provider, stream=False)
        await task.sleep(60)

    run = await ff.submit(support)
    await sim.advance(61)
    assert await run.state() == "completed"
    assert [request["prompt_cache_key"][:15] for request in provider.requests] == ["agents-sdk:run:"] * 2
