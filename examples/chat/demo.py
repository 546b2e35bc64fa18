"""A chat in the browser, with tools, streamed tokens, a budget, an approval and a history of any length.

Each turn is one short run. The chat's lock keeps its turns in order, and the lock's state is the history.
"""

import json
import os
from pathlib import Path
from typing import Annotated

import stand_in
import uvicorn
from fastapi import Body, Depends, FastAPI, Request, Response
from fastapi.responses import FileResponse
from pydantic_ai import Agent
from pydantic_ai.messages import ModelMessagesTypeAdapter, ToolReturn
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from flowfabric import FlowFabric, FlowFabricError, Run, Task, Template
from flowfabric.codec import Offload
from flowfabric.integrations.fastapi import error_response, event_stream, find_run, lifespan
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, emit_tokens, run_agent


def choose_provider() -> OpenAIProvider:
    if os.environ.get("OPENAI_API_KEY"):
        return OpenAIProvider()
    return OpenAIProvider(base_url=f"http://127.0.0.1:{stand_in.start().server_port}/v1", api_key="unused")


# Values above 256 KiB, such as a long history, become files.
ff = FlowFabric(codec=Offload("chat-blobs"))
agent = Agent(
    OpenAIChatModel(os.environ.get("CHAT_MODEL", "gpt-5"), provider=choose_provider()),
    name="support",
    model_settings={"max_tokens": 2_000},
    capabilities=[FlowFabricDurability(event_stream_handler=emit_tokens)],
)


@agent.tool_plain(requires_approval=True)
async def refund(cents: int) -> str:
    """Refund the customer's last order."""
    return f"{cents} cents are refunded."


@agent.tool_plain
async def read_manual() -> ToolReturn:
    """Read the beginning of the lamp's manual."""
    manual = "Unplug the lamp. " * 70_000  # more than 1 MiB
    return ToolReturn(
        manual[:1_000], metadata=manual
    )  # the history keeps the source; the model does not get it


@ff.on_start
async def declare() -> None:
    await ff.create_budget("chat", hard={"tokens": 5_000_000}, reset_every=86_400)


@ff.handler(lock=Template("chat/{chat}"), budgets=["chat"])
async def turn(task: Task, chat: str, text: str) -> str:
    stored = await task.state(bytes) or b"[]"
    history = ModelMessagesTypeAdapter.validate_json(stored)
    estimate = (len(stored) + len(text)) // 3 + 4_000  # every request sends the history again
    result = await run_agent(
        task, agent, text, message_history=history, reserve_tokens=estimate, approval={"editable": True}
    )
    await task.set_state(result.all_messages_json())
    return result.output


app = FastAPI(lifespan=lifespan(ff, worker=True, drain_timeout_s=1))
app.add_exception_handler(FlowFabricError, error_response)


@app.get("/")
async def page() -> Response:
    return FileResponse(Path(__file__).with_name("index.html"))


@app.get("/chats/{chat}")
async def read_chat(chat: str) -> dict:
    state = await ff.state(f"chat/{chat}", bytes) or b"[]"
    parts = [part for message in json.loads(state) for part in message["parts"]]
    lines = [part["content"] for part in parts if part["part_kind"] in ("user-prompt", "text")]
    usage = (await ff.budget("chat").status()).usage
    return {"lines": lines, "bytes": len(state), "tokens": usage.get("tokens", 0)}


@app.post("/chats/{chat}")
async def send(chat: str, text: Annotated[str, Body(embed=True)]) -> str:
    return (await ff.submit(turn.bind(chat, text))).execution_id


@app.get("/turns/{execution_id}/events")
async def events(request: Request, run: Annotated[Run, Depends(find_run(ff))]) -> Response:
    return event_stream(request, run)


@app.get("/turns/{execution_id}/approval")
async def read_approval(run: Annotated[Run, Depends(find_run(ff))]) -> dict | None:
    async for approval in ff.approvals():
        if approval.execution_id == run.execution_id:
            return {"id": approval.waitpoint_id, "arguments": approval.arguments}
    return None


@app.post("/turns/{execution_id}/approval/{approval_id}")
async def answer(
    run: Annotated[Run, Depends(find_run(ff))],
    approval_id: str,
    arguments: Annotated[dict | None, Body(embed=True)] = None,
) -> None:
    # A real site must check here who is signed in, and that this person may approve.
    if arguments is None:
        await run.refuse(approval_id, by="clerk")
    else:
        await run.approve(approval_id, by="clerk", arguments=arguments)


if __name__ == "__main__":
    # Without the timeout, open event streams would keep the server from stopping.
    uvicorn.run(app, port=int(os.environ.get("PORT", "8000")), timeout_graceful_shutdown=1)
