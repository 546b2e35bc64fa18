"""A server without a socket, for the tests of ``http_client`` that need no SDK."""

import json

import httpx

from flowfabric.integrations.httpx import http_client

KEY = "made-up/0123456789+abcdef"
EVENTS = {"content-type": "text/event-stream"}


class Site:
    """Answers with the responses in ``script``, and then with ``respond(request)``."""

    def __init__(self, respond=None, script=()):
        self.requests, self.script = [], list(script)
        self.respond = respond or (lambda request: httpx.Response(200, text=described(request)))
        self.options = {"transport": httpx.MockTransport(self.serve), "base_url": "http://site.test"}

    def serve(self, request):
        self.requests.append(request)
        response = self.script.pop(0) if self.script else self.respond(request)
        if isinstance(response, Exception):
            raise response
        return response

    def client(self, task, **options):
        return http_client(task, **self.options | options)


def tokens(amount):
    return amount and {"tokens": amount}


def described(request):
    return f"{request.method} {request.url} {request.content.decode()}".strip()


def completion(tokens=30, text="Hello"):
    choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": text}}
    usage = (
        {"prompt_tokens": 10, "completion_tokens": tokens - 10, "total_tokens": tokens} if tokens else None
    )
    head = {"id": "c", "object": "chat.completion", "created": 1, "model": "m"}
    return httpx.Response(200, json=head | {"choices": [choice], "usage": usage})


def stream_of(*events):
    data = (event if isinstance(event, str) else json.dumps(event) for event in events)
    return httpx.Response(200, headers=EVENTS, content="".join(f"data: {one}\n\n" for one in data))


def chunk(text):
    return {"object": "chat.completion.chunk", "choices": [{"index": 0, "delta": {"content": text}}]}


async def fetch(client, method, url, *, stream=False, **options):
    """Return a response's text."""
    if not stream:
        return (await client.request(method, url, **options)).text
    async with client.stream(method, url, **options) as response:
        return "".join([text async for text in response.aiter_text()])
