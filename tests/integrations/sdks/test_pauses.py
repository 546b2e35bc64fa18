"""A provider's refusal is read in all its forms, and a 429 that holds a budget uses no retry."""

import gzip
from datetime import timedelta

import anthropic
import httpx
import httpx2
import openai
import pytest
from google import genai
from pydantic_ai import Agent
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.google import GoogleModel
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.anthropic import AnthropicProvider
from pydantic_ai.providers.google import GoogleProvider
from pydantic_ai.providers.openai import OpenAIProvider

from flowfabric import Retry, SyncTask, Task
from flowfabric.integrations import httpx as steps
from flowfabric.integrations import httpx2 as steps2
from flowfabric.integrations.http_steps.resends import Resend
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent
from tests.integrations.sdks.mocks import completion, fetch
from tests.support.simulations import everywhere

pytestmark = pytest.mark.subprocess  # The SDKs ask a subprocess for the platform.

URL = "http://site.test"
CHAT = f"{URL}/v1/chat/completions"
TOO_LARGE = "Request too large for gpt-4o on tokens per min (TPM): Limit 30000, Requested 45000."
ANSWER = completion().json() | {
    "type": "message",
    "role": "assistant",
    "content": [{"type": "text", "text": "Hello"}],
    "stop_reason": "end_turn",
    "usage": {"input_tokens": 10, "output_tokens": 20},
}
GEMINI_ANSWER = {
    "candidates": [{"finishReason": "STOP", "content": {"role": "model", "parts": [{"text": "Hello"}]}}],
    "usageMetadata": {"promptTokenCount": 10, "candidatesTokenCount": 20},
}


def refusal(headers=None, status=429, **error):
    return {"status_code": status, "headers": headers, "json": {"error": {"message": "No", **error}}}


def pause(seconds, status=429):
    return refusal({"retry-after": str(seconds)}, status)


def gemini_refusal(period):
    details = [
        {
            "@type": "type.googleapis.com/google.rpc.QuotaFailure",
            "violations": [{"quotaId": f"GenerateRequestsPer{period}PerProjectPerModel"}],
        },
        {"@type": "type.googleapis.com/google.rpc.RetryInfo", "retryDelay": "50s"},
    ]
    return refusal(code=429, details=details)


class Provider:
    """Gives its refusals and then answers, and notes the second of each request."""

    def __init__(self, sim, *refusals, library=httpx2):
        self.sim, self.began, self.refusals, self.library, self.sent = (
            sim,
            sim.now,
            list(refusals),
            library,
            [],
        )
        self.transport = library.MockTransport(self.serve)

    def serve(self, request):
        self.sent.append(round((self.sim.now - self.began).total_seconds()))
        if self.refusals:
            return self.library.Response(**self.refusals.pop(0))
        if request.url.path.endswith("completions"):
            return self.library.Response(200, json=completion().json())
        return self.library.Response(200, json=GEMINI_ANSWER if "beta/" in request.url.path else ANSWER)

    def client(self, task, **options):
        module = steps if self.library is httpx else steps2
        return module.http_client(task, transport=self.transport, **options)

    def plain(self):
        return self.library.AsyncClient(transport=self.transport)


def sdk_of(sdk, http, retries):
    if sdk == "google":
        options = genai.types.HttpOptions(base_url=URL, httpx_async_client=http)
        return genai.Client(api_key="k", http_options=options)
    cls = openai.AsyncOpenAI if sdk == "openai" else anthropic.AsyncAnthropic
    return cls(api_key="k", base_url=URL, http_client=http, max_retries=retries)


def model_of(sdk, client):
    if sdk == "google":
        return GoogleModel("m", provider=GoogleProvider(client=client))
    if sdk == "openai":
        return OpenAIChatModel("m", provider=OpenAIProvider(openai_client=client))
    return AnthropicModel("m", provider=AnthropicProvider(anthropic_client=client))


def agent_of(model):
    return Agent(model, name="chat", capabilities=[FlowFabricDurability()])


async def ask(task, provider, sdk, layers):
    """Ask a model through ``http_client``, an ordinary client in a step, ``run_agent`` or both."""
    has_client = layers in ("client", "both")
    client = sdk_of(sdk, provider.client(task) if has_client else provider.plain(), 2 if has_client else 0)

    async def send():
        if sdk == "google":
            await client.aio.models.generate_content(model="m", contents="Hi")
        elif sdk == "openai":
            await client.chat.completions.create(model="m", messages=[])
        else:
            await client.messages.create(model="m", messages=[], max_tokens=9)

    if layers in ("agent", "both"):
        await run_agent(task, agent_of(model_of(sdk, client)), "Hi")
    else:
        await (send() if has_client else task.step("send", send))


@pytest.fixture
async def budget(ff, sim):
    return await ff.create_budget("models", hard={"requests": 6_000}, per=60)


async def state_of(run):
    await run.wait()
    return await run.state()


all_layers = pytest.mark.parametrize("layers", ["client", "step", "agent", "both"])


@all_layers
@pytest.mark.parametrize(
    ("sdk", "reply"),
    [
        ("openai", refusal({"retry-after-ms": "50000"})),
        ("openai", refusal({"retry-after-ms": "50000", "retry-after": "60"})),
        ("openai", refusal({"retry-after-ms": "soon", "retry-after": "50"})),
        ("anthropic", pause(50)),
        ("google", gemini_refusal("Minute")),
    ],
)
async def test_a_requested_pause_is_kept_in_every_form(ff, sim, sdk, reply, layers):
    provider = Provider(sim, reply)

    @ff.handler
    async def chat(task: Task):
        await ask(task if layers == "client" else task.with_options(retries=1), provider, sdk, layers)

    assert (await state_of(await ff.submit(chat)), provider.sent) == ("completed", [0, 50])


@all_layers
@pytest.mark.parametrize(
    ("sdk", "reply"),
    [
        ("openai", refusal(code="insufficient_quota")),
        ("openai", refusal(code="rate_limit_exceeded", message=TOO_LARGE)),
        ("openai", refusal({"x-should-retry": "false", "retry-after": "1"})),
        ("anthropic", refusal({"x-should-retry": "false"}, 500)),
        ("anthropic", refusal(details={"error_code": "enforced_spend_limit_reached"})),
        ("google", gemini_refusal("Day")),
    ],
)
async def test_a_permanent_error_is_not_retried(ff, sim, budget, *, sdk, reply, layers):
    provider = Provider(sim, reply)

    @ff.handler(retries=2, budgets=["models"])
    async def chat(task: Task):
        await ask(task if layers == "client" else task.with_options(retries=2), provider, sdk, layers)

    assert (await state_of(await ff.submit(chat)), provider.sent) == ("failed", [0])


@pytest.mark.parametrize("how", ["retry_on", "Retry"])
async def test_a_program_may_ask_to_retry_a_permanent_error(ff, sim, how):
    provider = Provider(sim, refusal(code="insufficient_quota"))

    async def send():
        try:
            (await provider.plain().post(CHAT)).raise_for_status()
        except httpx2.HTTPStatusError as error:
            if how == "Retry":
                raise Retry from error
            raise

    @ff.handler
    async def chat(task: Task):
        retry_on = [httpx2.HTTPStatusError] if how == "retry_on" else None
        await task.with_options(retries=1, retry_on=retry_on).step(send)

    assert await state_of(await ff.submit(chat)) == "completed"


# Pauses that are too long


@pytest.mark.parametrize(
    ("reply", "deadline", "status"),
    [
        (pause(300), None, 200),
        (pause(301), None, 429),
        (pause(100), 101, 200),
        (pause(100), 99, 429),
        (pause(3_600, 503), None, 200),
        (pause(3_600, 503), 600, 503),
    ],
)
async def test_a_client_returns_a_refusal_whose_pause_is_too_long(ff, sim, reply, deadline, status):
    provider = Provider(sim, reply)

    @ff.handler(deadline=deadline)
    async def chat(task: Task) -> int:
        return (await provider.client(task).post(CHAT)).status_code

    assert await (await ff.submit(chat)).result() == status


@pytest.mark.parametrize("sdk", ["anthropic", "openai"])
@pytest.mark.parametrize("layers", ["client", "both"])
async def test_a_long_pause_stops_the_retries_of_the_sdk_but_not_of_the_handler(ff, sim, sdk, layers):
    provider = Provider(sim, pause(10_800))

    @ff.handler(retries=1)
    async def chat(task: Task):
        await ask(task, provider, sdk, layers)

    run = await ff.submit(chat)
    assert (await state_of(run), provider.sent) == ("completed", [0, 10_800])


async def test_a_rerun_repeats_the_decision_although_the_deadline_is_nearer(ff, sim):
    provider = Provider(sim, pause(100))

    @ff.handler(deadline=150)
    async def chat(task: Task) -> int:
        async def send() -> int:
            status = (await provider.client(task).post(CHAT)).status_code
            await task.sleep(1)
            return status

        return await task.step(send)

    assert (await (await ff.submit(chat)).result(), provider.sent) == (200, [0, 100])


async def test_a_refusal_that_an_earlier_release_has_recorded_keeps_its_sleep(ff, sim, monkeypatch):
    provider = Provider(sim, refusal({"retry-after": "3600", "retry-after-ms": "5"}), pause(3_600))

    @ff.handler
    async def chat(task: Task) -> int:
        return (await provider.client(task).post(CHAT)).status_code

    with monkeypatch.context() as patch:
        patch.setattr(Resend, "attach_to", lambda *_: None)
        run = await ff.submit(chat)
        await sim.advance(10)
    await sim.crash()
    assert (await run.result(), provider.sent) == (429, [0, 3_600])


@everywhere
async def test_explain_names_the_pause(ff, sim):
    provider = Provider(sim, pause(121))

    @ff.handler
    async def chat(task: Task):
        await provider.client(task).post(CHAT)

    run = await ff.submit(chat)
    await sim.advance(1)
    assert (
        "refused a request, and the pause 'Retry-After' ends in 2 minutes" in (await run.explain()).sentence
    )


# A 429 that holds a budget


@pytest.mark.parametrize("reply", [pause(2), refusal(), pause(0)], ids=["named", "unnamed", "zero"])
@pytest.mark.parametrize("library", [httpx, httpx2], ids=lambda library: library.__name__)
@pytest.mark.parametrize("flavour", ["async", "stream", "hook", "sync"])
async def test_a_client_outlasts_many_refusals_under_a_budget(ff, sim, budget, *, flavour, library, reply):
    provider = Provider(sim, *[reply] * 8, library=library)

    async def check(response):
        response.raise_for_status()

    @ff.handler(budgets=["models"])
    async def chat(task: Task):
        http = provider.client(task, event_hooks={"response": [check] if flavour == "hook" else []})
        return "Hello" in await fetch(http, "POST", CHAT, stream=flavour == "stream")

    @ff.handler(budgets=["models"])
    def chat_in_thread(task: SyncTask):
        return provider.client(task).post(CHAT).is_success

    run = await ff.submit(chat_in_thread if flavour == "sync" else chat)
    assert (await run.result(), len(provider.sent)) == (True, 9)


@pytest.mark.parametrize("sdk", ["openai", "anthropic", "google"])
@pytest.mark.parametrize("layers", ["agent", "both", "client"])
async def test_an_sdk_and_an_agent_outlast_many_refusals_under_a_budget(ff, sim, budget, sdk, layers):
    provider = Provider(sim, *[refusal(), pause(2)] * 4)

    @ff.handler(budgets=["models"])
    async def chat(task: Task):
        await ask(task, provider, sdk, layers)

    assert (await state_of(await ff.submit(chat)), len(provider.sent)) == ("completed", 9)


@everywhere
async def test_the_retries_of_an_agent_are_left_for_other_errors(ff, sim, budget):
    provider = Provider(sim, pause(2), refusal(status=500), pause(2), refusal(), refusal(status=500))

    @ff.handler(budgets=["models"])
    async def chat(task: Task):
        await ask(task.with_options(retries=1), provider, "openai", "agent")

    assert (await state_of(await ff.submit(chat)), len(provider.sent)) == ("failed", 5)


@pytest.mark.parametrize("layers", ["client", "agent"])
async def test_refusals_count_again_after_an_hour(ff, sim, budget, layers):
    provider = Provider(sim, *[refusal()] * 200)

    @ff.handler(budgets=["models"], retries=1)
    async def chat(task: Task):
        await ask(task if layers == "client" else task.with_options(retries=1), provider, "openai", layers)

    run = await ff.submit(chat)
    await sim.advance(3_590)
    await sim.crash()
    assert 60 < len(provider.sent) < 75
    assert await state_of(run) == "failed"
    assert timedelta(hours=1) < sim.now - provider.began < timedelta(hours=2, minutes=5)


@pytest.mark.parametrize(
    ("reply", "deadline", "give_up_on"),
    [(pause(301), None, None), (pause(100), 99, None), (pause(1), None, [ModelHTTPError])],
)
async def test_an_agent_gets_a_429_that_it_cannot_or_will_not_wait_for(
    ff, sim, budget, *, reply, deadline, give_up_on
):
    provider = Provider(sim, reply)

    @ff.handler(budgets=["models"], deadline=deadline)
    async def chat(task: Task):
        await ask(task.with_options(give_up_on=give_up_on), provider, "openai", "agent")

    assert (await state_of(await ff.submit(chat)), provider.sent) == ("failed", [0])


@pytest.mark.parametrize(
    ("declared", "reserve", "reply", "is_held"),
    [
        ({"per": 60}, None, refusal(), True),
        ({"per": 60}, None, refusal(code="insufficient_quota"), False),
        ({"per": 60}, None, refusal(message=TOO_LARGE), False),
        ({"per": 60}, {"requests": 0}, refusal(), False),
        ({"per": 60, "on_hard_limit": "deny"}, None, refusal(), False),
        ({}, None, refusal(), False),
    ],
)
async def test_a_429_without_a_pause_holds_only_a_budget_in_which_its_request_waits(
    ff, sim, *, declared, reserve, reply, is_held
):
    provider, budget = Provider(sim, reply), await ff.create_budget("own", hard={"requests": 9}, **declared)

    @ff.handler(budgets=["own"])
    async def chat(task: Task) -> int:
        return (await provider.client(task, reserve=reserve).post(CHAT)).status_code

    run = await ff.submit(chat)
    await sim.advance(0.5)
    assert bool((await budget.status()).held_until) == is_held
    assert await run.result() == (200 if is_held else 429)


@pytest.mark.parametrize(
    ("reply", "is_held"),
    [(refusal(), True), (refusal(code="insufficient_quota"), False), (refusal(message=TOO_LARGE), False)],
)
async def test_a_fallback_model_holds_no_budget_for_an_exhausted_quota(ff, sim, budget, reply, is_held):
    provider = Provider(sim, reply)
    models = [model_of(sdk, sdk_of(sdk, provider.plain(), 0)) for sdk in ("openai", "anthropic")]

    @ff.handler(budgets=["models"])
    async def chat(task: Task):
        await run_agent(task, agent_of(FallbackModel(*models)), "Hi")

    await (await ff.submit(chat)).result()
    assert bool((await budget.status()).held_until) == is_held


@pytest.mark.parametrize(("reply", "sent"), [(refusal(), 1), (pause(2), 6)], ids=["unnamed", "named"])
async def test_a_429_is_not_free_and_paces_nothing_where_its_request_counts_nothing(ff, sim, reply, sent):
    site, model = Provider(sim, *[reply] * 9), Provider(sim)
    await ff.create_budget("tokens", hard={"tokens": 6_000}, per=60)

    @ff.handler(budgets=["tokens"])
    async def chat(task: Task) -> int:
        status = (await site.client(task).get(URL)).status_code
        for _ in range(2):
            await model.client(task, reserve={"tokens": 1_000}).post(CHAT)
        return status

    assert (await (await ff.submit(chat)).result(), len(site.sent)) == (429, sent)
    assert model.sent == [12 if sent > 1 else 0] * 2


@pytest.mark.parametrize("sdk", ["openai", "anthropic"])
@pytest.mark.parametrize("layers", ["client", "agent"])
async def test_a_request_to_a_model_counts_in_a_budget_of_tokens_without_reserving(ff, sim, layers, sdk):
    provider = Provider(sim, *[refusal()] * 4)
    await ff.create_budget("tokens", hard={"tokens": 6_000}, per=60)

    @ff.handler(budgets=["tokens"])
    async def chat(task: Task):
        await ask(task, provider, sdk, layers)

    assert await state_of(await ff.submit(chat)) == "completed"


# A fallback to another host


def with_fallback(ff, first, second, requests=1, **options):
    @ff.handler(budgets=["models"], **options)
    async def chat(task: Task, _number: int = 0):
        if (await first.client(task).post(CHAT)).is_error:
            for _ in range(requests):
                await second.client(task).post("http://other.test/v1/chat/completions")
                await task.sleep(1)

    return chat


@everywhere
@pytest.mark.parametrize(("reply", "deadline"), [(pause(60), 30), (pause(900), None)])
async def test_a_fallback_to_another_host_does_not_wait_for_the_hold(ff, sim, reply, deadline):
    first, second = Provider(sim, reply), Provider(sim)
    budget = await ff.create_budget("models", hard={"requests": 9}, per=60)
    run = await ff.submit(with_fallback(ff, first, second, 2, deadline=deadline))
    assert (await state_of(run), second.sent) == ("completed", [0, 1])
    status = await budget.status()
    assert (status.usage, bool(status.held_until)) == ({"requests": 3}, True)


async def test_a_fallback_to_another_host_keeps_the_limit(ff, sim):
    first, second = Provider(sim, pause(900)), Provider(sim)
    await ff.create_budget("models", hard={"requests": 2}, per=60)
    await ff.submit(with_fallback(ff, first, second, 2))
    await sim.advance(59)
    assert second.sent == [0]


@pytest.mark.parametrize("holder", ["operator", "second host"])
async def test_a_shorter_hold_applies_to_the_fallback_too(ff, sim, budget, holder):
    first, second = Provider(sim, pause(900)), Provider(sim, *[pause(2)] * (holder != "operator"))
    await ff.submit(with_fallback(ff, first, second, 2))
    await sim.advance(0.5)
    if holder == "operator":
        await budget.hold(20)
    await sim.advance(10)
    assert second.sent == [0]


@pytest.mark.parametrize(
    ("reply", "layers", "last"),
    [(refusal(), "client", 20), (pause(3), "client", 18), (pause(6), "client", 30), (refusal(), "agent", 20)],
)
async def test_free_resends_leave_half_of_the_time_to_the_deadline(ff, sim, budget, *, reply, layers, last):
    provider = Provider(sim, *[reply] * 50)

    @ff.handler(budgets=["models"], deadline=41)
    async def chat(task: Task):
        await ask(task, provider, "openai", layers)

    assert (await state_of(await ff.submit(chat)), provider.sent[-1]) == ("failed", last)


@pytest.mark.parametrize("flavour", ["async", "sync"])
@pytest.mark.parametrize("encoding", ["identity", "gzip"])
async def test_an_exhausted_quota_is_permanent_although_a_hook_raises(ff, sim, budget, encoding, flavour):
    body = b'{"error": {"code": "insufficient_quota"}}'
    stream = httpx2.ByteStream(gzip.compress(body) if encoding == "gzip" else body)
    provider = Provider(
        sim, {"status_code": 429, "headers": {"content-encoding": encoding}, "stream": stream}
    )
    bodies = []

    def check(response):
        bodies.append(vars(response).get("_content"))
        response.raise_for_status()

    async def check_in_loop(response):
        check(response)

    @ff.handler(budgets=["models"], retries=1)
    async def chat(task: Task):
        await provider.client(task, event_hooks={"response": [check_in_loop]}).post(CHAT)

    @ff.handler(budgets=["models"], retries=1)
    def chat_in_thread(task: SyncTask):
        provider.client(task, event_hooks={"response": [check]}).post(CHAT)

    run = await ff.submit(chat_in_thread if flavour == "sync" else chat)
    assert (await state_of(run), provider.sent) == ("failed", [0])
    assert bodies == [None]  # A body that has been read would be stored with the error, unmasked.
