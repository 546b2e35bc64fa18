"""Commands that travel together: each has its own answer, independent of the others."""

import asyncio
from typing import Any

import httpx
import pytest

from flowfabric import errors
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.packed import MSGPACK, pack, unpack
from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.engine.ids import new_execution_id
from flowfabric.remote import HttpEngine
from tests.remote.scripted import GREETING

MIB = 1024 * 1024


class Server:
    """Answers each command with the time, and refuses whole requests as ``refuse`` says."""

    def __init__(self, refuse: Any = lambda request, commands: None) -> None:
        self.refuse = refuse
        self.sizes: list[int] = []
        """How many commands each request had."""
        self.bytes: list[int] = []

    async def __call__(self, request: httpx.Request) -> httpx.Response:
        if request.url.path == "/v1/server":
            return httpx.Response(200, json=GREETING)
        if request.url.path == "/v1/changes":
            await asyncio.Event().wait()
        commands = unpack(request.content, dict, MSGPACK)["commands"]
        self.sizes.append(len(commands))
        self.bytes.append(len(request.content))
        if (refusal := self.refuse(request, commands)) is not None:
            return httpx.Response(refusal, json={"error": "CANARY"})
        outcomes = [{"outcome": {"now_ms": int(one["request_id"])}} for one in commands]
        return httpx.Response(200, content=pack({"answers": outcomes}, MSGPACK))


async def ask(server: Server, count: int) -> list[Any]:
    """What so many commands get that come up together."""
    async with HttpEngine("http://server", transport=httpx.MockTransport(server)) as engine:
        return await engine.execute_many(
            [ServerTimeArgs()] * count, request_ids=[str(number) for number in range(count)]
        )


@pytest.mark.parametrize("status", [400, 413, 422, 500])
async def test_a_command_for_which_a_request_is_refused_takes_no_other_along(status: int) -> None:
    def refuse(_: httpx.Request, commands: list[Any]) -> int | None:
        return status if any(one["request_id"] == "5" for one in commands) else None

    server = Server(refuse)
    answers = await ask(server, 9)
    assert isinstance(answers.pop(5), errors.FlowFabricError)
    assert [answer.now_ms for answer in answers] == [0, 1, 2, 3, 4, 6, 7, 8]
    assert max(server.sizes) == 9


@pytest.mark.parametrize("status", [401, 403, 404])
async def test_a_batch_that_is_refused_because_of_its_caller_is_sent_once(status: int) -> None:
    server = Server(lambda request, commands: status)
    answers = await ask(server, 9)
    assert {type(answer) for answer in answers} <= {errors.Unauthorized, errors.Unavailable}
    assert server.sizes == [9]


async def test_a_request_has_no_more_bytes_than_proxies_let_through() -> None:
    server = Server()

    def creation(size: int) -> CreateExecutionArgs:
        return CreateExecutionArgs(
            execution_id=new_execution_id(),
            namespace="default",
            lane_id="default",
            execution_kind="k",
            input_payload=b"x" * size,
            creator_identity="",
            priority=0,
        )

    async with HttpEngine("http://server", transport=httpx.MockTransport(server)) as engine:
        commands = [creation(size) for size in (300_000, 300_000, 300_000, 300_000, MIB, 10, 10)]
        await engine.execute_many(commands, request_ids=[str(number) for number in range(7)])
    assert sum(server.sizes) == 7
    [largest] = [size for size in server.bytes if size > MIB]
    assert server.sizes[server.bytes.index(largest)] == 1


async def test_an_answer_that_cannot_be_read_is_one_command_s() -> None:
    class Odd(Server):
        async def __call__(self, request: httpx.Request) -> httpx.Response:
            answer = await super().__call__(request)
            if request.url.path != "/v1/commands":
                return answer
            told = unpack(answer.content, dict, MSGPACK)
            told["answers"][1]["outcome"] = {"now": "noon"}
            return httpx.Response(200, content=pack(told, MSGPACK))

    first, odd, last = await ask(Odd(), 3)
    assert (first.now_ms, last.now_ms) == (0, 2)
    assert isinstance(odd, errors.Unavailable)
