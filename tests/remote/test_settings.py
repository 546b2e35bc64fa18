"""Addresses and tokens as they stand in files and variables: taken, or refused before anything is sent."""

import asyncio

import httpx
import pytest

from flowfabric import errors
from flowfabric.contracts.events import Family, TailEventsArgs
from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.remote import HttpEngine
from tests.remote.scripted import GREETING
from tests.server.threaded import served_from_a_thread

TOKEN = "ff_secret"


async def headers_with(url: str, token: str | None) -> httpx.Headers:
    seen: list[httpx.Request] = []

    def answer(request: httpx.Request) -> httpx.Response:
        seen.append(request)
        return httpx.Response(200, json={**GREETING, "mark": "1"})

    async with HttpEngine(url, token=token, transport=httpx.MockTransport(answer)):
        return seen[0].headers


@pytest.mark.parametrize("token", [TOKEN, f"{TOKEN}\n", f"\ufeff{TOKEN}\r\n"])
async def test_a_token_is_taken_without_the_line_break_of_its_file(token: str) -> None:
    assert (await headers_with("http://localhost:9090\n", token))["authorization"] == f"Bearer {TOKEN}"


@pytest.mark.parametrize("token", ["\n", f"{TOKEN}\n{TOKEN}", f"{TOKEN} # mine", "ff_sécret"])
def test_a_malformed_token_is_refused_as_an_invalid_setting(token: str) -> None:
    with pytest.raises(
        errors.InvalidInput, match="token is not valid: expected one word of visible ASCII"
    ) as refused:
        HttpEngine("http://localhost", token=token)
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize(
    ("url", "rule"),
    [
        ("https://ana:secret@flows.example", "no user and no password"),
        ("https://flows.example/?namespace=team", "a server URL without a query or fragment"),
        ("https://", "the address of a server"),
        ("https://[::1", "the address of a server"),
        ("https://flows.example:90900", "the address of a server"),
        ("ftp://flows.example", "the address of a server"),
    ],
)
def test_a_malformed_url_is_refused_as_an_invalid_setting(url: str, rule: str) -> None:
    with pytest.raises(
        errors.InvalidInput, match=f"url is not valid: expected {rule.partition('; ')[0]}"
    ) as refused:
        HttpEngine(url)
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        (httpx.Response(200, text="<html>"), "is not a FlowFabric server"),
        (httpx.Response(200, json={"name": "another program"}), "is not a FlowFabric server"),
        (
            httpx.Response(301, headers={"location": "https://flows.example/v1/server"}),
            "https://flows.example",
        ),
    ],
    ids=["page", "document", "redirect"],
)
async def test_another_program_at_the_address_is_named_as_that(answer: httpx.Response, told: str) -> None:
    engine = HttpEngine("http://localhost", transport=httpx.MockTransport(lambda _: answer))
    with pytest.raises(errors.StoreUnusable, match=told):
        await engine.start()


@pytest.mark.server
async def test_a_server_on_this_machine_is_reached_without_a_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HTTP_PROXY", "http_proxy", "ALL_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    with served_from_a_thread() as url:
        async with HttpEngine(url) as engine:
            assert (await engine.execute(ServerTimeArgs())).now_ms > 0


@pytest.mark.server
async def test_calls_that_wait_leave_the_connections_of_commands_alone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("flowfabric.remote.connection.FOR_COMMANDS", httpx.Limits(max_connections=1))
    with served_from_a_thread() as url:
        async with HttpEngine(url) as engine:
            feed = TailEventsArgs(families=frozenset(Family), block_ms=30_000)
            followers = [asyncio.create_task(engine.execute(feed)) for _ in range(3)]
            async with asyncio.timeout(10):
                await engine.execute(ServerTimeArgs())
            assert not any(follower.done() for follower in followers)
            for follower in followers:
                follower.cancel()
            await asyncio.gather(*followers, return_exceptions=True)
