"""Minimal response bodies in the formats of model providers. Each stream in ``STREAMS`` has 30 tokens."""

import base64
import json
import struct
import zlib

from flowfabric.integrations.http_steps.formats import read_answer

SSE, JSON = "text/event-stream; charset=utf-8", "application/json"
LINES, AWS = "application/x-ndjson", "application/vnd.amazon.eventstream"
CHAT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/responses", "/v1/messages"
GEMINI = "/v1beta/models/m:streamGenerateContent"
USAGE = {"usage": {"total_tokens": 30}}
ERROR = {"error": {"code": 502, "message": "Provider returned error"}}


def sse(event):
    name, document = event if isinstance(event, tuple) else ("message", event)
    return (
        f"event: {name}\ndata: {document if isinstance(document, str) else json.dumps(document)}\n\n".encode()
    )


def aws(event):
    name, document = event
    key = b":exception-type" if name.endswith("Exception") else b":event-type"
    header, payload = b"%c%s\x07\x00%c%s" % (len(key), key, len(name), name.encode()), json.dumps(document)
    prelude = struct.pack(">II", 16 + len(header) + len(payload), len(header))
    message = prelude + struct.pack(">I", zlib.crc32(prelude)) + header + payload.encode()
    return message + struct.pack(">I", zlib.crc32(message))


def encode(content_type, events):
    if content_type == JSON:
        return json.dumps(events, indent=1).encode()
    frame = {SSE: sse, AWS: aws, LINES: lambda event: json.dumps(event).encode() + b"\n"}[content_type]
    return b"".join(map(frame, events))


def read(path, content_type, events, method="POST"):
    return read_answer(method, path, content_type, encode(content_type, events))


def chunk(finish_reason=None, index=0, **members):
    return {
        "choices": [{"index": index, "delta": {"content": "a"}, "finish_reason": finish_reason}],
        **members,
    }


def response(status, **members):
    return {"id": "r", "object": "response", "status": status, **members}


def run(status, **members):
    return f"thread.run.{status}", {"id": "r", "object": "thread.run", "status": status, **members}


def candidate(tokens, **members):
    content = {"content": {"parts": [{"text": "a"}]}}
    return {"candidates": [content | members], "usageMetadata": {"totalTokenCount": tokens}}


def wrapped(document):
    return "chunk", {"bytes": base64.b64encode(json.dumps(document).encode()).decode()}


CREATED = {"type": "response.created", "response": response("in_progress", usage=None)}
COMPLETED = {"type": "response.completed", "response": response("completed", **USAGE)}
MESSAGE = [
    {"type": "message_start", "message": {"usage": {"input_tokens": 10, "output_tokens": 1}}},
    {"type": "message_delta", "usage": {"input_tokens": None, "output_tokens": 20}},
    {"type": "message_stop"},
]
LLAMA = {"model": "m", "created_at": "2026-01-01T00:00:00Z", "message": {"role": "assistant"}}
TIMINGS = {"cache_n": 9, "prompt_n": 1, "predicted_n": 20}
METRICS = {"amazon-bedrock-invocationMetrics": {"inputTokenCount": 10, "outputTokenCount": 20}}
STREAMS = {
    "chat": (CHAT, SSE, [chunk(), chunk(usage=None), {"choices": [], **USAGE}, "[DONE]"]),
    "chat of a gateway": ("/ask", SSE, [chunk(), chunk("stop", **USAGE), "[DONE]"]),
    "completion": ("/v1/completions", SSE, [{"choices": [{"text": "a"}]}, USAGE, "[DONE]"]),
    "groq": (CHAT, SSE, [chunk(x_groq={"id": "q"}), chunk("stop", x_groq=USAGE), "[DONE]"]),
    "llama.cpp chat": (CHAT, SSE, [chunk(), chunk("stop", timings=TIMINGS), "[DONE]"]),
    "llama.cpp": (
        "/completion",
        SSE,
        [
            {"stop": False, "tokens_evaluated": 10, "tokens_predicted": 1},
            {"stop": True, "tokens_evaluated": 10, "tokens_predicted": 20, "timings": TIMINGS},
        ],
    ),
    "responses": (RESPONSES, SSE, [CREATED, COMPLETED]),
    "run": ("/v1/threads/t/runs", SSE, [run("queued"), run("completed", **USAGE)]),
    "image": (
        "/v1/images/generations",
        SSE,
        [{"type": "image_generation.partial_image"}, {"type": "image_generation.completed", **USAGE}],
    ),
    "speech": (
        "/v1/audio/speech",
        SSE,
        [{"type": "speech.audio.delta"}, {"type": "speech.audio.done", **USAGE}],
    ),
    "messages": (MESSAGES, SSE, MESSAGE),
    "gemini": (GEMINI, SSE, [candidate(11), candidate(30, finishReason="STOP")]),
    "gemini array": (GEMINI, JSON, [candidate(11), candidate(30, finishReason="STOP")]),
    "interaction": (
        "/v1beta/interactions",
        SSE,
        [
            {"event_type": "interaction.created", "interaction": {"id": "i", "status": "in_progress"}},
            {
                "event_type": "interaction.completed",
                "interaction": {"id": "i", "status": "completed", **USAGE},
            },
        ],
    ),
    "converse": (
        "/model/m/converse-stream",
        AWS,
        [("messageStart", {}), ("messageStop", {}), ("metadata", {"usage": {"totalTokens": 30}})],
    ),
    "claude on bedrock": (
        "/model/m/invoke-with-response-stream",
        AWS,
        [*map(wrapped, MESSAGE[:2]), wrapped(MESSAGE[2] | METRICS)],
    ),
    "other on bedrock": (
        "/model/m/invoke-with-response-stream",
        AWS,
        [wrapped({"generation": "a"}), wrapped(METRICS)],
    ),
    "ollama": (
        "/api/chat",
        LINES,
        [LLAMA | {"done": False}, LLAMA | {"done": True, "prompt_eval_count": 10, "eval_count": 20}],
    ),
}
