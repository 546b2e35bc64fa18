"""A recorded response goes only to its own request."""

import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from flowfabric import SyncTask, Task
from flowfabric.contracts import ExplainExecutionArgs
from flowfabric.integrations.http_steps.identities import identity_of
from flowfabric.integrations.http_steps.old_identities import old_identity_of
from tests.integrations.sdks.mocks import KEY, Site, fetch

both = pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])


@pytest.fixture
def two_runs(ff, sim, rerun):
    """Makes other requests in a re-run, and returns its answers and the number sent, or the hold-back."""

    async def run(first, second, *, stream=False, strict=None):
        site, plans = Site(), [second, first]

        @ff.handler(strict=strict)
        async def ask(task: Task):
            client, answers = site.client(task), []
            for request in plans.pop() if len(plans) > 1 else second:
                method, url, *body = request.split()
                answers.append(await fetch(client, method, url, stream=stream, content="".join(body)))
            await rerun(task)
            return [answer.replace("http://site.test/", "/") for answer in answers]

        submitted = await ff.submit(ask)
        await sim.advance(40)
        if await submitted.state() == "completed":
            return await submitted.result(), len(site.requests) - len(first)
        assert len(site.requests) == len(first)
        return (await sim.engine.execute(ExplainExecutionArgs(execution_id=submitted.execution_id))).sentence

    return run


OTHERS = pytest.mark.parametrize(
    "other",
    ["GET /orders/43", "GET http://other.test/orders/42", "GET http://site.test:81/orders/42", "PUT /1"],
)


@OTHERS
async def test_a_request_to_another_address_is_sent(two_runs, other):
    assert await two_runs(["GET /orders/42"], [other], strict=False) == ([other], 1)


@OTHERS
async def test_a_stream_from_another_address_is_held_back(two_runs, other):
    assert "Held back" in await two_runs(["GET /orders/42"], [other], stream=True)


async def test_a_request_that_a_cache_has_saved_shifts_no_other(two_runs):
    answers = await two_runs(["GET /openapi.json", "GET /orders/42"], ["GET /orders/42"], strict=False)
    assert answers == (["GET /orders/42"], 0)


async def test_a_request_that_a_cache_no_longer_saves_shifts_no_other(two_runs):
    requests = ["GET /openapi.json", "GET /orders/42"]
    assert await two_runs(requests[1:], requests, strict=False) == (requests, 1)


async def test_requests_to_several_addresses_may_change_their_order(two_runs):
    requests = ["POST /orders/1 a", "POST /orders/2 b"]
    assert await two_runs(requests, requests[::-1]) == (requests[::-1], 0)


@pytest.mark.slow
@pytest.mark.parametrize("other", ["POST http://other.test/1/charges", "POST /2/charges"])
async def test_an_effect_is_not_repeated_at_another_address(two_runs, other):
    assert "Restore the address" in await two_runs(["POST /1/charges"], [other], strict=False)


@both
@pytest.mark.parametrize(
    "form", ["POST /search {}", "GET /search?q={}", "GET /search?key={}", "GET /search?license_key={}"]
)
async def test_requests_to_one_address_are_never_swapped(two_runs, form, stream):
    requests = [form.format("a"), form.format("b")]
    assert "same order" in await two_runs(requests, requests[::-1], stream=stream)


@both
async def test_a_changed_timestamp_or_prompt_is_accepted(two_runs, stream):
    first = ["POST /ask?at=1 old", "POST /ask?at=2 old"]
    assert await two_runs(first, ["POST /ask?at=3 new"] * 2, stream=stream, strict=False) == (first, 0)


async def test_a_steps_next_try_may_use_another_address(ff, outcome):
    site = Site()

    async def upload(task):
        await site.client(task).put(f"/uploads/{len(site.requests)}")
        if len(site.requests) == 1:
            raise ConnectionError

    @ff.handler
    async def publish(task: Task):
        await task.with_options(retries=1).step("upload", upload, task)

    await outcome(publish)
    assert [request.url.path for request in site.requests] == ["/uploads/0", "/uploads/1"]


@pytest.mark.parametrize(
    "options",
    [
        lambda n: {"url": f"http://host{n}.test/stock"},
        lambda n: {"url": "/stock", "params": {"page_token": f"{KEY}{n}"}},
        lambda n: {"url": "/stock", "headers": {"range": f"bytes={n}-{n}"}},
    ],
    ids=["host", "query", "range"],
)
@pytest.mark.exhaustive
async def test_the_requests_of_a_thread_pool_keep_their_responses(ff, outcome, options):
    site, seen = Site(lambda _: httpx.Response(200, text=str(len(site.requests)))), []

    @ff.handler(retries=1)
    def stock(task: SyncTask):
        client, has_asked = site.client(task), threading.Event()

        def ask(number):
            assert number == len(seen) or has_asked.wait(60)
            try:
                return client.get(**options(number)).text
            finally:
                has_asked.set()

        with ThreadPoolExecutor(2) as pool:
            seen.append(list(pool.map(ask, (0, 1))))
        if len(seen) == 1:
            raise ConnectionError

    await outcome(stock)
    assert (seen, len(site.requests)) == ([["1", "2"]] * 2, 2)


async def test_an_identity_depends_on_neither_credentials_nor_a_multipart_boundary():
    async def identity(key, file):
        options = {"params": {"api_key": key}, "headers": {"authorization": key}, "files": {"file": file}}
        request = httpx.Request("POST", f"http://ada:{key}@site.test/", **options)
        request.read()
        return await identity_of(request)

    assert await identity("one", b"a") == await identity("two", b"a") != await identity("one", b"b")


OLD_KEY = "made-up-0123456789-abcdef"


@pytest.mark.parametrize(
    ("options", "digest"),
    [
        ({"json": {"prompt": "hi"}}, "31d56b054b38b696"),
        ({"params": {"key": OLD_KEY}, "json": {"prompt": "hi"}}, "663b2ac8f949cd78"),
        ({"params": {"page_token": OLD_KEY, "sig": "abc"}}, "34dfcd8bed74d524"),
        ({"headers": {"x-api-key": OLD_KEY}, "json": {"key": OLD_KEY}}, "e4c0ea3e7e9bda2e"),
        (
            {"json": {"prompt": "Client(api_key=settings.billing_api_key)", "password": "Hunter2-x"}},
            "ca10c295788fb883",
        ),
        ({"files": {"file": b"\xff\x00abc"}}, "3ad3e945d6cd4837"),
    ],
)
async def test_a_thread_pools_request_keeps_its_name_in_a_journal_of_format_3(options, digest):
    request = httpx.Request("POST", "http://site.test/v1/ask", **options)
    request.read()
    identity = await old_identity_of(request, is_in_order=False)
    assert (identity.name, identity.content) == ("POST ask", digest)
