"""A handler gets from ``http_client`` what the server has sent, in every run."""

import asyncio
import base64
import gzip
import logging
import random
import zlib
from contextlib import suppress
from urllib.parse import quote

import httpx
import httpx2
import msgspec
import pytest

from flowfabric import SyncTask, Task
from flowfabric.contracts import ExplainExecutionArgs
from flowfabric.errors import InvalidInput
from flowfabric.integrations.http_steps.clients import make_client
from flowfabric.integrations.http_steps.credentials import Credentials
from flowfabric.integrations.http_steps.identities import identity_of
from flowfabric.integrations.http_steps.recordings import recording_of, restored
from tests.integrations.sdks.mocks import KEY, Site, fetch

pytestmark = pytest.mark.library

both = pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])


def site_of_all_kinds(request):
    text = f"api_key=settings.billing_api_key, Bearer abcdefghijklmnop, sk-{'x' * 30}, http://ada:pw@host"
    return {
        "/latest": httpx.Response(302, headers={"location": "/releases"}),
        "/releases": httpx.Response(301, headers={"location": "http://other.test/2.4/?page=2"}),
        "/form": httpx.Response(303, headers={"location": "/secrets"}),
        "/secrets": httpx.Response(200, text=text, headers={"x-csrf-token": "a" * 20, "x-note": text}),
        "/refused": httpx.Response(422, text=text),
        "/long error": httpx.Response(500, text="no " * 50_000),
        "/size": httpx.Response(200, headers={"content-length": "52000"}),
        "/packed": httpx.Response(200, headers={"content-encoding": "gzip"}, content=gzip.compress(b"text")),
        "/latin": httpx.Response(200, content="größer".encode("latin-1")),
        "/phrase": httpx.Response(200, extensions={"reason_phrase": b"Fine", "http_version": b"HTTP/2"}),
    }.get(request.url.path, httpx.Response(200, headers=[("link", "<a>"), ("link", "<b>")]))


def view_of(response):
    return [
        *(str(response.url), response.request.method, response.status_code, response.reason_phrase),
        *(response.http_version, response.text, [*map(list, response.headers.multi_items())]),
        [[str(earlier.url), earlier.status_code] for earlier in response.history],
        response.next_request and str(response.next_request.url),
    ]


@pytest.mark.parametrize("follow_redirects", [False, True])
async def test_a_response_is_the_one_that_httpx_returns(ff, outcome, rerun, follow_redirects):
    site, seen = Site(site_of_all_kinds), []
    options = {"follow_redirects": follow_redirects, "default_encoding": "latin-1"}

    async def browse(client):
        paths = ["/latest", "/secrets", "/refused", "/long error", "/packed", "/latin", "/phrase", "/links"]
        calls = [*(("GET", path) for path in paths), ("POST", "/form"), ("HEAD", "/size")]
        return [view_of(await client.request(*call)) for call in calls]

    expected = await browse(httpx.AsyncClient(**site.options, **options))
    sent = len(site.requests)

    @ff.handler
    async def crawl(task: Task):
        seen.append(await browse(site.client(task, **options)))
        await rerun(task)

    await outcome(crawl)
    assert (seen, len(site.requests)) == ([expected, expected], 2 * sent)


async def test_a_stream_knows_its_address_and_is_decoded_once(ff, outcome, rerun):
    site, seen = Site(site_of_all_kinds), []

    @ff.handler
    async def crawl(task: Task):
        client = site.client(task, follow_redirects=True)
        async with client.stream("GET", "/latest") as response:
            await response.aread()
        seen.append((str(response.url), await fetch(client, "GET", "/packed", stream=True)))
        await rerun(task)

    await outcome(crawl)
    assert seen == [("http://other.test/2.4/?page=2", "text")] * 2


BASIC = base64.b64encode(f"ada:{KEY}".encode()).decode()
PLACES = pytest.mark.parametrize(
    "options",
    [
        {"headers": {"authorization": f"Bearer {KEY}"}},
        {"headers": {"authorization": f"Basic {BASIC}"}},
        {"headers": {"x-goog-api-key": KEY}},
        {"headers": {"cookie": f"theme=dark; id={KEY}"}},
        {"headers": {"cookie": f'prefs={{"theme":"dark"}}; cart[0]=7; id={KEY}'}},
        {"params": {"key": KEY}},
        {"params": {"access_token": KEY}},
    ],
)


def echo(status):
    return lambda _: httpx.Response(status, text=f"<{KEY}>", headers={"link": f"/?k={quote(KEY, safe='')}"})


@both
@PLACES
async def test_an_echoed_credential_reaches_the_handler(ff, outcome, rerun, options, stream):
    site, seen = Site(echo(200)), []

    @ff.handler
    async def ask(task: Task):
        seen.append(await fetch(site.client(task), "GET", "/me", stream=stream, **options))
        await rerun(task)

    await outcome(ask)
    assert (seen, len(site.requests)) == ([f"<{KEY}>"] * 2, 1)


@PLACES
@pytest.mark.parametrize("status", [200, 401])
async def test_an_echoed_credential_is_not_recorded(options, status):
    credentials = Credentials(httpx.Request("GET", "http://site.test/", **options))
    response = echo(status)(None)
    recording = await recording_of(response, response.content, "address", credentials)
    assert b"0123456789" not in msgspec.msgpack.encode(recording) + zlib.decompress(recording.compressed_body)
    head, body = await restored(recording, credentials)
    assert (dict(head.headers) == dict(response.headers), body == response.content) == (status == 200,) * 2


async def test_a_rotated_key_takes_the_place_of_an_escaped_one(ff, outcome, rerun):
    site, keys = Site(), ["b" * 20, KEY]

    @ff.handler
    async def ask(task: Task):
        text = await fetch(site.client(task), "GET", "/me", params={"api_key": keys.pop()})
        await rerun(task)
        return text

    assert await outcome(ask) == (f"GET http://site.test/me?api_key={'b' * 20}", 0)


class SignIn(httpx.Auth):
    def auth_flow(self, request):
        yield httpx.Request("POST", "http://site.test/token")
        request.headers["authorization"] = f"Bearer {KEY}"
        yield request


@both
@pytest.mark.parametrize("auth", [(KEY, ""), SignIn()], ids=["basic", "flow"])
async def test_an_echoed_credential_of_the_clients_auth_reaches_the_handler(ff, outcome, rerun, auth, stream):
    site, seen = Site(echo(200)), []

    @ff.handler
    async def ask(task: Task):
        seen.append(await fetch(site.client(task, auth=auth), "GET", "/me", stream=stream))
        await rerun(task)

    await outcome(ask)
    assert (seen, [request.url.path for request in site.requests].count("/me")) == ([f"<{KEY}>"] * 2, 1)


async def test_a_blocking_client_signs_in_again_to_restore_its_credential(ff, outcome):
    site, seen = Site(echo(200)), []

    @ff.handler(retries=1)
    def ask(task: SyncTask):
        seen.append(site.client(task, auth=SignIn()).get("/me").text)
        if len(seen) == 1:
            raise ConnectionError

    await outcome(ask)
    assert seen == [f"<{KEY}>"] * 2
    assert [request.url.path for request in site.requests] == ["/token", "/me", "/token"]


async def test_a_signed_address_that_the_server_redirects_to_is_data(ff, outcome, rerun):
    address = f"http://files.test/report?token={'t' * 20}"
    site = Site(script=[httpx.Response(302, headers={"location": address})])

    @ff.handler
    async def download(task: Task):
        response = await site.client(task).get("/report", follow_redirects=True)
        await rerun(task)
        return str(response.url)

    assert await outcome(download) == (address, 0)


@both
@pytest.mark.parametrize(
    ("cookie", "keys", "place"),
    [
        (f"cart={KEY}", ["", ""], None),
        (f"cart={KEY}; HttpOnly", ["", ""], "cookie cart"),
        (f"sessionid={KEY}", ["", ""], "cookie sessionid"),
        ("theme=dark", [KEY, "b" * 20], "parameter key"),
    ],
)
async def test_a_rerun_gets_an_echoed_value_or_is_held_back(ff, sim, rerun, *, cookie, keys, place, stream):
    site, seen = Site(echo(200), [httpx.Response(200, headers={"set-cookie": cookie})]), []

    @ff.handler
    async def shop(task: Task):
        client = site.client(task)
        await client.post("/cart")
        seen.append(await fetch(client, "GET", "/cart", stream=stream, params={"key": keys[len(seen)]}))
        await rerun(task)

    run = await ff.submit(shop)
    await sim.advance(40)
    explanation = await sim.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
    assert seen == [f"<{KEY}>"] * (1 if place else 2)
    assert (f"repeated the request's {place}," in explanation.sentence) == bool(place)


@pytest.mark.parametrize(("cookie", "warnings"), [("session=abc", 1), ("__cf_bm=abc", 0)])
async def test_a_cookie_gets_a_warning_that_names_the_remedy(ff, outcome, caplog, cookie, warnings):
    site = Site(lambda _: httpx.Response(200, headers={"set-cookie": cookie}))

    @ff.handler
    async def sign_in(task: Task):
        client = site.client(task)
        await client.post("/login")
        await client.get("/orders")

    with caplog.at_level(logging.WARNING):
        await outcome(sign_in)
    assert caplog.text.count("Sign in with the client's auth=") == warnings
    assert site.requests[1].headers["cookie"] == cookie


async def test_the_event_loop_runs_while_a_large_body_is_hashed_and_recorded():
    body = random.Random(1).randbytes(2**21)
    request = httpx.Request("POST", "http://site.test/", files={"file": body})
    request.read()

    async def turns_during(work):
        running, turns = asyncio.ensure_future(work), 0
        while not running.done():
            turns += 1
            await asyncio.sleep(0)
        return running.result(), turns

    _, hashing = await turns_during(identity_of(request))
    recording, packing = await turns_during(recording_of(httpx.Response(200), body, "", Credentials(request)))
    (_, read), unpacking = await turns_during(restored(recording, Credentials(request)))
    assert min(hashing, packing, unpacking) >= 16
    assert read == body


@both
@pytest.mark.parametrize("status", [200, 404])
async def test_a_response_keeps_the_encoding_that_a_hook_sets(ff, outcome, rerun, status, stream):
    site, seen = Site(lambda _: httpx.Response(status, content="café".encode("cp1252"))), []

    async def set_encoding(response):
        response.encoding = "cp1252"

    @ff.handler
    async def crawl(task: Task):
        client = site.client(task, event_hooks={"response": [set_encoding]})
        seen.append(await fetch(client, "GET", "/", stream=stream))
        await rerun(task)

    await outcome(crawl)
    assert (seen, len(site.requests)) == (["café"] * 2, 1)


PARTS = [b"one", b"and two", KEY[:9].encode(), KEY[9:].encode(), b"3"]


class Parts(httpx.SyncByteStream, httpx.AsyncByteStream):
    def __init__(self, error=None):
        self.error = error

    def __iter__(self):
        yield from PARTS
        if self.error:
            raise self.error

    async def __aiter__(self):
        for part in self:
            yield part


@pytest.mark.parametrize("journal_format", [3, 4])
@pytest.mark.parametrize("error", [None, httpx.ReadError("reset")], ids=["complete", "broken"])
async def test_a_rerun_reads_a_stream_in_the_same_chunks(
    ff, outcome, rerun, monkeypatch, *, journal_format, error
):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", journal_format)
    site, seen, saved = Site(lambda _: httpx.Response(200, stream=Parts(error))), [], []

    async def save(part: bytes) -> None:
        saved.append(part)

    @ff.handler
    async def copy(task: Task):
        with suppress(httpx.ReadError):
            async with site.client(task).stream("GET", "/", headers={"x-api-key": KEY}) as response:
                async for part in response.aiter_bytes():
                    seen.append(part)
                    await task.step("save", save, part)
        await rerun(task)

    await outcome(copy)
    assert (seen, saved, len(site.requests)) == (PARTS * 2, PARTS, 1)


async def test_a_sync_retry_reads_a_stream_in_the_same_chunks(ff, outcome):
    site, seen = Site(lambda _: httpx.Response(200, stream=Parts())), []

    @ff.handler(retries=1)
    def copy(task: SyncTask):
        with site.client(task).stream("GET", "/") as response:
            seen.append(list(response.iter_bytes()))
        if len(seen) == 1:
            raise ConnectionError

    await outcome(copy)
    assert (seen, len(site.requests)) == ([PARTS] * 2, 1)


def encoding_client(library, task, encoding):
    def respond(_):
        return library.Response(200, headers={"content-encoding": encoding}, content=gzip.compress(b"text"))

    return make_client(library, task, None, None, {"transport": library.MockTransport(respond)})


@pytest.mark.parametrize("library", [httpx, httpx2])
async def test_a_raw_read_of_a_decoded_stream_is_refused(ff, outcome, rerun, library):
    @ff.handler
    async def fetch_async(task: Task):
        async with encoding_client(library, task, "gzip").stream("GET", "http://site.test") as response:
            with pytest.raises(InvalidInput, match="Accept-Encoding: identity"):
                response.aiter_raw()
            lines = [line async for line in response.aiter_lines()]
        await rerun(task)
        return lines

    @ff.handler
    def fetch_sync(task: SyncTask):
        with encoding_client(library, task, "GZIP").stream("GET", "http://site.test") as response:
            with pytest.raises(InvalidInput, match="Accept-Encoding: identity"):
                response.iter_raw()
            return list(response.iter_lines())

    assert (await outcome(fetch_async))[0] == await (await ff.submit(fetch_sync)).result() == ["text"]


@pytest.mark.parametrize("library", [httpx, httpx2])
@pytest.mark.parametrize("encoding", ["compress", "identity"])
async def test_a_stream_that_is_not_decoded_keeps_its_encoding(ff, outcome, rerun, library, encoding):
    seen = []

    @ff.handler
    async def download(task: Task):
        async with encoding_client(library, task, encoding).stream("GET", "http://site.test") as response:
            body = b"".join([part async for part in response.aiter_raw()])
        seen.append((response.headers.get("content-encoding"), gzip.decompress(body)))
        await rerun(task)

    await outcome(download)
    assert seen == [(encoding, b"text")] * 2
