"""Stand-ins for OpenAI's chat completions and a payment provider, so that the chat needs no API key."""

import hashlib
import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


def pay(cents: int, *, idempotency_key: str) -> None:
    """Pay once for each key. Each payment is a file in the folder ``chat-refunds``."""
    if cents > 10_000:
        raise ValueError("The provider pays at most 10,000 cents.")
    folder = Path("chat-refunds")
    folder.mkdir(exist_ok=True)
    (folder / hashlib.sha256(idempotency_key.encode()).hexdigest()).write_text(str(cents), encoding="utf-8")


def scripted_answer(messages: list[dict]) -> Iterator[dict]:
    """Yield the pieces of an answer, which calls a tool if the user names it."""
    role, text = messages[-1]["role"], messages[-1]["content"]
    if role == "tool":
        yield from words(f"The tool says: {text[:40]}")
    elif "refund" in text and any(one["role"] == "tool" and "refunded" in one["content"] for one in messages):
        yield from words("You have had your refund already.")
    elif "refund" in text:
        yield tool_call(f"call_{len(messages)}", "refund", cents=999)
    elif "manual" in text:
        yield tool_call(f"call_{len(messages)}", "read_manual")
    elif "story" in text:
        yield from words("Once upon a time, a lamp went on" + " and on" * 100)
    else:
        yield from words(f"I remember {len(messages) - 1} messages. Ask for a story, a refund or the manual.")


def words(text: str) -> Iterator[dict]:
    for word in text.split():
        yield {"content": f"{word} "}
        time.sleep(0.05)


def tool_call(call_id: str, name: str, **arguments: int) -> dict:
    function = {"name": name, "arguments": json.dumps(arguments)}
    return {"tool_calls": [{"index": 0, "id": call_id, "type": "function", "function": function}]}


def start(answer: Callable[[list[dict]], Iterator[dict]] = scripted_answer) -> ThreadingHTTPServer:
    """Serve streamed answers on a free port, in a thread that ends with the process."""

    class Completions(BaseHTTPRequestHandler):
        def handle(self) -> None:
            with suppress(ConnectionError):  # a stop closes the connection
                super().handle()

        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream")
            self.end_headers()
            reason = "stop"
            for delta in answer(request["messages"]):
                reason = "tool_calls" if "tool_calls" in delta else reason
                self.send_chunk(choices=[{"index": 0, "delta": delta}])
            self.send_chunk(choices=[{"index": 0, "delta": {}, "finish_reason": reason}])
            self.send_chunk(
                choices=[], usage={"prompt_tokens": 80, "completion_tokens": 20, "total_tokens": 100}
            )
            self.wfile.write(b"data: [DONE]\n\n")

        def send_chunk(self, **fields: object) -> None:
            chunk = {
                "id": "chat",
                "object": "chat.completion.chunk",
                "created": 1,
                "model": "stand-in",
                **fields,
            }
            self.wfile.write(f"data: {json.dumps(chunk)}\n\n".encode())

    server = ThreadingHTTPServer(("127.0.0.1", 0), Completions)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server
