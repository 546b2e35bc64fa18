"""The chat walk-through, with OpenAI's SDK and a model server that records its requests."""

import json
import runpy
import threading
from types import SimpleNamespace

import httpx
import pytest

from tests.project.examples.terminal import PATIENCE_S, Terminal, eventually
from tests.project.tree import ROOT
from tests.support.ports import free_port

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.slow, pytest.mark.realtime]


@pytest.fixture
def model():
    """The example's stand-in. It holds back the rest of an answer after one word, until ``go_on`` is set."""
    stand_in = runpy.run_path(str(ROOT / "examples/chat/stand_in.py"))
    requests, go_on = [], threading.Event()

    def answer(messages):
        requests.append(messages[-1]["content"])
        for piece in stand_in["scripted_answer"](messages):
            yield piece
            if "content" in piece:
                go_on.wait()

    with stand_in["start"](answer) as server:
        yield SimpleNamespace(url=f"http://127.0.0.1:{server.server_port}/v1", requests=requests, go_on=go_on)
        go_on.set()
        server.shutdown()


@pytest.fixture
def browser():
    url = f"http://127.0.0.1:{free_port()}"
    with httpx.Client(base_url=url, timeout=PATIENCE_S, trust_env=False) as browser:
        yield browser


@pytest.fixture
def terminal(tmp_path, model, browser):
    variables = {
        "PORT": str(browser.base_url.port),
        "OPENAI_BASE_URL": model.url,
        "OPENAI_API_KEY": "made-up",
    }
    with Terminal("chat", tmp_path, **variables) as terminal:
        yield terminal


def start_chat(terminal, browser):
    process = terminal.start("python demo.py")
    eventually(lambda: browser.get("/").is_success)
    return process


def say(browser, text):
    return f"/turns/{browser.post('/chats/ada', json={'text': text}).json()}"


def events(browser, turn):
    with browser.stream("GET", f"{turn}/events") as response:
        for line in response.iter_lines():
            if line.startswith("event: "):
                name = line.removeprefix("event: ")
            elif line.startswith("data: "):
                yield name, json.loads(line.removeprefix("data: "))


def tokens(browser, turn):
    for name, data in events(browser, turn):
        if name == "frame" and data["fields"]["frame_type"] == "token":
            yield data["fields"]["payload"]


def test_an_answer_streams_live_and_a_budget_stops_the_next_turn_before_its_request(terminal, browser, model):
    start_chat(terminal, browser)
    answer = tokens(browser, say(browser, "hello"))
    assert next(answer) == "I "  # The model has not sent its second word yet.
    model.go_on.set()
    assert "".join(answer) == "remember 0 messages. Ask for a refund, or for the manual. "
    before = browser.get("/chats/ada").json()
    assert (before["lines"][0], before["tokens"]) == ("hello", 100)

    terminal.run("budget limit")
    assert dict(events(browser, say(browser, "too dear")))["ended"]["failure_category"] == "budget_exceeded"
    assert model.requests == ["hello"]
    assert browser.get("/chats/ada").json() == before

    terminal.run("budget remove-overrides")
    assert "".join(tokens(browser, say(browser, "again"))).startswith("I remember 2 messages.")


def test_an_approval_outlasts_the_server_and_the_re_run_repeats_no_request(terminal, browser, model):
    model.go_on.set()
    first = start_chat(terminal, browser)
    turn = say(browser, "a refund, please")
    assert any(
        name == "state" and data["public_state"] == "suspended" for name, data in events(browser, turn)
    )
    terminal.kill(first)
    assert model.requests == ["a refund, please"]

    start_chat(terminal, browser)
    approval = browser.get(f"{turn}/approval").json()
    assert approval["arguments"] == {"cents": 999}
    browser.post(f"{turn}/approval/{approval['id']}", json={"arguments": {"cents": 500}}).raise_for_status()
    assert "".join(tokens(browser, turn)) == "The tool says: 500 cents are refunded. "
    assert model.requests == ["a refund, please", "500 cents are refunded."]
    assert browser.get("/chats/ada").json()["tokens"] == 200

    assert "Unplug the lamp." in "".join(tokens(browser, say(browser, "the manual, please")))
    assert browser.get("/chats/ada").json()["bytes"] > 2**20
    assert len(model.requests[-1]) == 1_000
    terminal.debug_all("demo:ff")
