"""A chat in the browser, with a stop button, follow-ups, tools, an approval, a budget and a long history.

Each chat is one run, and each message is a signal to it. The state of the chat's lock is the history.
"""

import logging
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import stand_in
import uvicorn
from fastapi import APIRouter, Body, Depends, FastAPI, Request, Response
from fastapi.responses import FileResponse
from pydantic_ai import Agent, RunCancelled, capture_run_messages
from pydantic_ai.messages import (
    ModelMessagesTypeAdapter,
    TextPart,
    ToolCallPart,
    ToolReturn,
    ToolReturnPart,
    UserPromptPart,
)
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from pydantic_ai.ui.vercel_ai import VercelAIEventStream

from flowfabric import FlowFabric, FlowFabricError, Run, Task, Template, step_key
from flowfabric.codec import Offload
from flowfabric.integrations.fastapi import error_response, event_stream, lifespan
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, agent_events, emit_events, run_agent

log = logging.getLogger("chat")


def choose_provider() -> OpenAIProvider:
    if os.environ.get("OPENAI_API_KEY"):
        return OpenAIProvider()
    return OpenAIProvider(base_url=f"http://127.0.0.1:{stand_in.start().server_port}/v1", api_key="unused")


# Values above 256 KiB, such as a long history, become files.
ff = FlowFabric(codec=Offload("chat-blobs"))
agent = Agent(
    OpenAIChatModel(os.environ.get("CHAT_MODEL", "gpt-5.5"), provider=choose_provider()),
    name="support",
    model_settings={"max_tokens": 2_000},
    capabilities=[FlowFabricDurability(event_stream_handler=emit_events)],
)


@agent.tool_plain(requires_approval=True)
def refund(cents: int) -> str:
    """Refund the customer's last order."""
    stand_in.pay(cents, idempotency_key=step_key())  # after a crash, the tool may run again
    return f"{cents} cents are refunded."


@agent.tool_plain
async def read_manual() -> ToolReturn:
    """Read the beginning of the lamp's manual."""
    manual = "Unplug the lamp. " * 70_000  # more than 1 MiB
    return ToolReturn(manual[:100], metadata=manual)  # the history keeps it all; the model gets the start


@ff.on_start
async def declare() -> None:
    await ff.create_budget("chat", hard={"tokens": 5_000_000}, reset_every=86_400)


@dataclass(frozen=True)
class History:
    turns: int = 0
    messages_json: str = "[]"
    notice: str = ""  # why the last turn has ended early


@ff.handler(
    lock=Template("chat/{chat}"), overlap="skip", signals={"message": str, "stop": None}, budgets=["chat"]
)
async def converse(task: Task, chat: str) -> None:
    history = await task.state(History) or History()
    await task.emit("saved", history.turns)
    text = (await task.wait_for_signal("message", payload_type=str)).payload
    await task.emit("prompt", {"turn": history.turns + 1, "text": text})
    await task.set_state(await take_turn(task, history, text))
    return await task.restart(chat)  # stores the state, empties the journal, and keeps unread messages


async def take_turn(task: Task, history: History, text: str) -> History:
    earlier = ModelMessagesTypeAdapter.validate_json(history.messages_json)
    estimate = (len(history.messages_json) + len(text)) // 3 + 4_000  # every request sends the history again
    with capture_run_messages() as so_far:
        try:
            result = await run_agent(
                task,
                agent,
                text,
                message_history=earlier,
                stop="stop",
                steer="message",
                approval={"editable": True},
                reserve_tokens=estimate,
            )
            messages, notice = result.all_messages(), ""
        except RunCancelled as stopped:
            messages, notice = stopped.all_messages(), "Stopped."
        except Exception as error:  # a refund may have been paid, so the history must keep this turn too
            log.exception("A turn has failed")
            messages, notice = so_far or earlier, f"Failed: {type(error).__name__}"
    return History(history.turns + 1, ModelMessagesTypeAdapter.dump_json(messages).decode(), notice)


async def open_chat(chat: str) -> Run:
    # A real site must check here that the chat belongs to the user.
    return await ff.submit(converse, chat)  # with overlap="skip", this returns the run that exists


ChatRun = Annotated[Run, Depends(open_chat)]
chats = APIRouter(prefix="/chats/{chat}", dependencies=[Depends(open_chat)])


@chats.get("")
async def read_history(chat: str) -> dict:
    history = await ff.state(f"chat/{chat}", History) or History()
    lines = []
    for message in ModelMessagesTypeAdapter.validate_json(history.messages_json):
        for part in message.parts:
            match part:
                case UserPromptPart() | TextPart() | ToolReturnPart():
                    lines.append({"kind": part.part_kind, "text": str(part.content)})
                case ToolCallPart():
                    lines.append({"kind": part.part_kind, "text": part.tool_name})
    tokens = (await ff.budget("chat").status()).usage.get("tokens", 0)
    usage = f"{len(history.messages_json)} characters of history, {tokens} tokens today"
    return {"turns": history.turns, "lines": lines, "notice": history.notice, "usage": usage}


@chats.post("/messages/{message_id}")
async def send(
    run: ChatRun, message_id: str, text: Annotated[str, Body(embed=True, min_length=1, max_length=4_000)]
) -> None:
    await run.signal("message", text, idempotency_key=message_id)


@chats.post("/stop")
async def stop(run: ChatRun) -> None:
    await run.signal("stop")


@chats.get("/updates")
async def updates(request: Request, run: ChatRun) -> Response:
    return event_stream(request, run)


@chats.get("/turn")
async def turn(run: ChatRun, after: str) -> Response:
    stream = VercelAIEventStream()
    return stream.streaming_response(stream.transform_stream(agent_events(run, after=after, until="saved")))


@chats.post("/approvals/{waitpoint_id}")
async def answer(
    run: ChatRun, waitpoint_id: str, arguments: Annotated[dict | None, Body(embed=True)] = None
) -> None:
    # A real site must check here who is signed in, and that this person may approve.
    if arguments is None:
        await run.refuse(waitpoint_id, by="clerk")
    else:
        await run.approve(waitpoint_id, by="clerk", arguments=arguments)


app = FastAPI(lifespan=lifespan(ff, worker=True, drain_timeout_s=1, lease_ttl_ms=5_000))
app.add_exception_handler(FlowFabricError, error_response)
app.include_router(chats)


@app.get("/")
async def page() -> Response:
    return FileResponse(Path(__file__).with_name("index.html"))


if __name__ == "__main__":
    # Without the timeout, open event streams would keep the server from stopping.
    uvicorn.run(app, port=int(os.environ.get("PORT", "8000")), timeout_graceful_shutdown=1)
