"""What Pydantic AI's adapters for Vercel's protocol and AG-UI send for a stream of events."""

import json

from ag_ui.core import RunAgentInput
from pydantic_ai import Agent
from pydantic_ai.ui.ag_ui import AGUIAdapter
from pydantic_ai.ui.vercel_ai import VercelAIAdapter
from pydantic_ai.ui.vercel_ai.request_types import SubmitMessage


async def adapted(adapter, events):
    lines = [line async for line in adapter.encode_stream(adapter.transform_stream(events))]
    return [json.loads(line.removeprefix("data: ")) for line in lines if "[DONE]" not in line]


async def vercel(events):
    return await adapted(VercelAIAdapter(Agent("test"), SubmitMessage(id="chat", messages=[])), events)


async def ag_ui(events):
    given = RunAgentInput(
        thread_id="chat", run_id="1", state={}, messages=[], tools=[], context=[], forwarded_props={}
    )
    return await adapted(AGUIAdapter(Agent("test"), given), events)


def types(chunks):
    return [chunk["type"] for chunk in chunks]


def deltas(chunks, kind, field="delta"):
    return "".join(chunk[field] for chunk in chunks if chunk["type"] == kind)
