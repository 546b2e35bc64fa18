"""Which responses are failures, and how a retry and a re-run treat them."""

import asyncio
import json
import random
import time
from contextlib import suppress

import httpx
import openai
import pytest

from flowfabric import SyncTask, Task
from flowfabric.errors import RunFailed
from tests.integrations.sdks.mocks import Site, chunk, completion, fetch, stream_of

pytestmark = pytest.mark.library

both = pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])
CHAT = "/v1/chat/completions"
OVERLOADED = {"error": {"code": 502, "message": "overloaded"}}


@both
async def test_a_stream_without_its_last_event_raises_and_is_requested_again(ff, outcome, stream):
    site, raised = Site(script=[stream_of(chunk("Hel")), stream_of(chunk("Hello"), "[DONE]")]), []

    @ff.handler(retries=1)
    async def chat(task: Task):
        try:
            return "Hello" in await fetch(site.client(task), "POST", CHAT, stream=stream)
        except httpx.RemoteProtocolError as error:
            raised.append(str(error))
            raise

    assert (await outcome(chat), raised) == ((True, 3), ["the stream ended before its last event"])


@both
@pytest.mark.parametrize("body", ["", "\n \n", '{"choices": [{"message": {"content": "Hel'])
async def test_a_models_json_without_its_end_is_requested_again(ff, outcome, body, stream):
    cut = httpx.Response(200, headers={"content-type": "application/json"}, content=body)
    site = Site(script=[cut, completion()])

    @ff.handler(retries=1)
    async def chat(task: Task):
        return json.loads(await fetch(site.client(task), "POST", CHAT, stream=stream))["object"]

    assert await outcome(chat) == ("chat.completion", 30)


@pytest.mark.parametrize(
    ("path", "status"), [(CHAT, 202), ("/v1/audio/transcriptions", 200), ("/orders", 200)]
)
async def test_an_empty_body_is_complete_where_no_json_answer_is_due(ff, outcome, path, status):
    site = Site(script=[httpx.Response(status, headers={"content-type": "application/json"})])

    @ff.handler
    async def post(task: Task):
        return await fetch(site.client(task), "POST", path)

    assert await outcome(post) == ("", 0)


@both
async def test_any_other_stream_is_complete_when_its_body_ends(ff, outcome, rerun, stream):
    site = Site(script=[stream_of({"price": 1}, {"error": "no trades"})])

    @ff.handler
    async def watch(task: Task):
        text = await fetch(site.client(task), "GET", "/prices", stream=stream)
        await rerun(task)
        return text.count("data:")

    assert (await outcome(watch), len(site.requests)) == ((2, 0), 1)


def raise_for(text):
    """Raises as a library does that reads the response itself: without a cause."""
    if "overloaded" in text:
        raise ValueError(text)


FAILED = pytest.mark.parametrize(
    "failed",
    [
        lambda: httpx.Response(500, json=OVERLOADED),
        lambda: httpx.Response(200, json=OVERLOADED),
        lambda: stream_of(chunk("Hel"), OVERLOADED),
    ],
    ids=["status", "status 200", "event"],
)


@both
@FAILED
@pytest.mark.parametrize("place", ["handler", "step", "branch"])
async def test_a_retry_repeats_a_failed_request_despite_a_cleanup(ff, outcome, *, failed, stream, place):
    site = Site(script=[failed(), completion()])

    async def ask(task):
        try:
            raise_for(await fetch(site.client(task), "POST", CHAT, stream=stream))
        finally:
            await task.step("clean up", int)
            await task.sleep(60)

    @ff.handler(retries=1)
    async def chat(task: Task):
        if place == "step":
            await task.with_options(retries=1).step("ask", ask, task)
        else:
            await (ask(task) if place == "handler" else asyncio.gather(ask(task), task.step("other", int)))

    assert await outcome(chat) == (None, 30)


@FAILED
async def test_a_sync_retry_repeats_a_failed_request_despite_a_cleanup(ff, outcome, failed):
    site = Site(script=[failed(), completion()])

    @ff.handler(retries=1)
    def chat(task: SyncTask):
        try:
            with site.client(task).stream("POST", CHAT) as response:
                for line in response.iter_lines():
                    raise_for(line)
                    task.step("save", int)
        finally:
            task.step("clean up", int)

    assert await outcome(chat) == (None, 30)


@both
@FAILED
async def test_a_failure_after_which_the_handler_went_on_is_kept(ff, outcome, failed, stream):
    site, seen = Site(script=[failed()]), []

    @ff.handler(retries=1)
    async def chat(task: Task):
        try:
            seen.append(await fetch(site.client(task), "POST", CHAT, stream=stream))
            await task.step("fall back", int)
            if len(seen) == 1:
                raise ConnectionError
        finally:
            await task.step("clean up", int)

    await outcome(chat)
    assert (seen[0], len(site.requests)) == (seen[1], 1)


@both
@pytest.mark.parametrize(
    "failed", [httpx.ConnectError("no"), httpx.Response(500)], ids=["raised", "returned"]
)
async def test_a_rerun_does_not_pause_after_a_recorded_failure(ff, outcome, rerun, failed, stream):
    site, runs = Site(script=[failed]), []

    @ff.handler
    async def chat(task: Task):
        runs.append(client := site.client(task))
        with suppress(httpx.ConnectError):
            await fetch(client, "POST", CHAT, stream=stream)
        await asyncio.sleep(0.001 if len(runs) == 1 else 3_600)
        await fetch(client, "POST", CHAT, stream=stream)
        await rerun(task)

    async with asyncio.timeout(30):
        await outcome(chat)
    assert (len(runs), len(site.requests)) == (2, 2)


@pytest.mark.subprocess
async def test_a_sync_rerun_does_not_repeat_the_pause_of_an_sdk(ff, outcome, monkeypatch):
    site, pauses = Site(script=[httpx.Response(500, headers={"retry-after": "7"}), completion()]), []
    monkeypatch.setattr(time, "sleep", pauses.append)

    @ff.handler(retries=1)
    def chat(task: SyncTask):
        openai.OpenAI(api_key="k", http_client=site.client(task)).chat.completions.create(
            model="m", messages=[]
        )
        if len(pauses) == 1:
            raise ConnectionError

    assert (await outcome(chat), pauses) == ((None, 30), [7, 0.001])


async def test_an_answer_that_cannot_be_recorded_is_paid_once(ff, sim):
    site = Site(lambda _: completion(text=random.Random(1).randbytes(2**20).hex()))
    budget = await ff.create_budget("models", hard={"tokens": 1_000})

    async def ask(task):
        client = site.client(task)
        for tries_left in (2, 1, 0):  # as an SDK retries, and wraps the last error
            try:
                await client.post(CHAT)
            except TypeError as error:
                if not tries_left:
                    raise ConnectionError(str(error)) from error

    @ff.handler(retries=2, budgets=["models"])
    async def chat(task: Task):
        await task.with_options(retries=2).step("ask", ask, task)

    with pytest.raises(RunFailed, match="Give the app the codec Offload"):
        await (await ff.submit(chat)).result()
    assert (len(site.requests), (await budget.status()).usage) == (1, {"tokens": 30})


@pytest.mark.parametrize(("journal_format", "requests"), [(4, 1), (3, 6)])
async def test_a_server_may_forbid_a_resend(ff, outcome, rerun, monkeypatch, *, journal_format, requests):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", journal_format)
    site = Site(lambda _: httpx.Response(503, headers={"retry-after": "1", "x-should-retry": "false"}))

    @ff.handler
    async def ask(task: Task):
        response = await site.client(task).post(CHAT)
        await rerun(task)
        return response.status_code

    assert (await outcome(ask), len(site.requests)) == ((503, 0), requests)


@both
@pytest.mark.parametrize(
    ("statuses", "journal_format", "expected"),
    [([429, 503], 4, ("ok", 3)), ([429] * 7, 4, (429, 6)), ([500], 4, (500, 1)), ([429], 3, (429, 1))],
)
async def test_the_status_error_of_a_hook_is_resent_like_a_response(
    ff, outcome, rerun, monkeypatch, *, stream, statuses, journal_format, expected
):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", journal_format)
    script = [httpx.Response(status, headers={"retry-after": "60"}) for status in statuses]
    site = Site(lambda _: httpx.Response(200, text="ok"), script)

    async def check(response):
        response.raise_for_status()

    @ff.handler
    async def ask(task: Task):
        try:
            seen = await fetch(
                site.client(task, event_hooks={"response": [check]}), "GET", "/", stream=stream
            )
        except httpx.HTTPStatusError as error:
            seen = error.response.status_code
        await rerun(task)
        return seen

    assert ((await outcome(ask))[0], len(site.requests)) == expected


@both
@pytest.mark.parametrize("has_hook", [False, True])
@pytest.mark.parametrize(
    ("method", "redirect", "expected"),
    [("POST", 303, (429, 2)), ("PUT", 302, (429, 2)), ("POST", 307, (200, 3)), ("GET", 303, (200, 3))],
)
async def test_a_request_that_was_accepted_with_a_redirect_is_not_resent(
    ff, outcome, rerun, *, stream, has_hook, method, redirect, expected
):
    moved = httpx.Response(redirect, headers={"location": "/orders/1"})
    site, seen = Site(script=[moved, httpx.Response(429, headers={"retry-after": "60"})]), []

    async def check(response):
        if has_hook and response.is_error:
            response.raise_for_status()

    @ff.handler
    async def buy(task: Task):
        client = site.client(task, follow_redirects=True, event_hooks={"response": [check]})
        try:
            response = await client.send(client.build_request(method, "/orders"), stream=stream)
            await response.aread()
        except httpx.HTTPStatusError as error:
            response = error.response
        seen.append((response.status_code, len(site.requests)))
        await rerun(task)

    await outcome(buy)
    assert seen == [expected] * 2
