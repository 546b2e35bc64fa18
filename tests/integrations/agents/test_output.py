"""An agent's output is made once, and is the same in every run of the handler."""

import asyncio
import io
import uuid

import pytest
from pydantic import BaseModel, Field
from pydantic_ai import Agent, ModelRetry, PromptedOutput, TextOutput, ToolOutput
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from flowfabric import SyncTask, Task
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent
from tests.integrations.agents.scripted import scripted

pytestmark = pytest.mark.library


class Ticket(BaseModel):
    title: str
    id: str = Field(default_factory=lambda: uuid.uuid4().hex)


class Refusal(BaseModel):
    reason: str


def file_ticket(title: str) -> Ticket:
    return Ticket(title=title)


async def file_unannotated(title: str):
    return [title, uuid.uuid4().hex]


def agent_for(output_type, text="lamp"):
    def respond(_messages, info):
        if info.output_tools:
            return ModelResponse([ToolCallPart(info.output_tools[0].name, {"title": "lamp"})])
        return ModelResponse([TextPart(text)])

    capabilities = [FlowFabricDurability()]
    return Agent(FunctionModel(respond), name="desk", output_type=output_type, capabilities=capabilities)


async def outputs_in_three_runs(ff, agent, retries=0, **options):
    seen = []

    @ff.handler(version=1)
    async def desk(task: Task) -> None:
        seen.append((await run_agent(task.with_options(retries=retries), agent, "hi", **options)).output)
        await task.sleep(60)
        await task.sleep(60)

    await (await ff.submit(desk)).result()
    assert len(seen) == 3
    return seen


IN_A_UNION = '{"result": {"kind": "%s", "data": {"title": "lamp"}}}'
OUTPUTS = {
    "model": (Ticket, "", Ticket),
    "union of tools": ([Ticket, Refusal], "", Ticket),
    "prompted": (PromptedOutput(Ticket), '{"title": "lamp"}', Ticket),
    "prompted union": (PromptedOutput([Refusal, Ticket]), IN_A_UNION % "Ticket", Ticket),
    "function in a union": (PromptedOutput([Refusal, file_ticket]), IN_A_UNION % "file_ticket", Ticket),
    "function": (file_ticket, "", Ticket),
    "named tool": (ToolOutput(file_ticket, name="file"), "", Ticket),
    "text function": (TextOutput(file_ticket), "lamp", Ticket),
    "unannotated function": (file_unannotated, "", list),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", OUTPUTS)
async def test_every_run_gets_the_first_output(ff, sim, name):
    output_type, text, kind = OUTPUTS[name]
    first, *later = await outputs_in_three_runs(ff, agent_for(output_type, text))
    assert (type(first), later) == (kind, [first, first])


@pytest.mark.central
async def test_the_output_type_of_one_call_is_recorded_too(ff, sim):
    first, *later = await outputs_in_three_runs(ff, agent_for(str), output_type=file_ticket)
    assert (type(first), later) == (Ticket, [first, first])


async def test_a_validator_runs_once_for_each_response(ff, sim):
    agent, checked = agent_for(str), []

    @agent.output_validator
    def check(text: str) -> str:
        checked.append(text)
        if len(checked) == 1:
            raise ModelRetry("once more")
        return f"{text} {len(checked)}"

    assert await outputs_in_three_runs(ff, agent, retries=3) == ["lamp 2"] * 3
    assert len(checked) == 2


@pytest.mark.parametrize("refusal", ["retry", "invalid"])
@pytest.mark.parametrize("kind", ["text", "tool", "text function", "tool function"])
async def test_every_run_has_the_same_feedback_in_its_history(ff, sim, kind, refusal):
    seen, refusals, hint = [], [refusal], "use token=abcdefgh12345 again"

    def check(title):
        if not refusals:
            return title
        if refusals.pop() == "retry":
            raise ModelRetry(hint)
        return Ticket.model_validate({"title": [hint]})

    def checked(title: str) -> str:
        return check(title)

    types = {"text": str, "tool": Ticket, "text function": TextOutput(checked), "tool function": checked}
    agent = agent_for(types[kind])
    if "function" not in kind:
        agent.output_validator(check)

    @ff.handler(version=1)
    async def desk(task: Task) -> None:
        seen.append((await run_agent(task, agent, "hi")).all_messages()[2].parts[0].content)
        await task.sleep(60)

    await (await ff.submit(desk)).result()
    assert (hint in str(seen[0]), seen[1:]) == (True, seen[:1])


async def test_an_output_function_may_hand_over_to_another_agent(ff, sim):
    calls = []
    inner = scripted(calls, ["price a"], name="inner")

    async def hand_over(title: str) -> str:
        return (await inner.run(title)).output

    assert await outputs_in_three_runs(ff, agent_for(hand_over)) == ["A"] * 3
    assert calls == ["inner 0", "price a", "inner 1"]


async def test_an_output_that_cannot_be_recorded_is_made_again_after_a_warning(ff, sim, caplog):
    def as_file(title: str):
        return io.StringIO(title)

    seen = await outputs_in_three_runs(ff, agent_for(as_file))
    assert [one.read() for one in seen] == ["lamp"] * 3
    assert caplog.text.count("desk__output is a StringIO, which cannot be recorded") == 1
    caplog.clear()


async def test_a_plain_handler_runs_an_agent_durably(ff, sim):
    calls = []
    agent = scripted(calls, ["price a", "price b", "pay c"])

    @ff.handler(version=1)
    def buy(task: SyncTask) -> str:
        output = asyncio.run(run_agent(task, agent, "buy")).output
        task.sleep(60)
        return output

    run = await ff.submit(buy)
    await sim.settle()
    await run.approve("pay", by="ines")
    assert await run.result() == "A B paid-c"
    assert sorted(calls) == ["agent 0", "agent 1", "pay c", "price a", "price b"]


async def test_an_agent_in_another_event_loop_is_refused(ff, sim):
    @ff.handler
    async def buy(task: Task) -> None:
        with pytest.raises(TypeError, match="handler's own event loop"):
            await asyncio.to_thread(lambda: asyncio.run(run_agent(task, scripted([]), "buy")))

    await (await ff.submit(buy)).result()
