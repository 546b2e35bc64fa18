"""Malformed and slow requests on a socket: none is read in two ways."""

from __future__ import annotations

import asyncio
import contextlib
import sys

import httpx
import pytest

from flowfabric.server import Role, entry_for
from flowfabric.server.runner import Server
from tests.server.listening import serving
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.polling import until

pytestmark = [pytest.mark.server, pytest.mark.realtime]

PATIENCE_S = 60
LIMIT_MS = str(1_000 * LIMIT_S)
GOOD = b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n"
LAST = b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
SMUGGLED = b"GET /v1/server HTTP/1.1\r\nHost: localhost\r\n\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n"
POST = b"POST /v1/flows HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
OFFER = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAEAAEAA\r\n"
SUBMIT = POST.replace(b"flows", b"runs") + OFFER
RUN = b'{"kind":"pay","input":"card 4242"}'


async def exchange(port: int, *pieces: bytes, ends: bool = False) -> bytes:
    """Everything that the server says until it closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        async with asyncio.timeout(PATIENCE_S):
            for piece in pieces:
                writer.write(piece)
                await writer.drain()
            if ends:
                writer.write_eof()
            return await reader.read()
    except ConnectionError:
        return b""
    finally:
        writer.close()


def statuses(answer: bytes) -> list[int]:
    """The statuses of the answers in what a server said."""
    return [int(part[:3]) for part in answer.split(b"HTTP/1.1 ")[1:]]


DOUBTFUL = {
    "two lengths": POST + b"Content-Length: 2\r\nContent-Length: 40\r\n\r\n{}" + SMUGGLED,
    "two lengths in one": POST + b"Content-Length: 2, 40\r\n\r\n{}" + SMUGGLED,
    "a length with a sign": POST + b"Content-Length: +2\r\n\r\n{}" + SMUGGLED,
    "a length in hexadecimal": POST + b"Content-Length: 0x2\r\n\r\n{}" + SMUGGLED,
    "an endless length": POST + b"Content-Length: " + b"9" * 40 + b"\r\n\r\n{}",
    "a length and chunks": POST
    + b"Content-Length: 6\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
    + SMUGGLED,
    "chunks and a length": POST
    + b"Transfer-Encoding: chunked\r\nContent-Length: 6\r\n\r\n0\r\n\r\n"
    + SMUGGLED,
    "an upgrade with a length and chunks": POST
    + OFFER
    + b"Content-Length: 6\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
    + SMUGGLED,
    "a tunnel with an upgrade": b"CONNECT /nothing HTTP/1.1\r\nHost: localhost\r\n"
    + OFFER
    + b"\r\n"
    + SMUGGLED,
    "a chunk beyond all numbers": POST
    + b"Transfer-Encoding: chunked\r\n\r\n"
    + b"F" * 20
    + b"\r\n{}\r\n0\r\n\r\n",
    "a chunk below zero": POST + CHUNKED + b"\r\n-2\r\n{}\r\n0\r\n\r\n",
    "a chunk that is no number": POST + CHUNKED + b"\r\nzz\r\n{}\r\n0\r\n\r\n",
    "a chunk longer than it says": POST
    + b"Transfer-Encoding: chunked\r\n\r\n1\r\n{}\r\n0\r\n\r\n"
    + SMUGGLED,
    "a space before the colon": POST + b"Content-Length : 2\r\n\r\n{}" + SMUGGLED,
    "a head that is folded": b"GET /healthz HTTP/1.1\r\nHost: x\r\nX-A: b\r\n c: d\r\n\r\n",
    "a head without a colon": b"GET /healthz HTTP/1.1\r\nHost: x\r\nnonsense\r\n\r\n",
    "a head without a name": b"GET /healthz HTTP/1.1\r\nHost: x\r\n: y\r\n\r\n",
    "a zero byte in a head": b"GET /healthz HTTP/1.1\r\nHost: x\r\nX-A: a\x00b\r\n\r\n",
    "a zero byte in the line": b"GET /health\x00z HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "no version": b"GET /healthz\r\n\r\n",
    "another version": b"GET /healthz HTTP/7.3\r\nHost: x\r\n\r\n",
    "another protocol": b"GET /healthz FTP/1.1\r\nHost: x\r\n\r\n",
    "no method": b" /healthz HTTP/1.1\r\nHost: x\r\n\r\n",
    "a method of letters": b"G" * 5_000 + b" / HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "the beginning of TLS": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"\x00" * 64 + b"\r\n\r\n",
    "HTTP/2 without asking": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
}


@pytest.mark.parametrize("name", DOUBTFUL)
async def test_an_ambiguous_request_is_refused_and_nothing_behind_it_is_read(name: str) -> None:
    async with serving(FF_API_TOKEN="t") as (_, port):
        told = statuses(await exchange(port, DOUBTFUL[name], ends=True))
        assert len(told) <= 1
        assert all(status >= 400 for status in told)
        assert statuses(await exchange(port, LAST)) == [200]


async def test_requests_that_are_sent_at_once_are_answered_in_their_order() -> None:
    unknown = b"GET /nothing HTTP/1.1\r\nHost: localhost\r\n\r\n"
    async with serving() as (_, port):
        assert statuses(await exchange(port, GOOD + unknown + GOOD + unknown + LAST)) == [
            200,
            404,
            200,
            404,
            200,
        ]


async def test_a_client_of_http_1_0_gets_no_chunks() -> None:
    async with serving() as (server, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /v1/live/events HTTP/1.0\r\n\r\n")
        async with asyncio.timeout(PATIENCE_S):
            head = await reader.readuntil(b"\r\n\r\n")
            assert (await reader.readline()).startswith(b"retry: ")
            server.stop()
            assert b"\r\n" not in await reader.read()
        writer.close()
        assert b"transfer-encoding" not in head
        assert b"connection: close" in head


@pytest.mark.parametrize(
    "rest",
    [
        b"Content-Length: %d\r\n\r\n%b" % (len(RUN), RUN),
        CHUNKED + b"\r\n%x\r\n%b\r\n0\r\n\r\n" % (len(RUN), RUN),
    ],
    ids=["length", "chunks"],
)
async def test_a_request_that_offers_an_upgrade_keeps_its_body(rest: bytes) -> None:
    last = SUBMIT + b"Connection: close\r\n" + rest
    async with serving() as (_, port):
        assert statuses(await exchange(port, SUBMIT + rest + GOOD + last + GOOD)) == [201, 200, 201]


async def test_a_body_may_arrive_after_an_offer_to_upgrade() -> None:
    async with serving() as (_, port), asyncio.timeout(PATIENCE_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(SUBMIT + b"Expect: 100-continue\r\nContent-Length: %d\r\n\r\n" % len(RUN))
        asked = await reader.readuntil(b"\r\n\r\n")
        writer.write(RUN + LAST)
        answers = await reader.read()
        writer.close()
        assert statuses(asked + answers) == [100, 201, 200]


@pytest.mark.parametrize("offer", [b"", OFFER], ids=["plain", "upgrade"])
async def test_a_body_is_no_request(offer: bytes) -> None:
    length = offer + b"Content-Length: %d\r\n\r\n" % len(SMUGGLED)
    async with serving() as (_, port):
        assert statuses(await exchange(port, POST + length + SMUGGLED + LAST)) == [400, 200]


async def test_two_tokens_are_none(tmp_path) -> None:
    tokens = tmp_path / "tokens.toml"
    entry = entry_for("good", "ana", (Role.ADMIN,), None)
    tokens.write_text(f'[[token]]\nname="ana"\nsha256="{entry.sha256}"\nroles=["admin"]\n')
    one = b"Authorization: Bearer good\r\n"
    async with serving(FF_TOKENS_FILE=str(tokens)) as (_, port):
        for heads, status in ((one, 200), (one * 2, 401), (one + b"authorization: Bearer bad\r\n", 401)):
            request = b"GET /v1/server HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n" + heads + b"\r\n"
            assert statuses(await exchange(port, request)) == [status]


async def test_forwarding_headers_are_not_trusted() -> None:
    heads = b"X-Forwarded-For: 10.0.0.1\r\nX-Forwarded-Proto: https\r\nX-HTTP-Method-Override: POST\r\n"
    request = b"GET /v1/flows HTTP/1.1\r\nHost: evil.localhost\r\nConnection: close\r\n" + heads + b"\r\n"
    async with serving(FF_INSECURE="on") as (_, port):
        answer = await exchange(port, request)
    assert statuses(answer) == [405]
    assert b"evil" not in answer


@pytest.mark.parametrize("sent", [b"", b"GET", GOOD[:-2], POST + b"Content-Length: 9\r\n\r\n{"])
async def test_a_client_that_stops_in_the_middle_is_let_go(sent: bytes) -> None:
    async with serving() as (server, port):
        told = statuses(await exchange(port, sent, ends=True))
        assert all(status >= 400 for status in told)
        async with asyncio.timeout(PATIENCE_S):
            while server.server_state.connections:
                await asyncio.sleep(0.005)


async def test_slow_senders_are_disconnected_while_other_clients_are_served() -> None:
    import resource  # Windows lacks it, and imports this module.

    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    async with (
        serving(FF_HEAD_TIMEOUT_MS=LIMIT_MS, FF_BODY_TIMEOUT_MS=LIMIT_MS) as (server, port),
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}") as client,
    ):
        slow = [GOOD[:-2], POST + b"Content-Length: 9000\r\n\r\n{"] * 150
        waiting = [asyncio.create_task(exchange(port, piece)) for piece in slow]
        async with asyncio.timeout(PATIENCE_S):
            while len(server.server_state.connections) < len(slow):
                await asyncio.sleep(0.005)
        assert (await client.get("/healthz")).status_code == 200
        await until(lambda: len(server.server_state.tasks) >= len(slow) / 2)  # These wait for a body.
        skip_time()
        await until(lambda: not server.server_state.tasks)
        skip_time()  # The rest of a refused body has a limit of its own.
        answers = [statuses(answer) for answer in await asyncio.gather(*waiting)]
    assert answers == [[408]] * len(slow)
    grown = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
    assert grown * (1 if sys.platform == "darwin" else 1_024) < 64 * 2**20


async def test_a_listener_that_the_event_loop_has_closed_is_opened_again() -> None:
    async with serving() as (server, port):
        server.servers[0].close()
        await until(lambda: len(server.servers) == 2)
        assert statuses(await exchange(port, LAST)) == [200]


async def test_connections_above_the_limit_get_503_until_others_close() -> None:
    async with serving(FF_MAX_CONNECTIONS="4") as (server, port):
        idle = [await asyncio.open_connection("127.0.0.1", port) for _ in range(4)]
        assert statuses(await exchange(port, LAST)) == [503]
        for _, writer in idle:
            writer.close()
        async with asyncio.timeout(PATIENCE_S):
            while server.server_state.connections:
                await asyncio.sleep(0.005)
        assert statuses(await exchange(port, LAST)) == [200]


async def test_long_polls_leave_connections_free_for_commands() -> None:
    async with (
        serving(FF_MAX_CONNECTIONS="8") as (server, port),
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=PATIENCE_S) as client,
    ):

        async def follow() -> int:
            waiting = {"families": ["completion"], "block_ms": 30_000}
            return (await client.post("/v1/commands/tail_events", json=waiting)).status_code

        followers = [asyncio.create_task(follow()) for _ in range(6)]
        async with asyncio.timeout(PATIENCE_S):
            while server.service.waiting < len(followers):
                await asyncio.sleep(0.005)
        assert await follow() == 429
        assert (await client.post("/v1/commands/server_time", json={})).status_code == 200
        server.service.close()
        assert set(await asyncio.gather(*followers)) == {503}


async def said_until_the_end(reader: asyncio.StreamReader) -> bytes:
    """What a server says until it closes the connection, which may happen while it is sent more."""
    said = b""
    with contextlib.suppress(ConnectionError):
        while piece := await reader.read(65_536):
            said += piece
    return said


async def drip(server: Server, port: int, head: bytes) -> bytes:
    """Send a head, and then its body byte by byte for as long as the server takes it."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(head)
    answer = asyncio.create_task(said_until_the_end(reader))
    await until(lambda: server.server_state.tasks or server.server_state.total_requests)
    seconds_left = 2 * LIMIT_S + 2  # One limit ends the request, and another the connection.
    async with asyncio.timeout(PATIENCE_S):
        while not answer.done():
            writer.write(b" ")
            await asyncio.sleep(0.02)
            if seconds_left:
                seconds_left -= 1
                skip_time(1)
    writer.close()
    return await answer


@pytest.mark.parametrize(
    ("head", "status"),
    [
        (POST + b"Content-Length: 60000\r\n\r\n", 408),
        (POST + b"Content-Length: 60000000\r\n\r\n", 413),
        (b"POST /nothing HTTP/1.1\r\nHost: localhost\r\nContent-Length: 60000\r\n\r\n", 404),
    ],
)
async def test_a_client_that_keeps_sending_a_refused_request_is_disconnected(
    head: bytes, status: int
) -> None:
    async with serving(FF_HEAD_TIMEOUT_MS=LIMIT_MS, FF_BODY_TIMEOUT_MS=LIMIT_MS) as (server, port):
        assert statuses(await drip(server, port, head)) == [status]


async def test_a_refused_body_that_arrives_in_time_leaves_the_connection_open() -> None:
    head = b"POST /nothing HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n"
    async with serving() as (_, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(head)
        async with asyncio.timeout(PATIENCE_S):
            assert b"404" in await reader.readuntil(b"\r\n\r\n")
            writer.write(b"{}" + LAST)
            assert statuses(await reader.read()) == [200]
        writer.close()


@pytest.mark.slow
@pytest.mark.parametrize("length", [0, 2], ids=["a blank line", "the rest of a refused body"])
async def test_a_connection_is_idle_again_after_bytes_that_begin_no_request(length: int) -> None:
    async with serving(FF_IDLE_TIMEOUT_MS=LIMIT_MS) as (server, port), asyncio.timeout(PATIENCE_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer):
            writer.write(b"POST /nothing HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % length)
            await reader.readuntil(b"\r\n\r\n")
            [connection] = server.server_state.connections
            earlier = connection.timeout_keep_alive_task
            writer.write(b"\r\n")
            await until(lambda: connection.timeout_keep_alive_task not in (None, earlier))
            skip_time()
            assert await reader.read() == b""
