"""Requests from a handler's own threads, whose order differs between runs."""

import asyncio
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from flowfabric import SyncTask, Task
from flowfabric.contracts import ExplainExecutionArgs
from flowfabric.integrations.http_steps.identities import traits_of
from flowfabric.stores.scan import all_events
from flowfabric.task.matching import variants
from tests.integrations.sdks.mocks import KEY, Site, completion

pytestmark = pytest.mark.exhaustive


@pytest.fixture
def two_runs(ff, sim, monkeypatch):
    """Sends two lists of requests from threads, and returns the second run's answers or its hold-back.

    An answer is the number of the request that the server has received.
    """
    monkeypatch.setattr(variants, "PATIENCE_S", 0.05)
    monkeypatch.setattr(variants, "CHANGE_PATIENCE_S", 0.05)
    monkeypatch.setattr("flowfabric.reruns.ordering.expected.OUTSIDE_S", 0.2)
    monkeypatch.setattr("flowfabric.reruns.ordering.expected.LOCK_S", 0.1)

    async def run(first, second, *, stream=False, threads=1):
        site, runs = Site(lambda _: httpx.Response(200, text=str(len(site.requests)))), []

        @ff.handler(retries=1)
        def report(task: SyncTask):
            def ask(options):
                options = {"method": "POST", "url": "/balance"} | options
                if not stream:
                    return int(site.client(task).request(**options).text)
                with site.client(task).stream(**options) as response:
                    return int(response.read())

            runs.append(second if runs else first)
            with ThreadPoolExecutor(threads) as pool:
                answers = list(pool.map(ask, runs[-1]))
            if len(runs) == 1:
                raise ConnectionError
            return answers

        submitted = await ff.submit(report)
        await sim.advance(10)
        if await submitted.state() == "completed":
            return await submitted.result()
        assert len(site.requests) == len(first)
        return (await sim.engine.execute(ExplainExecutionArgs(execution_id=submitted.execution_id))).sentence

    return run


class Token(httpx.Auth):
    def __init__(self, token):
        self.token = token


def bearer(name, **options):
    return {"headers": {"authorization": f"Bearer {KEY}{name}"}} | options


@pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])
@pytest.mark.parametrize(
    "of",
    [
        bearer,
        lambda name: {"headers": {"stripe-account": name}},
        lambda name: {"headers": {"idempotency-key": name}},
        lambda name: {"headers": {"cookie": f"session={name}"}},
        lambda name: {"params": {"token": name}},
        lambda name: {"params": {"api_key": name}},
        lambda name: {"auth": (name, "password")},
        lambda name: {"auth": ("api", f"{KEY}{name}")},
        lambda name: {"url": f"http://{name}:password@site.test/"},
        lambda name: {"auth": Token(f"{KEY}{name}")},
    ],
    ids=["bearer", "account", "idempotency", "cookie", "token", "api_key", "user", "basic", "url", "object"],
)
async def test_requests_that_differ_only_in_their_sender_keep_their_responses(two_runs, of, stream):
    assert await two_runs([*map(of, "aba")], [*map(of, "baac")], stream=stream) == [2, 1, 3, 4]


async def test_a_key_that_tells_no_requests_apart_may_be_rotated(two_runs):
    def of(key, accounts):
        return [{"headers": {"x-api-key": key, "stripe-account": account}} for account in accounts]

    assert await two_runs(of("old", "ab"), of("new", "ba")) == [2, 1]


async def test_the_only_sender_may_change(two_runs):
    assert await two_runs([bearer("old")] * 2, [bearer("new")] * 3) == [1, 2, 3]


async def test_headers_that_differ_in_every_request_tell_none_apart(two_runs):
    def one():
        value = uuid.uuid4().hex
        names = ("traceparent", "x-request-id", "x-amz-date", "x-stainless-retry-count")
        signature = f"AWS4-HMAC-SHA256 Credential=AKID/{value}/s3/aws4_request, Signature={value}"
        others = {"cookie": f"__cf_bm={value}", "authorization": signature}
        return {"headers": dict.fromkeys(names, value) | others}

    assert await two_runs([one(), one()], [one(), one()]) == [1, 2]


@pytest.mark.parametrize("second", ["cd", "aa"])
async def test_an_effect_is_not_repeated_if_its_sender_may_have_changed(two_runs, second):
    reason = await two_runs([*map(bearer, "ab")], [*map(bearer, second)])
    assert "authorization" in reason
    assert "task.map" in reason


async def test_a_read_is_sent_again_if_its_sender_may_have_changed(two_runs):
    first, second = ([bearer(name, method="GET") for name in names] for names in ("ab", "cd"))
    assert await two_runs(first, second) == [3, 4]


async def test_the_senders_behind_auth_objects_are_never_confused(two_runs):
    first, second = ([{"auth": lambda request: request} for _ in "ab"] for _ in range(2))
    assert "task.map" in await two_runs(first, second)


async def test_a_sender_that_overtakes_another_does_not_get_its_response(two_runs):
    a, b = (bearer(name, method="GET", url="/invoices") for name in "ab")
    assert await two_runs([*map(bearer, "ab"), a], [*map(bearer, "ab"), b, a]) == [1, 2, 4, 3]


async def test_a_sender_that_was_taken_for_a_rotated_key_holds_the_run_back(two_runs):
    assert "task.map" in await two_runs([bearer("a")], [*map(bearer, "ba")])


async def test_another_account_is_a_new_request(two_runs):
    a, b = ({"headers": {"stripe-account": name}} for name in "ab")
    assert await two_runs([b], [a, b]) == [2, 1]


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("headers", [{"x-realm": "b"}, {}, {"x-realm": "a", "openai-project": "new"}])
async def test_a_request_without_an_equal_one_keeps_its_response_if_headers_change(two_runs, method, headers):
    first = [{"method": method, "params": {"page": page}, "headers": {"x-realm": "a"}} for page in "12"]
    assert await two_runs(first, [one | {"headers": headers} for one in reversed(first)]) == [2, 1]


def from_worker(worker, regions):
    return [{"headers": {"x-worker": worker, "x-region": region}} for region in regions]


async def test_equal_requests_keep_their_responses_on_another_worker(two_runs):
    assert await two_runs(from_worker("1", "ab"), from_worker("2", "bac")) == [2, 1, 3]


async def test_a_response_goes_to_the_request_with_fewer_changed_headers(two_runs, monkeypatch):
    monkeypatch.setattr(variants, "CHANGE_PATIENCE_S", 0.5)
    monkeypatch.setattr(variants, "PATIENCE_S", 10)
    assert await two_runs(from_worker("1", "b"), from_worker("2", "ab"), threads=2) == [2, 1]


async def test_a_request_whose_response_went_to_a_less_similar_one_holds_the_run_back(two_runs):
    assert "header x-region" in await two_runs(from_worker("1", "b"), from_worker("2", "ab"))


async def test_a_cookie_of_a_load_balancer_tells_no_requests_apart(ff, outcome):
    site = Site(lambda _: httpx.Response(200, headers={"set-cookie": "route=one; HttpOnly"}))
    failures = [ConnectionError]

    @ff.handler(retries=1)
    def sample(task: SyncTask):
        with ThreadPoolExecutor(1) as pool:
            list(pool.map(site.client(task).post, ["/sample"] * 3))
        if failures:
            raise failures.pop()

    assert (await outcome(sample), len(site.requests)) == ((None, 0), 3)


@pytest.mark.parametrize("first", ["ab", "a"])
async def test_a_new_sender_waits_for_the_recorded_ones(ff, outcome, first):
    site, plans = Site(lambda request: httpx.Response(200, text=request.headers["api-key"])), ["cdab", first]

    @ff.handler(retries=1)
    def report(task: SyncTask):
        def ask(name):
            return site.client(task).post("/", headers={"api-key": name}).text

        with ThreadPoolExecutor(3) as pool:
            answers = "".join(pool.map(ask, plans.pop()))
        if plans:
            raise ConnectionError
        return answers

    assert (await outcome(report), len(site.requests)) == (("cdab", 0), 4)


@pytest.mark.parametrize(
    "of",
    [
        lambda password: {"headers": {"x-password": password}},
        lambda password: {"params": {"pwd": password}},
        lambda password: {"headers": {"authorization": httpx.BasicAuth("ada", password)._auth_header}},
    ],
)
def test_no_hash_of_a_short_password_is_stored(of):
    one, other = (traits_of(httpx.Request("GET", "http://site.test/", **of(word)), "") for word in "ab")
    assert one == other


def in_new_pool(_pool, calls):
    with ThreadPoolExecutor(2) as pool:
        in_earlier_pool(pool, calls)


def in_earlier_pool(pool, calls):
    list(pool.map(lambda call: call(), calls))


def in_threads(_pool, calls):
    for thread in [threading.Thread(target=call) for call in calls]:
        thread.start()
        thread.join()


@pytest.mark.parametrize("run_all", [in_new_pool, in_earlier_pool, in_threads])
async def test_a_blocks_cost_includes_the_requests_of_the_threads_that_it_uses(ff, outcome, run_all):
    site, failures = Site(lambda _: completion(30)), [ConnectionError]

    @ff.handler(retries=1)
    def chat(task: SyncTask):
        calls = [lambda n=n: site.client(task).post("/v1/chat/completions", json=n) for n in range(3)]
        with ThreadPoolExecutor(1) as pool:
            pool.submit(int).result()
            with task.reserve(tokens=100) as spent:
                run_all(pool, calls[:2])
                spent.settle(tokens=60)
            run_all(pool, calls[2:])
        if failures:
            raise failures.pop()

    assert (await outcome(chat), len(site.requests)) == ((None, 90), 3)


async def test_a_block_excludes_the_work_that_other_code_gives_to_its_thread(ff, outcome):
    site = Site(lambda _: completion(30))

    @ff.handler
    async def chat(task: Task):
        loop, has_begun, has_asked = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()

        async def in_block():
            async with task.reserve(tokens=100):
                await loop.run_in_executor(pool, int)
                has_begun.set()
                await has_asked.wait()

        async def beside():
            await has_begun.wait()
            client = site.client(SyncTask(task))
            await loop.run_in_executor(pool, client.post, "/v1/chat/completions")
            has_asked.set()

        with ThreadPoolExecutor(1) as pool:
            await asyncio.gather(in_block(), beside())

    assert await outcome(chat) == (None, 130)


@pytest.mark.parametrize(("worker", "effects"), [("1", []), ("2", ["reused"])])
async def test_a_response_that_is_reused_with_other_headers_is_published(ff, sim, two_runs, worker, effects):
    assert await two_runs(from_worker("1", "a"), from_worker(worker, "a")) == [1]
    events = [
        one.event async for run in ff.runs() async for one in all_events(sim.engine.store, run.execution_id)
    ]
    assert [event.data["effect"] for event in events if event.name == "call_changed"] == effects
