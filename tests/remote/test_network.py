"""An app gets the same results through a server as on the store, even if the network loses or delays data."""

import asyncio
from functools import partialmethod

import httpx
import msgspec
import pytest

from flowfabric import Debounce, FlowFabric, Task, errors
from flowfabric.contracts.leases import ClaimBatchArgs
from flowfabric.remote import HttpEngine
from flowfabric.remote.commands import COMMANDS_MAX
from flowfabric.server import ServerOptions, Service, make_app
from tests.worker.stage import working

pytestmark = pytest.mark.realtime

PATIENCE_S = 20
CLAIM = ClaimBatchArgs(lanes=("default",), worker_id="w", worker_instance_id="w-1", lease_ttl_ms=30_000)


class Network(httpx.ASGITransport):
    """Passes requests to a server. A hook handles the next request that contains its text."""

    def __init__(self, app):
        super().__init__(app)
        self.hooks = {}
        self.hooked_content = b""

    async def handle_async_request(self, request):
        send = super().handle_async_request
        for text in self.hooks:
            if text.encode() in request.url.raw_path + request.content:
                self.hooked_content = request.content
                return await self.hooks.pop(text)(lambda: send(request))
        return await send(request)

    def lose_reply(self, text, meanwhile=None):
        async def hook(send):
            await send()
            if meanwhile is not None:
                await meanwhile()
            raise httpx.ReadError("reset")

        self.hooks[text] = hook


@pytest.fixture
async def local():
    """An app on the server's own store."""
    async with FlowFabric("memory://") as app:
        yield app


@pytest.fixture
async def network(local, monkeypatch):
    service = Service(local.engine, ServerOptions())
    network = Network(make_app(service))
    monkeypatch.setattr(HttpEngine, "__init__", partialmethod(HttpEngine.__init__, transport=network))
    monkeypatch.setattr("flowfabric.remote.connection.RETRY_PAUSES_S", (0, 0, 0))
    monkeypatch.setattr("flowfabric.remote.connection.RETRY_AFTER_S_MAX", 0)
    yield network
    service.close()
    assert not network.hooks


@pytest.fixture
async def remote(network):
    async with FlowFabric("http://localhost") as app:
        yield app


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size"), [(COMMANDS_MAX + 2, 1), (5, 400_000)])
async def test_submissions_that_need_several_requests_keep_their_order(remote, network, count, size):
    @remote.handler(lock="document", overlap=Debounce(0.5))
    async def save(version: str) -> int:
        return int(version.strip())

    async def overtaken(send):
        # Another caller's command is not held up, and takes as long as a request that could overtake.
        await remote.engine.now()
        await remote.engine.now()
        return await send()

    network.hooks["create_execution"] = overtaken
    runs = await remote.submit_many(save, [str(number).ljust(size) for number in range(count)])
    async with working(remote):
        assert await runs[-1].result(PATIENCE_S) == count - 1


async def test_a_feed_skips_no_event_if_the_reply_to_its_first_wait_is_lost(local, remote, network):
    run, is_waiting = await local.submit("unserved"), asyncio.Event()

    async def lose_first_event(send):
        if not msgspec.msgpack.decode(network.hooked_content)["block_ms"]:
            network.hooks["tail_events"] = lose_first_event
            return await send()
        is_waiting.set()
        await send()
        raise httpx.ReadError("reset")

    network.hooks["tail_events"] = lose_first_event
    event = asyncio.ensure_future(anext(remote.subscribe("completion")))
    await is_waiting.wait()
    await run.cancel()
    assert (await asyncio.wait_for(event, PATIENCE_S)).execution_id == run.execution_id


async def test_a_replay_is_made_once_however_many_notes_are_written_before_it_is_resent(
    local, remote, network
):
    starts = []

    @local.handler
    async def load(task: Task) -> None:
        starts.append(task.execution_id)
        for rows in range(12):
            await task.note(rows=rows)

    async with working(local), asyncio.timeout(PATIENCE_S):
        run = await local.submit(load)
        await run.wait()
        network.lose_reply("replay_execution", run.wait)
        await remote.run(run.execution_id).replay()
        assert (await run.wait()).generation == 1
        assert len(starts) == 2
        await remote.run(run.execution_id).replay()
        assert (await run.wait()).generation == 2


@pytest.mark.slow
async def test_a_flow_whose_inputs_almost_reach_their_limit_is_submitted(remote):
    flow = remote.flow("large")
    for number in range(16):
        flow.add("unserved", "x" * 520_000, name=f"part-{number}")
    assert not (await remote.submit_flow(flow)).duplicate


async def test_a_handler_gets_an_error_for_a_request_that_exceeds_the_servers_limit(remote, network):
    async def refuse(_):
        problem = {"error": "payload_too_large", "limit_bytes": 100, "route": "/v1/commands"}
        network.hooks["unserved"] = refuse
        return httpx.Response(413, json=problem)

    @remote.handler
    async def parent(task: Task) -> str:
        with pytest.raises(errors.PayloadTooLarge) as refused:
            await remote.submit("unserved")
        return str(refused.value)

    network.hooks["unserved"] = refuse
    async with working(remote):
        assert "the 100 bytes" in await (await remote.submit(parent)).result(PATIENCE_S)
    network.hooks.clear()


@pytest.mark.parametrize("is_many", [False, True])
@pytest.mark.parametrize("options", [{}, {"idempotency_key": "order"}, {"lock": "order", "overlap": "skip"}])
async def test_a_resent_submission_is_no_duplicate_of_itself(local, remote, network, options, is_many):
    async def submit():
        if is_many:
            return (await remote.submit_many("unserved", [1], **options))[0]
        return await remote.submit("unserved", 1, **options)

    async def claim():
        assert (await local.engine.execute(CLAIM)).claims

    network.lose_reply("create_execution", claim)
    assert not (await submit()).duplicate
    assert (await submit()).duplicate == bool(options)


async def test_a_submission_with_the_id_of_an_existing_run_is_a_duplicate(remote):
    run = await remote.submit("unserved")
    assert (await remote.submit("unserved", execution_id=run.execution_id)).duplicate


@pytest.mark.central
async def test_a_feed_continues_on_another_server_when_its_own_shuts_down(local, remote, network):
    old, is_waiting = Service(local.engine, ServerOptions()), asyncio.Event()
    successor, run = network.app, await local.submit("unserved")

    async def to_old_server(send):
        network.app = make_app(old)
        is_waiting.set()
        reply = await send()
        network.app = successor
        assert reply.status_code == 503
        await run.cancel()
        return reply

    async with remote.subscribe("completion") as feed:
        network.hooks["tail_events"] = to_old_server
        event = asyncio.ensure_future(anext(feed))
        await is_waiting.wait()
        old.close()
        assert (await asyncio.wait_for(event, PATIENCE_S)).execution_id == run.execution_id


@pytest.mark.central
@pytest.mark.parametrize(
    ("url", "grace", "is_ignored"),
    [("http://localhost", 120, True), ("http://localhost", 0, False), ("memory://", 120, False)],
)
async def test_an_app_warns_if_its_reclaim_grace_is_ignored(network, caplog, url, grace, is_ignored):
    async with FlowFabric(url, reclaim_grace=grace):
        assert ("reclaim_grace is ignored" in caplog.text) == is_ignored


async def test_a_resent_claim_gets_the_executions_that_it_has_claimed(local, remote, network):
    runs = await local.submit_many("unserved", [1, 2])
    network.lose_reply("claim_batch")
    claimed = [claim.execution_id for _ in range(3) for claim in (await remote.engine.execute(CLAIM)).claims]
    assert claimed == [run.execution_id for run in runs]


@pytest.mark.central
async def test_a_claim_that_is_resent_before_it_is_answered_claims_once(local):
    await local.submit_many("unserved", [1, 2])
    first, second = await asyncio.gather(*(local.engine.execute(CLAIM, request_id="same") for _ in range(2)))
    assert first.claims
    assert first == second


@pytest.mark.central
async def test_a_resent_claim_gets_no_execution_whose_lease_has_ended(local, remote, network):
    cancelled, other = await local.submit_many("unserved", [1, 2])
    network.lose_reply("claim_batch", cancelled.cancel)
    [claim] = (await remote.engine.execute(CLAIM)).claims
    assert claim.execution_id == other.execution_id


@pytest.mark.parametrize("caller", [{"actor": "other"}, {"namespace": "other"}])
async def test_another_caller_with_the_same_request_id_gets_no_leases(local, caller):
    await local.submit("unserved")
    assert (await local.engine.execute(CLAIM, request_id="same")).claims
    assert not (await local.engine.execute(CLAIM, request_id="same", **caller)).claims


@pytest.mark.parametrize("namespace", ["münchen", "東京", "two words", "100%25"])
async def test_a_namespace_has_the_same_name_through_a_server(local, network, namespace):
    app = FlowFabric("http://localhost", namespace=namespace)

    @app.handler
    async def answer() -> int:
        return 42

    async with app, working(app):
        assert await (await app.submit(answer)).result(PATIENCE_S) == 42


@pytest.mark.central
async def test_a_namespace_is_understood_in_latin_1_too(network):
    async with (
        FlowFabric("http://localhost", namespace="münchen") as app,
        httpx.AsyncClient(transport=network) as client,
    ):
        run = await app.submit("unserved")
        headers = {"FlowFabric-Namespace": "münchen".encode("latin-1")}
        assert (await client.get(f"http://localhost/v1/runs/{run.execution_id}", headers=headers)).is_success


async def test_a_namespace_that_a_header_cannot_hold_is_refused(network):
    async with FlowFabric("http://localhost", namespace="shop ") as app:
        with pytest.raises(errors.InvalidInput, match="without spaces at either end"):
            await app.submit("unserved")


async def test_an_app_starts_although_the_servers_first_reply_is_lost(network):
    network.lose_reply("/v1/server")
    async with FlowFabric("http://localhost") as app:
        assert await app.engine.now() > 0
