"""Pydantic AI's OpenAI model against a server on loopback: failures, budgets, streams and traces."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx2
import openai
import pytest
from pydantic_ai import Agent, RunCancelled, UsageLimits
from pydantic_ai.capabilities import Instrumentation, ModelFallback
from pydantic_ai.models.instrumented import InstrumentationSettings
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from flowfabric import FlowFabric, RunFailed, Task
from flowfabric.contracts.spending import ReadCostArgs
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, emit_tokens, run_agent
from flowfabric.testing import simulate
from tests.observability.spans import Stage
from tests.support.polling import until
from tests.system.libraries.web import TLS

pytestmark = pytest.mark.server


class Handler(BaseHTTPRequestHandler):
    """Gives the next reply: a status, a text, ``pay``, ``no usage``, ``cut``, ``broken``, ``hang``."""

    def do_POST(self):
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        reply, head = self.server.replies.pop(0), {"id": "1", "created": 1, "model": "any"}
        usage = {"prompt_tokens": 7, "completion_tokens": 3, "total_tokens": 10}
        tail = {} if reply == "no usage" else {"usage": usage}
        message = {"role": "assistant", "content": reply}
        if reply == "pay":
            function = {"name": "pay", "arguments": "{}"}
            call = {"index": 0, "id": "call_0", "type": "function", "function": function}
            message = {"role": "assistant", "tool_calls": [call]}
        if isinstance(reply, int):
            body = json.dumps({"error": {"message": "no"}})
        elif asked.get("stream"):
            choices = [{"index": 0, "delta": message}, {"index": 0, "delta": {}, "finish_reason": "stop"}]
            events = [json.dumps({**head, "choices": [one]}) for one in choices]
            events += [json.dumps({**head, "choices": [], **tail}), "[DONE]"]
            body = "".join(
                f"data: {event}\n\n" for event in events[: 1 if reply in ("broken", "cut", "hang") else None]
            )
        else:
            choice = {"index": 0, "finish_reason": "stop", "message": message}
            body = json.dumps({**head, "object": "chat.completion", "choices": [choice], **tail})
        self.send_response(reply if isinstance(reply, int) else 200)
        self.send_header("Content-Type", "text/event-stream" if "data:" in body else "application/json")
        self.send_header("Content-Length", str(len(body) + (reply in ("broken", "hang"))))
        self.end_headers()
        self.wfile.write(body.encode())
        if reply == "hang":
            self.rfile.read(1)  # until the client closes the connection
            self.server.replies.remove("closed")

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as made:
        threading.Thread(target=made.serve_forever, args=(0.01,), daemon=True).start()
        yield made
        made.shutdown()


@pytest.fixture
async def model(server):
    async with openai.AsyncOpenAI(
        base_url=f"http://127.0.0.1:{server.server_port}/",
        api_key="none",
        max_retries=0,
        http_client=httpx2.AsyncClient(verify=TLS, trust_env=False),
    ) as client:
        yield OpenAIChatModel("any", provider=OpenAIProvider(openai_client=client))


def agent_of(model, *capabilities, **options):
    agent = Agent(model, name="support", capabilities=[*capabilities, FlowFabricDurability(**options)])

    @agent.tool_plain(requires_approval=True)
    async def pay() -> str:
        return "paid"

    return agent


@pytest.mark.parametrize(("status", "requests"), [(400, 1), (401, 1), (404, 1), (429, 4), (503, 4)])
async def test_only_errors_that_may_pass_are_retried(ff, sim, server, model, *, status, requests):
    server.replies, agent = [status] * 9, agent_of(model)

    @ff.handler(retries=1)
    async def work(task: Task):
        await run_agent(task.with_options(retries=1), agent, "go")

    with pytest.raises(RunFailed, match=f"status_code: {status}"):
        await (await ff.submit(work)).result()
    assert 9 - len(server.replies) == requests


async def test_a_usage_limit_ends_the_execution_without_a_retry(ff, sim, server, model):
    server.replies, agent = ["hello"], agent_of(model)

    @ff.handler(retries=3)
    async def work(task: Task):
        await run_agent(task, agent, "go", usage_limits=UsageLimits(total_tokens_limit=5))

    with pytest.raises(RunFailed, match=r"UsageLimitExceeded.*attempts='1'"):
        await (await ff.submit(work)).result()


async def test_a_fallback_is_retried_if_one_of_its_errors_may_pass_and_then_remembered(
    ff, sim, server, model
):
    server.replies = [401, 503, 401, "pay", "done"]
    spare = OpenAIChatModel("spare", provider=OpenAIProvider(openai_client=model.client))
    agent = agent_of(model, ModelFallback(spare, fallback_on=(Exception,)), models={"spare": spare})

    @ff.handler(retries=1)
    async def work(task: Task):
        return (await run_agent(task, agent, "go")).output

    run = await ff.submit(work)
    await sim.advance(60)
    await run.approve("pay", by="ada")
    assert await run.result() == "done"


@pytest.mark.parametrize("streams", [False, True], ids=["whole", "streamed"])
@pytest.mark.parametrize(
    ("replies", "tokens"), [([429, "hello"], 10), (["broken", "hello"], 110), (["no usage"], 100)]
)
async def test_a_request_of_unknown_cost_counts_as_reserved(
    ff, sim, server, model, *, streams, replies, tokens
):
    server.replies = list(replies)
    agent = agent_of(model, event_stream_handler=emit_tokens if streams else None)

    @ff.handler
    async def work(task: Task):
        await run_agent(task.with_options(retries=1), agent, "go", reserve_tokens=100)

    run = await ff.submit(work)
    await run.result()
    assert (await ff.engine.execute(ReadCostArgs(execution_id=run.execution_id))).own == {"tokens": tokens}


async def test_a_limit_stops_the_agent_before_the_request_that_might_pass_it(ff, sim, server, model):
    server.replies, agent = ["pay"] * 3, agent_of(model)
    sim.answers["pay"] = True

    @ff.handler(limits={"tokens": 69})
    async def work(task: Task):
        await run_agent(task, agent, "go", reserve_tokens=50)

    with pytest.raises(RunFailed, match="BudgetExceeded"):
        await (await ff.submit(work)).result()
    assert server.replies == ["pay"]


@pytest.mark.parametrize("first", ["broken", "cut"])
async def test_readers_can_tell_an_answer_that_broke_off_and_its_repetition(ff, sim, server, model, first):
    server.replies = [first, "x" * 70_000, "next"]
    agent = agent_of(model, event_stream_handler=emit_tokens)

    @ff.handler
    async def work(task: Task):
        for _ in range(2):
            await run_agent(task.with_options(retries=1), agent, "go")

    answers, ends = {}, 0
    async for frame in (await ff.submit(work)).stream():
        request, kind = frame.fields["correlation_id"], frame.fields["frame_type"]
        answers[request] = b"" if kind == "answer_start" else answers[request] + frame.payload
        ends += kind == "answer_end"
    assert (list(answers.values()), ends) == ([b"x" * 70_000, b"next"], 2)


async def test_five_requests_between_four_waits_show_as_five_in_the_trace(server, model):
    server.replies, stage = ["pay"] * 4 + ["done"], Stage()
    ff = FlowFabric(tracing=stage.tracing)
    settings = InstrumentationSettings(tracer_provider=stage.provider)
    agent = agent_of(model, Instrumentation(settings))

    @ff.handler
    async def work(task: Task):
        await run_agent(task, agent, "go")

    async with simulate(ff) as sim:
        run = await ff.submit(work)
        for _ in range(4):
            await sim.settle()
            await run.approve("pay", by="ada")
        await run.result()
    requests = stage.all("ff.step support__model.request")
    assert [span.parent for span in requests] == [span.context for span in stage.all("chat any")]
    assert (len(requests), len(stage.all("execute_tool pay"))) == (5, 4)


async def test_a_stop_closes_the_stream_and_keeps_its_text(ff, sim, server, model):
    server.replies, started = ["hang", "closed"], []

    async def watch(ctx, events):
        async for event in events:
            started.append(event)  # noqa: PERF401 - the test waits for the first

    agent = agent_of(model, event_stream_handler=watch)

    @ff.handler
    async def work(task: Task) -> str:
        with pytest.raises(RunCancelled) as stopped:
            await run_agent(task, agent, "go", stop="stop")
        await task.sleep(60)
        history = stopped.value.all_messages()
        return f"{history[-1].text} {(await run_agent(task, agent, 'more', message_history=history)).output}"

    run = await ff.submit(work)
    await until(lambda: started)
    await run.signal("stop")
    await until(lambda: not server.replies)
    server.replies = ["on"]
    assert await run.result() == "hang on"
