"""The chat walk-through over HTTP. Its page is tested in ``tests/system/browser``."""

import asyncio
from contextlib import suppress
from itertools import islice

import httpx
import pytest

from flowfabric import FlowFabric
from flowfabric.integrations.pydantic_ai import agent_events
from tests.integrations.agents.adapters import ag_ui, deltas, types, vercel
from tests.project.examples.chats import HELLO, Visitor, chat_terminal, recording_model, refunds, start_chat
from tests.project.examples.terminal import PATIENCE_S
from tests.support.ports import free_port

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.slow, pytest.mark.realtime]

REMEMBERED = "You have had your refund already. "
DYING_PAYMENT = """
import os
real_pay = pay
def pay(*arguments, **options):
    real_pay(*arguments, **options)
    os._exit(9)
"""


@pytest.fixture
def model():
    with recording_model() as model:
        yield model


@pytest.fixture
def chat():
    url = f"http://127.0.0.1:{free_port()}"
    with httpx.Client(base_url=url, timeout=PATIENCE_S, trust_env=False) as client:
        yield Visitor(client)


@pytest.fixture
def terminal(tmp_path, model, chat):
    with chat_terminal(tmp_path, model, chat.client) as terminal:
        start_chat(terminal, chat.client)
        yield terminal


def texts(chunks):
    return (chunk["delta"] for chunk in chunks if chunk["type"] == "text-delta")


def answer(chunks):
    return "".join(texts(chunks))


def test_an_answer_streams_live_and_a_budget_stops_the_next_turn_before_its_request(terminal, chat, model):
    model.go_on.clear()
    words = texts(chat.turn("hello"))
    assert next(words) == "I "  # The model has not sent its second word yet.
    model.go_on.set()
    assert "I " + "".join(words) == HELLO.format(0)
    assert chat.history()["usage"].endswith(" 100 tokens today")

    terminal.run("budget limit")
    assert answer(chat.turn("too dear")) == ""
    assert chat.history()["notice"] == "Failed: BudgetExceeded"
    assert model.requests == [["hello"]]

    terminal.run("budget remove-overrides")
    assert answer(chat.turn("again")) == HELLO.format(3)
    assert model.requests[-1] == ["hello", HELLO.format(0), "too dear", "again"]


def test_an_approval_outlasts_the_server_and_the_re_run_repeats_no_request(terminal, chat, model):
    cursor = chat.say("a refund, please")
    assert next(chat.approvals())["arguments"] == {"cents": 999}
    terminal.kill(terminal.started[0])

    start_chat(terminal, chat.client)
    chat.approve(next(chat.approvals()), 500)
    assert answer(chat.chunks(cursor)) == "The tool says: 500 cents are refunded. "
    assert [request[-1] for request in model.requests] == ["a refund, please", "500 cents are refunded."]
    assert chat.history()["usage"].endswith(" 200 tokens today")

    assert "Unplug the lamp." in answer(chat.turn("the manual, please"))
    assert int(chat.history()["usage"].split()[0]) > 2**20
    assert len(model.requests[-1][-1]) == 100


def test_a_refund_whose_process_dies_before_it_is_recorded_is_paid_once(terminal, chat):
    terminal.kill(terminal.started[0])
    stand_in = terminal.folder / "stand_in.py"
    source = stand_in.read_text()
    stand_in.write_text(f"{source}\n{DYING_PAYMENT}")
    dying = start_chat(terminal, chat.client)
    cursor = chat.say("a refund, please")
    with suppress(httpx.TransportError):
        chat.approve(next(chat.approvals()), 500)
    assert (dying.wait(PATIENCE_S), refunds(terminal)) == (9, [500])

    stand_in.write_text(source)
    start_chat(terminal, chat.client)
    assert answer(chat.chunks(cursor)) == "The tool says: 500 cents are refunded. "
    assert answer(chat.turn("my refund?")) == REMEMBERED
    assert refunds(terminal) == [500]


@pytest.mark.parametrize("when", ["beside it", "after it"])
def test_a_refund_is_remembered_although_another_tool_call_fails(terminal, chat, model, when):
    first, second = model.call("a", "refund", cents=1), model.call("b", "refund", cents=2)
    if when == "beside it":
        second["tool_calls"][0]["index"] = 1
        model.answers["two, please"] = [first, second]
    else:
        model.answers |= {"two, please": [first], "500 cents are refunded.": [second]}
    cursor = chat.say("two, please")
    for approval in islice(chat.approvals(), 2):
        chat.approve(approval, 500 if approval["arguments"] == {"cents": 1} else 20_000)
    assert types(chat.chunks(cursor))[-1] == "finish"
    assert chat.history()["notice"] == "Failed: ValueError"
    assert answer(chat.turn("my refund?")) == REMEMBERED
    assert refunds(terminal) == [500]


def test_a_follow_up_that_a_failing_request_has_read_is_in_the_history_once(terminal, chat, model):
    model.answers["hurry"] = [ConnectionError]
    cursor = chat.say("a refund, please")
    approval = next(chat.approvals())
    for _ in range(2):
        chat.post("messages/7", text="hurry")
    chat.approve(approval, 500)
    assert answer(chat.chunks(cursor)) == ""
    assert answer(chat.turn("my refund?")) == REMEMBERED
    assert model.requests[-1] == ["a refund, please", "500 cents are refunded.", "hurry", "my refund?"]


def test_both_adapters_end_each_stopped_turn_while_the_chat_goes_on(terminal, chat, model):
    model.go_on.clear()
    in_answer = chat.say("a story, please")
    served = chat.chunks(in_answer)
    assert next(texts(served)) == "Once "
    chat.post("stop")
    assert types(served) == ["text-end", "finish-step", "finish"]
    at_approval = chat.say("a refund, please")
    next(chat.approvals())
    chat.post("stop")
    assert types(chat.chunks(at_approval))[-1] == "finish"

    async def read(adapt, cursor):
        async with FlowFabric(f"sqlite:///{terminal.folder}/flowfabric.db") as ff:
            [run] = [ff.run(one.execution_id) async for one in ff.runs()]
            return await adapt(agent_events(run, after=cursor, until="saved"))

    text, call = (asyncio.run(read(vercel, cursor)) for cursor in (in_answer, at_approval))
    assert deltas(text, "text-delta") == "Once "
    assert [kind for kind in types(call) if kind.startswith("tool-")] == [
        "tool-input-start",
        "tool-input-delta",
        "tool-input-available",
        "tool-output-available",
    ]
    text, call = (asyncio.run(read(ag_ui, cursor)) for cursor in (in_answer, at_approval))
    assert deltas(text, "TEXT_MESSAGE_CONTENT") == "Once "
    assert types(text)[-2:] == ["TEXT_MESSAGE_END", "RUN_FINISHED"]
    assert [kind for kind in types(call) if kind.startswith(("TOOL_", "RUN_"))] == [
        "RUN_STARTED",
        "TOOL_CALL_START",
        "TOOL_CALL_ARGS",
        "TOOL_CALL_END",
        "TOOL_CALL_RESULT",
        "RUN_FINISHED",
    ]
    assert refunds(terminal) == []


def test_a_bad_message_or_cursor_is_refused_and_the_chat_goes_on(terminal, chat):
    for text in ("", "x" * 4_001, 7):
        assert chat.client.post("/chats/ada/messages/1", json={"text": text}).status_code == 422
    assert chat.client.get("/chats/ada/turn", params={"after": "yesterday"}).status_code == 400
    chat.post("stop")  # A stop between two turns ends neither.
    assert answer(chat.turn("🙂" * 4_000)) == HELLO.format(0)
