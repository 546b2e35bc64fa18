"""A mock server that answers from a script."""

import asyncio
from collections.abc import Callable

import httpx

GREETING = {
    "version": "1",
    "store": "memory",
    "store_format": 7,
    "durability": "D0",
    "name": "x",
    "roles": [],
}
Answer = Callable[[httpx.Request], httpx.Response]


class Server:
    """Answers requests with commands as a list says, and remembers them."""

    def __init__(self, *answers: Answer | Exception) -> None:
        self.answers = list(answers)
        self.bodies: list[bytes] = []
        self.ids: list[str | None] = []

    async def __call__(self, request: httpx.Request) -> httpx.Response:
        if request.url.path == "/v1/server":
            return httpx.Response(200, json=GREETING)
        if request.url.path == "/v1/changes":
            await asyncio.Event().wait()
        self.bodies.append(request.content)
        self.ids.append(request.headers.get("idempotency-key"))
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer(request)
