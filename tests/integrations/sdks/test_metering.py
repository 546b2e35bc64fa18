"""Known usage counts once, whichever of ``http_client``, ``run_agent`` and ``task.reserve`` see it."""

import asyncio
import logging
from contextlib import nullcontext, suppress

import anthropic
import httpx
import httpx2
import openai
import pytest
from pydantic_ai import Agent
from pydantic_ai.exceptions import FallbackExceptionGroup, ModelHTTPError
from pydantic_ai.messages import ModelResponse
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.anthropic import AnthropicProvider
from pydantic_ai.providers.openai import OpenAIProvider

from flowfabric import SyncTask, Task
from flowfabric.errors import RunFailed
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent
from flowfabric.testing import crash_at_each_step
from tests.integrations.sdks.mocks import Site, chunk, completion, fetch, stream_of, tokens
from tests.support.simulations import on_each_store

pytestmark = pytest.mark.subprocess  # The SDK asks a subprocess for the platform.

CHAT = "/v1/chat/completions"


def agent_on(http):
    client = openai.AsyncOpenAI(api_key="k", base_url="http://site.test/v1", http_client=http, max_retries=0)
    model = OpenAIChatModel("m", provider=OpenAIProvider(openai_client=client))
    return Agent(model, name="chat", capabilities=[FlowFabricDurability()])


@pytest.mark.parametrize("block", [None, 10, 45, 300])
@pytest.mark.parametrize(
    ("by_agent", "by_client"),
    [(None, "plain"), (100, "plain"), (None, None), (20, 100), (100, None), ("none", None), ("none", 100)],
)
async def test_a_request_counts_once_under_any_layers(ff, outcome, rerun, *, block, by_agent, by_client):
    site = Site(lambda _: completion(30))

    async def ask(task):
        is_plain = by_client == "plain"
        http = httpx.AsyncClient(**site.options) if is_plain else site.client(task, reserve=tokens(by_client))
        if by_agent == "none":
            await http.post(CHAT)
        else:
            await run_agent(task, agent_on(http), "Hi", reserve_tokens=by_agent)

    @ff.handler
    async def chat(task: Task):
        async with task.reserve(tokens=block) if block else nullcontext() as spent:
            await task.step("first", ask, task)
            await task.sleep(60)
            await ask(task)
            if block:
                spent.settle(tokens=60)
        await rerun(task)

    assert (await outcome(chat), len(site.requests)) == ((None, 60), 2)


@on_each_store
@pytest.mark.parametrize(
    ("reserved", "settled", "counted"),
    [(100, None, 100), (40, None, 90), (100, 5, 90), (100, 95, 95), (40, 200, 200), (100, "raises", 90)],
)
async def test_a_blocks_cost_includes_its_requests(ff, outcome, *, reserved, settled, counted):
    site = Site(lambda _: completion(30))

    @ff.handler
    async def chat(task: Task):
        with suppress(KeyError):
            async with task.reserve(tokens=reserved) as spent:
                client = site.client(task, reserve=tokens(35))
                await asyncio.gather(client.post(CHAT), client.post(CHAT))
                await task.sleep(60)
                await client.post(CHAT)
                if settled == "raises":
                    raise KeyError
                if settled:
                    spent.settle(tokens=settled)
        await task.sleep(60)

    assert await outcome(chat) == (None, counted)


async def test_a_block_that_is_retried_counts_each_request_once(ff, outcome):
    site = Site(lambda _: completion(30), [completion(30), httpx.Response(500)])

    @ff.handler(retries=1)
    def chat(task: SyncTask):
        with task.reserve(tokens=20) as spent:
            for turn in range(1, 4):
                site.client(task).post(CHAT).raise_for_status()
                spent.settle(tokens=30 * turn)

    assert await outcome(chat) == (None, 90)


async def test_requests_need_no_room_beside_the_block_that_has_reserved_it(ff, sim):
    site = Site(lambda _: completion(30))

    @ff.handler(limits={"tokens": 100})
    async def chat(task: Task):
        async with task.reserve(tokens=100):
            for _ in range(3):
                await run_agent(
                    task, agent_on(site.client(task, reserve=tokens(30))), "Hi", reserve_tokens=30
                )

    assert await (await ff.submit(chat)).result() is None


@pytest.mark.parametrize("reserved", [10, 100])
async def test_a_block_for_one_budget_hides_nothing_from_another(ff, outcome, reserved):
    site, team = Site(lambda _: completion(30)), await ff.create_budget("team", hard={"tokens": 1_000})

    @ff.handler
    async def chat(task: Task):
        async with task.reserve("team", tokens=reserved) as spent:
            await site.client(task).post(CHAT)
            spent.settle(tokens=30)

    assert (await outcome(chat), (await team.status()).usage) == ((None, 30), {"tokens": 30})


async def test_a_crash_never_counts_less_than_was_paid(ff):
    site = Site(lambda _: completion(30))

    @ff.handler
    async def chat(task: Task):
        async with task.reserve(tokens=40) as spent:
            for turn in (1, 2):
                await run_agent(task, agent_on(site.client(task, reserve=tokens(30))), "Hi")
                spent.settle(tokens=30 * turn)
        return (await ff.runs().cost(by="team"))[""]["tokens"]

    counts = []
    async for crash in crash_at_each_step(ff, chat):
        counts.append((crash.result, 30 * len(site.requests)))
        site.requests.clear()
    assert counts[0] == (60, 60)
    assert all(paid <= counted <= paid + 70 for counted, paid in counts), counts


@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize("last", ["good", "bad"])
async def test_an_answer_that_a_fallback_model_rejects_counts(ff, outcome, last, is_durable):
    site = Site(script=[completion(50, "bad"), completion(30, last)])

    def is_bad(response: ModelResponse) -> bool:
        return response.text == "bad"

    @ff.handler
    async def chat(task: Task):
        http = site.client(task) if is_durable else httpx.AsyncClient(**site.options)
        model = FallbackModel(agent_on(http).model, agent_on(http).model, fallback_on=is_bad)
        with suppress(FallbackExceptionGroup):
            await run_agent(task, Agent(model, name="chat", capabilities=[FlowFabricDurability()]), "Hi")

    assert await outcome(chat) == (None, 80)


async def test_a_rejected_answer_counts_if_another_error_ends_the_chain(ff, outcome):
    site = Site(script=[completion(50, "bad"), httpx.Response(400, json={})])

    def is_bad(response: ModelResponse) -> bool:
        return response.text == "bad"

    @ff.handler
    async def chat(task: Task):
        http = httpx.AsyncClient(**site.options)
        model = FallbackModel(agent_on(http).model, agent_on(http).model, fallback_on=is_bad)
        with suppress(ModelHTTPError):
            await run_agent(task, Agent(model, name="chat", capabilities=[FlowFabricDurability()]), "Hi")

    assert await outcome(chat) == (None, 50)


@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize("reserved", [None, 100])
async def test_a_request_of_an_event_handler_counts_beside_the_models(ff, outcome, reserved, is_durable):
    last = {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}
    usage = {"usage": completion(50).json()["usage"]}
    site = Site(script=[stream_of(chunk("Hello"), chunk("") | last | usage, "[DONE]"), completion(30)])

    @ff.handler
    async def chat(task: Task):
        async def moderate(_context, events):
            async for event in events:
                if event.event_kind == "part_start":
                    await site.client(task).post(CHAT)

        model = agent_on(site.client(task) if is_durable else httpx.AsyncClient(**site.options)).model
        agent = Agent(model, name="chat", capabilities=[FlowFabricDurability(event_stream_handler=moderate)])
        await run_agent(task, agent, "Hi", reserve_tokens=reserved)

    assert await outcome(chat) == (None, 80)


async def test_an_agent_counts_the_tokens_of_an_advisor(ff, outcome):
    own = {
        "input_tokens": 10,
        "output_tokens": 5,
        "cache_read_input_tokens": 20,
        "cache_creation_input_tokens": 0,
    }
    iterations = [own | {"type": kind} for kind in ("compaction", "advisor_message", "message")]
    message = {"id": "m", "type": "message", "role": "assistant", "model": "m", "stop_reason": "end_turn"}
    message |= {"content": [{"type": "text", "text": "Hello"}], "usage": own | {"iterations": iterations}}

    @ff.handler
    async def chat(task: Task):
        http = httpx2.AsyncClient(
            transport=httpx2.MockTransport(lambda _: httpx2.Response(200, json=message))
        )
        client = anthropic.AsyncAnthropic(api_key="k", base_url="http://site.test", http_client=http)
        model = AnthropicModel("m", provider=AnthropicProvider(anthropic_client=client))
        agent = Agent(model, name="chat", capabilities=[FlowFabricDurability()])
        await run_agent(task, agent, "Hi", model_settings={"max_tokens": 100})

    assert await outcome(chat) == (None, 105)


async def test_an_agent_without_a_reservation_stops_at_its_limit(ff, sim):
    site = Site(lambda _: completion(30))

    @ff.handler(limits={"tokens": 70}, retries=2)
    async def chat(task: Task):
        for _ in range(10):
            await run_agent(task, agent_on(httpx.AsyncClient(**site.options)), "Hi")

    with pytest.raises(RunFailed, match="leave no room"):
        await (await ff.submit(chat)).result()
    assert len(site.requests) == 3


@pytest.mark.parametrize(
    "usage", [lambda _: {"tokens": 0.5}, lambda _: {"tokens": -1}, lambda _: 5, lambda response: {}["usage"]]
)
async def test_a_failing_usage_function_costs_the_reservation_and_no_answer(ff, outcome, caplog, usage):
    site = Site(lambda _: completion(30))

    @ff.handler
    async def chat(task: Task):
        return (await site.client(task, reserve=tokens(100), usage=usage).post(CHAT)).status_code

    with caplog.at_level(logging.WARNING):
        assert await outcome(chat) == (200, 100)
    assert "its usage could not be read, so its reservation counts" in caplog.text


@pytest.mark.parametrize(
    ("how", "reserved", "counted"),
    [
        ("stream", None, 300),
        ("stream", 100, 300),
        ("stream", 400, 400),
        ("whole", None, 300),
        ("with an image", None, 300),
        ("agent", None, 300),
        ("agent", 400, 400),
        ("agent with a client", None, 300),
        ("no model", None, 0),
    ],
)
async def test_an_answer_without_usage_counts_an_estimate_from_its_text(
    ff, outcome, caplog, *, how, reserved, counted
):
    prompt, words = "one " * 100, ["two "] * 200
    site = Site(lambda _: completion(0, "".join(words)))
    if how == "stream":
        site.respond = lambda _: stream_of(*map(chunk, words), "[DONE]")
    if how == "no model":
        site.respond = lambda _: httpx.Response(200, json={"text": prompt})
    content = [{"type": "text", "text": prompt}]
    if how == "with an image":
        content.append({"type": "image_url", "image_url": {"url": "data:image/png;base64," + "A" * 10**6}})

    @ff.handler
    async def chat(task: Task):
        if "agent" in how:
            http = site.client(task) if "client" in how else httpx.AsyncClient(**site.options)
            await run_agent(task, agent_on(http), prompt, reserve_tokens=reserved)
        else:
            path, body = "/orders" if how == "no model" else CHAT, {"messages": [{"content": content}]}
            await fetch(site.client(task, reserve=tokens(reserved)), "POST", path, stream=True, json=body)

    assert await outcome(chat) == (None, counted)
    assert "usage" not in caplog.text


@pytest.mark.parametrize("layers", ["in turn", "at once", "agent"])
@pytest.mark.parametrize("limit", [1, 2])
async def test_blocks_that_reserve_too_few_requests_wait_for_the_others(ff, sim, limit, layers):
    times = []
    site = Site(lambda _: times.append(sim.now.timestamp()) or completion(30))
    await ff.create_budget("model", hard={"requests": limit}, per=60)
    month = await ff.create_budget("month", hard={"requests": 100, "tokens": 10_000})

    @ff.handler(budgets=["model", "month"])
    async def chat(task: Task):
        async def ask(turn):
            if layers == "agent":
                await run_agent(task, agent_on(site.client(task)), "Hi")
            else:
                await site.client(task).post(CHAT, json=turn)

        async with task.reserve(requests=1, tokens=100):
            if layers == "at once":
                await task.gather(*map(ask, range(3)))
            else:
                for turn in range(3):
                    await ask(turn)

    for run in await ff.submit_many(chat, [None] * 4):
        await run.result()
    assert all(later - earlier >= 60 for earlier, later in zip(times, times[limit:], strict=False))
    assert (await month.status()).usage == {"requests": 12, "tokens": 400}
