"""Each request that is sent counts once in ``requests``, and a 429 holds the budgets that have ``per``."""

import asyncio
from contextlib import nullcontext, suppress

import anthropic
import httpx
import httpx2
import openai
import pytest
from pydantic_ai import Agent
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.anthropic import AnthropicProvider
from pydantic_ai.providers.openai import OpenAIProvider

from flowfabric import SyncTask, Task, errors
from flowfabric.contracts import HoldBudgetArgs, ReadCostArgs
from flowfabric.integrations import httpx as steps
from flowfabric.integrations import httpx2 as steps2
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent
from tests.integrations.sdks.mocks import Site, completion, fetch
from tests.support.simulations import on_each_store

pytestmark = pytest.mark.subprocess  # The SDK asks a subprocess for the platform.

CHAT = "/v1/chat/completions"
LIMITS = {"requests": 100, "tokens": 10_000}
MESSAGE = {
    "id": "m",
    "type": "message",
    "role": "assistant",
    "model": "m",
    "content": [{"type": "text", "text": "Hello"}],
    "stop_reason": "end_turn",
    "usage": {"input_tokens": 10, "output_tokens": 20},
}


class Provider:
    """Gives the replies in its script, and then answers. A reply is a status with headers, or an error."""

    def __init__(self, *script, library=httpx2):
        self.script, self.library, self.received = list(script), library, 0
        self.options = {"transport": library.MockTransport(self.serve), "base_url": "http://site.test"}

    def serve(self, request):
        reply = self.script.pop(0) if self.script else 200
        self.received += reply != "ConnectError"
        if isinstance(reply, str):
            raise getattr(self.library, reply)("it failed", request=request)
        status, headers = reply if isinstance(reply, tuple) else (reply, {})
        answer = MESSAGE if request.url.path.endswith("messages") else completion().json()
        return self.library.Response(status, headers=headers, json=answer if status == 200 else {"error": {}})

    def client(self, task, **options):
        return (steps if self.library is httpx else steps2).http_client(task, **self.options | options)

    def plain(self):
        return self.library.AsyncClient(**self.options)


def too_many(seconds):
    return 429, {"retry-after": str(seconds)}


def model_of(sdk, http, retries=0):
    options = {"api_key": "k", "base_url": "http://site.test/v1", "http_client": http, "max_retries": retries}
    if sdk == "openai":
        return OpenAIChatModel("m", provider=OpenAIProvider(openai_client=openai.AsyncOpenAI(**options)))
    client = anthropic.AsyncAnthropic(**options)
    return AnthropicModel("m", provider=AnthropicProvider(anthropic_client=client))


def agent_of(model):
    return Agent(model, name="chat", capabilities=[FlowFabricDurability()])


@pytest.fixture
def usage_of(ff, sim):
    """Runs a handler to its end under a budget, and returns the amounts that the budget has counted."""

    async def run(handler):
        budget = await ff.create_budget("models", hard=LIMITS)
        await (await ff.submit(handler, budgets=["models"])).result()
        status = await budget.status()
        assert not any(status.reserved.values())
        return status.usage.get("requests", 0), status.usage.get("tokens", 0)

    return run


REDIRECT = 307, {"location": CHAT}
SCRIPTS = {
    "answered": ((), 1, 30),
    "refused": ((400,), 1, 0),
    "resent": ((too_many(20), (503, {"retry-after": "1"})), 3, 30),
    "redirected": ((REDIRECT, REDIRECT), 3, 30),
    "redirected to nowhere": ((REDIRECT, "ConnectError"), 1, 0),
    "unsent": (("ConnectError",), 0, 0),
    "timed out": (("ReadTimeout",), 1, 100),
}


@pytest.mark.parametrize("library", [httpx, httpx2], ids=lambda library: library.__name__)
@pytest.mark.parametrize("flavour", ["async", "async stream", "sync", "sync stream"])
@pytest.mark.parametrize("case", SCRIPTS)
async def test_a_client_counts_the_requests_that_it_has_sent(ff, usage_of, case, flavour, library):
    script, *expected = SCRIPTS[case]
    provider, options = (
        Provider(*script, library=library),
        {"reserve": {"tokens": 100}, "follow_redirects": True},
    )

    @ff.handler
    async def chat(task: Task):
        with suppress(library.TransportError):
            await fetch(provider.client(task, **options), "POST", CHAT, stream="stream" in flavour)
        await task.sleep(60)

    @ff.handler
    def chat_in_thread(task: SyncTask):
        client = provider.client(task, **options)
        with suppress(library.TransportError):
            client.send(client.build_request("POST", CHAT), stream="stream" in flavour).read()
        task.sleep(60)

    assert list(await usage_of(chat if "async" in flavour else chat_in_thread)) == expected
    assert provider.received == expected[0]


@pytest.mark.parametrize(("each", "counted"), [(0, 0), (1, 2), (5, 10)])
async def test_a_client_may_say_how_much_each_request_counts(ff, usage_of, each, counted):
    provider = Provider(too_many(1))

    @ff.handler
    async def chat(task: Task):
        await provider.client(task, reserve={"requests": each}).post(CHAT)

    assert await usage_of(chat) == (counted, 30)


@pytest.mark.parametrize("failures", [(), (500,), (too_many(20), too_many(20)), (500, too_many(20), 500)])
@pytest.mark.parametrize("block", [None, {"tokens": 30}, {"requests": 1, "tokens": 30}])
@pytest.mark.parametrize("layers", ["sdk", "sdk in a step", "agent", "named by the client"])
async def test_a_request_counts_once_under_any_layers(ff, usage_of, layers, block, failures):
    provider = Provider(*failures)

    async def ask(task):
        http = provider.client(task, reserve={"requests": 1} if "named" in layers else None)
        if "sdk" in layers:
            client = openai.AsyncOpenAI(api_key="k", base_url="http://site.test/v1", http_client=http)
            await client.chat.completions.create(model="m", messages=[])
        else:
            await run_agent(task, agent_of(model_of("openai", http, 2)), "Hi", reserve_tokens=100)

    @ff.handler
    async def chat(task: Task):
        async with task.reserve("models", **block) if block else nullcontext():
            await (task.step("ask", ask, task) if "step" in layers else ask(task))
        await task.sleep(60)

    assert await usage_of(chat) == (1 + len(failures), 30)


@pytest.mark.parametrize("layers", ["client", "agent", "block"])
async def test_budgets_and_costs_without_the_dimension_stay_as_they_were(ff, sim, layers):
    provider, budget = Provider(too_many(1)), await ff.create_budget("models", hard={"tokens": 1_000})

    @ff.handler(budgets=["models"], limits={"tokens": 1_000})
    async def chat(task: Task):
        if layers == "agent":
            await run_agent(task, agent_of(model_of("openai", provider.client(task))), "Hi")
            return
        async with task.reserve("models", tokens=30) if layers == "block" else nullcontext():
            await provider.client(task).post(CHAT)

    await (run := await ff.submit(chat)).result()
    cost, status = (
        await sim.engine.execute(ReadCostArgs(execution_id=run.execution_id)),
        await budget.status(),
    )
    assert status.usage == cost.own == {"tokens": 30}
    assert status.held_until is None


@on_each_store
@pytest.mark.parametrize("is_in_child", [False, True])
async def test_the_limits_of_a_run_and_of_its_ancestors_count_requests(ff, sim, is_in_child):
    site = Site(lambda _: httpx.Response(500))

    @ff.handler
    async def poll(task: Task):
        for _ in range(5):
            await site.client(task).post(CHAT)

    @ff.handler
    async def parent(task: Task):
        await task.call(poll)

    run = await ff.submit(parent if is_in_child else poll, limits={"requests": 3})
    with pytest.raises(errors.RunFailed, match="3 of 3 requests"):
        await run.result()
    cost = await sim.engine.execute(ReadCostArgs(execution_id=run.execution_id))
    assert (len(site.requests), cost.tree) == (3, {"requests": 3})


@pytest.mark.parametrize("sdk", ["openai", "anthropic"])
@pytest.mark.parametrize(
    ("script", "sdk_retries", "expected"),
    [
        ((), 0, (1, 30)),
        ((500,), 0, (2, 30)),
        (("ConnectError",), 0, (1, 30)),
        ((500,) * 9, 0, (2, 0)),
        ((500,) * 9, 2, (6, 0)),
    ],
)
async def test_an_agent_counts_the_requests_of_an_ordinary_client(
    ff, usage_of, *, sdk, script, sdk_retries, expected
):
    provider = Provider(*script)
    agent = agent_of(model_of(sdk, provider.plain(), sdk_retries))

    @ff.handler
    async def chat(task: Task):
        with suppress(Exception):
            await run_agent(task.with_options(retries=1), agent, "Hi", reserve_tokens=100)
        await task.sleep(60)

    assert (await usage_of(chat), provider.received) == (expected, expected[0])


@pytest.mark.parametrize(("second", "requests"), [(200, 2), (500, 2), ("ConnectError", 1)])
async def test_a_fallback_model_counts_each_model_and_holds_for_the_first(ff, sim, second, requests):
    provider, budget = Provider(too_many(20), second), await ff.create_budget("models", hard=LIMITS, per=60)
    agent = agent_of(FallbackModel(*(model_of(sdk, provider.plain()) for sdk in ("openai", "anthropic"))))

    @ff.handler(budgets=["models"])
    async def chat(task: Task):
        await run_agent(task, agent, "Hi")

    await ff.submit(chat)
    await sim.advance(1)
    status = await budget.status()
    assert (status.usage["requests"], await seconds_held(sim, budget)) == (requests, 19)


# Holds


async def seconds_held(sim, budget):
    until = (await budget.status()).held_until
    return until and round((until - await sim.engine.now()) / 1_000)


@pytest.mark.parametrize("sdk", ["openai", "anthropic"])
@pytest.mark.parametrize("layers", ["client", "agent", "both"])
async def test_a_429_holds_other_runs_until_its_time_has_passed(ff, sim, layers, sdk):
    provider, budget = Provider(too_many(20)), await ff.create_budget("models", hard=LIMITS, per=60)
    other = await ff.create_budget("month", hard=LIMITS)

    @ff.handler(budgets=["models", "month"])
    async def chat(task: Task):
        model = model_of(sdk, provider.plain() if layers == "agent" else provider.client(task))
        if layers != "client":
            await run_agent(task.with_options(retries=1), agent_of(model), "Hi")
        elif sdk == "openai":
            await model.client.chat.completions.create(model="m", messages=[])
        else:
            await model.client.messages.create(model="m", messages=[], max_tokens=9)

    first = await ff.submit(chat)
    await sim.advance(1)
    second = await ff.submit(chat)
    await sim.advance(17)
    assert (provider.received, await seconds_held(sim, budget), await seconds_held(sim, other)) == (
        1,
        2,
        None,
    )
    await asyncio.gather(first.result(), second.result())
    assert (provider.received, (await other.status()).usage) == (3, {"requests": 3, "tokens": 60})
    assert await seconds_held(sim, budget) is None


@on_each_store
@pytest.mark.parametrize(
    ("reply", "held"),
    [
        (too_many(20), 19),
        (too_many(86_400), 299),
        ((429, {"retry-after": "20", "x-should-retry": "false"}), 19),
        ((429, {"retry-after-ms": "20000"}), 19),
        ((429, {"x-should-retry": "false"}), None),
        ((503, {"retry-after": "20"}), None),
    ],
)
async def test_a_429_holds_the_budget_of_an_enclosing_block(ff, sim, reply, held):
    provider, budget = Provider(reply), await ff.create_budget("models", hard=LIMITS, per=60)

    @ff.handler
    def chat(task: SyncTask):
        with task.reserve("models", requests=1):
            provider.client(task, event_hooks={"response": [httpx2.Response.raise_for_status]}).post(CHAT)

    await ff.submit(chat)
    await sim.advance(1)
    assert await seconds_held(sim, budget) == held


@pytest.mark.parametrize(
    "error", [errors.Unavailable(), errors.InvalidInput(field="operation"), errors.Unauthorized("No.")]
)
async def test_a_hold_that_fails_does_not_fail_the_request(ff, sim, monkeypatch, error):
    provider, execute, failed = Provider(too_many(20)), sim.engine.execute, []
    await ff.create_budget("models", hard=LIMITS, per=60)

    async def without_holds(command, **options):
        if isinstance(command, HoldBudgetArgs):
            failed.append(command)
            raise error
        return await execute(command, **options)

    @ff.handler(budgets=["models"])
    async def chat(task: Task) -> int:
        return (await provider.client(task).post(CHAT)).status_code

    monkeypatch.setattr(sim.engine, "execute", without_holds)
    assert (await (await ff.submit(chat)).result(), provider.received, len(failed)) == (200, 2, 1)


@pytest.mark.parametrize("refusal", [too_many(2), 500], ids=["429", "500"])
@pytest.mark.parametrize(
    "layers", ["client", "block", "block in a step", "block around a step", "agent", "all"]
)
async def test_a_backlog_keeps_the_limit_and_ends_although_every_first_call_is_refused(
    ff, sim, layers, refusal
):
    provider, times = Provider(*[refusal] * 4), []
    budget = await ff.create_budget("models", hard={"requests": 3, "tokens": 300}, per=6)

    async def note_time(_request):
        times.append(await sim.engine.now())

    async def ask(task):
        model = model_of("openai", provider.client(task, event_hooks={"request": [note_time]}), retries=4)
        if layers in ("agent", "all"):
            await run_agent(task, agent_of(model), "Hi", reserve_tokens=100)
        else:
            await model.client.chat.completions.create(model="m", messages=[])

    async def ask_in_block(task):
        async with task.reserve("models", requests=1, tokens=100):
            await (task.step("ask", ask, task) if "around" in layers else ask(task))

    @ff.handler(budgets=["models"] if layers in ("client", "agent") else [])
    async def chat(task: Task):
        if layers == "block in a step":
            await task.step("call", ask_in_block, task)
        else:
            await (ask if layers in ("client", "agent") else ask_in_block)(task)

    runs = [await ff.submit(chat) for _ in range(6)]
    await asyncio.gather(*(run.result() for run in runs))
    assert len(times) == 10
    assert all(later - earlier >= 6_000 for earlier, later in zip(times, times[3:], strict=False))
    assert times[-1] - times[0] < 40_000
    assert (await budget.status()).breach_count == 0
