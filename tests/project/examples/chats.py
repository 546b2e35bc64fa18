"""The chat example in a process of its own, with OpenAI's SDK and a model server that a test controls."""

import json
import re
import runpy
import threading
from contextlib import contextmanager
from types import SimpleNamespace
from uuid import uuid4

from flowfabric.util.warning_codes import Code
from tests.project.examples.terminal import Terminal, eventually
from tests.project.tree import ROOT

HELLO = "I remember {} messages. Ask for a story, a refund or the manual. "


@contextmanager
def recording_model():
    """Serve the example's stand-in, which records the texts of each request.

    While ``go_on`` is clear, it holds back an answer after its first word. ``answers`` replaces the answer
    to a last message, and a ``ConnectionError`` among the pieces breaks the answer off.
    """
    stand_in = runpy.run_path(str(ROOT / "examples/chat/stand_in.py"))
    model = SimpleNamespace(requests=[], answers={}, go_on=threading.Event(), call=stand_in["tool_call"])
    model.go_on.set()

    def answer(messages):
        model.requests.append([message["content"] for message in messages if message["content"]])
        for piece in model.answers.get(messages[-1]["content"]) or stand_in["scripted_answer"](messages):
            if piece is ConnectionError:
                raise piece
            yield piece
            if "content" in piece:
                model.go_on.wait()

    with stand_in["start"](answer) as server:
        model.url = f"http://127.0.0.1:{server.server_port}/v1"
        yield model
        model.go_on.set()
        server.shutdown()


@contextmanager
def chat_terminal(tmp_path, model, client):
    """Open the walk-through's terminal. None of its processes may give a warning."""
    variables = {"OPENAI_BASE_URL": model.url, "OPENAI_API_KEY": "made-up"}
    with Terminal("chat", tmp_path, PORT=str(client.base_url.port), **variables) as terminal:
        yield terminal
        logged = "".join(map(terminal.output, terminal.started))
        assert {code for code in Code if f"[{code}]" in logged} <= {Code.STORAGE_UNSAFE}
        assert not re.search(r"\w+Warning:|Exception in ASGI application", logged)


def start_chat(terminal, client):
    process = terminal.start("python demo.py")
    eventually(lambda: client.get("/").is_success)
    return process


def refunds(terminal):
    return [int(file.read_text()) for file in terminal.folder.glob("chat-refunds/*")]


class Visitor:
    """What the page does, over HTTP."""

    def __init__(self, client):
        self.client, self.turns = client, 0

    def post(self, path, **body):
        self.client.post(f"/chats/ada/{path}", json=body).raise_for_status()

    def history(self):
        return self.client.get("/chats/ada").json()

    def lines(self):
        return [line["text"] for line in self.history()["lines"]]

    def events(self, path, **params):
        with self.client.stream("GET", f"/chats/ada/{path}", params=params) as response:
            event = {}
            for line in response.iter_lines():
                name, _, value = line.partition(": ")
                event[name] = value
                if not line:
                    if event.get("data", "[DONE]") != "[DONE]":
                        yield event | {"data": json.loads(event["data"])}
                    event = {}

    def say(self, text):
        """Begin a turn, and return the cursor of its prompt."""
        self.post(f"messages/{uuid4()}", text=text)
        self.turns += 1
        for event in self.events("updates"):
            fields = event["data"].get("fields", {})
            if fields.get("frame_type") == "prompt" and json.loads(fields["payload"])["turn"] == self.turns:
                return event["id"]
        raise AssertionError("the chat's run has ended")

    def chunks(self, cursor):
        return (event["data"] for event in self.events("turn", after=cursor))

    def turn(self, text):
        return self.chunks(self.say(text))

    def approvals(self):
        return (event["data"] for event in self.events("updates") if event.get("event") == "approval")

    def approve(self, approval, cents):
        self.post(f"approvals/{approval['waitpoint_id']}", arguments={"cents": cents})
