"""A model provider on loopback. It gives numbered answers in the formats of OpenAI and Anthropic."""

import json
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

KEY = "made-up-0123456789-abcdef"
COOKIE = "cookie-0123456789-abcdef"


class Provider(ThreadingHTTPServer):
    """``script`` says how the next requests go: a status, ``(status, headers)``, or the fate of a stream.

    After its first word, a stream can "stall" until ``proceed`` is set, "break", or send an "error" event.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests, self.script, self.proceed = [], [], threading.Event()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.requests.append(request)
        fate = self.server.script.pop(0) if self.server.script else None
        with suppress(ConnectionError):
            if isinstance(fate, (int, tuple)):
                status, headers = fate if isinstance(fate, tuple) else (fate, {"retry-after-ms": "1"})
                self.respond(status, {"error": {"message": f"refused {KEY}"}}, headers)
                return
            make = {"completions": chat, "messages": message, "responses": response}
            words = [f"{request['model']} ", str(len(self.server.requests))]
            whole, events = make[self.path.partition("?")[0].rpartition("/")[2]](words, request)
            if request.get("stream"):
                self.stream(events, fate)
            else:
                self.respond(200, whole, {})

    def begin(self, status, headers):
        self.send_response(status)
        for name, value in {"set-cookie": f"id={COOKIE}", "connection": "close", **headers}.items():
            self.send_header(name, value)
        self.end_headers()

    def respond(self, status, document, headers):
        body = json.dumps(document).encode()
        self.begin(status, {"content-type": "application/json", "content-length": len(body), **headers})
        self.wfile.write(body)

    def stream(self, events, fate):
        self.begin(200, {"content-type": "text/event-stream", "transfer-encoding": "chunked"})
        for index, event in enumerate(events):
            if index == 1 and fate == "stall":
                self.server.proceed.wait(20)
            if index == 1 and fate == "break":
                return
            if index == 1 and fate == "error":
                self.event({"error": {"message": "overloaded"}})
                break
            self.event(event)
        self.wfile.write(b"0\r\n\r\n")

    def event(self, event):
        name = f"event: {event['type']}\n" if "type" in event else ""
        data = f"{name}data: {event if event == '[DONE]' else json.dumps(event)}\n\n".encode()
        self.wfile.write(b"%x\r\n%s\r\n" % (len(data), data))


def chat(words, request):
    base = {"id": "c", "created": 1, "model": "m"}
    usage = {"prompt_tokens": 10, "completion_tokens": 20, "total_tokens": 30}
    choice = {
        "index": 0,
        "finish_reason": "stop",
        "message": {"role": "assistant", "content": "".join(words)},
    }
    chunk = base | {"object": "chat.completion.chunk"}
    deltas = [{"index": 0, "delta": {"role": "assistant", "content": word}} for word in words]
    events = [chunk | {"choices": [delta]} for delta in deltas]
    if "stream_options" in request:
        events.append(chunk | {"choices": [], "usage": usage})
    return base | {"object": "chat.completion", "choices": [choice], "usage": usage}, [*events, "[DONE]"]


def message(words, request):
    usage = {"input_tokens": 6, "cache_read_input_tokens": 4, "output_tokens": 1}
    empty = {"id": "m", "type": "message", "role": "assistant", "model": "m", "content": [], "usage": usage}
    deltas = [{"index": 0, "delta": {"type": "text_delta", "text": word}} for word in words]
    content = [{"type": "text", "text": "".join(words)}]
    return empty | {"content": content, "usage": usage | {"output_tokens": 20}}, [
        {"type": "message_start", "message": empty},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        *({"type": "content_block_delta"} | delta for delta in deltas),
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 20}},
        {"type": "message_stop"},
    ]


def response(words, request):
    text = {"type": "output_text", "text": "".join(words), "annotations": []}
    item = {"type": "message", "id": "m", "role": "assistant", "status": "completed", "content": [text]}
    if request.get("tools") and "function_call_output" not in json.dumps(request["input"]):
        item = {
            "type": "function_call",
            "call_id": "c",
            "name": request["tools"][0]["name"],
            "arguments": "{}",
        }
    usage = {"input_tokens": 10, "output_tokens": 20, "total_tokens": 30}
    whole = {"id": "r", "object": "response", "status": "completed", "output": [item], "usage": usage}
    return whole, [
        {"type": "response.created", "response": whole | {"output": [], "usage": None}},
        *({"type": "response.output_text.delta", "delta": word} for word in words),
        {"type": "response.completed", "response": whole},
    ]
