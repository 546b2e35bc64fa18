"""``ask`` is a signal, and its reply is stored under that signal's id."""

import asyncio
from dataclasses import dataclass

import httpx
import pytest

from flowfabric import FlowFabric, RequestDeclined, RequestUnanswered, SyncTask, Task, errors, sync
from flowfabric.audit import audit
from flowfabric.contracts import ReadJournalArgs
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app
from flowfabric.testing import crash_at_each_step, simulate
from tests.support.codecs import CLASSIFIED, EncryptClassified
from tests.support.simulations import START, on, on_each_store


@dataclass
class Cart:
    items: list[str]


async def cart(task: Task):
    items = []
    while (got := await task.wait_for_signal("add", payload_type=str)).payload != "stop":
        if got.payload in items:
            await task.decline(got, f"{got.payload} is there")
        items.append(got.payload)
        await task.reply(got, Cart(items))
        await task.note(**{got.payload.lower(): len(items)})
    return items


def cart_in_thread(task: SyncTask):
    task.reply(task.wait_for_signal("add"), Cart(["lamp"]))
    task.note(size=1)
    task.decline(task.wait_for_signal("add"), "closed")


@pytest.fixture
def ff():
    ff = FlowFabric("memory://", codec=EncryptClassified(), strict=True)
    ff.handler(signals=["add"])(cart)
    return ff


async def asked_in_vain(run, *request, **options):
    with pytest.raises(TimeoutError, match="a reply"):
        await run.ask(*request, timeout=0, **options)


@on_each_store
async def test_a_caller_gets_the_first_answer_or_learns_that_none_comes(ff, sim):
    run = await ff.submit("cart")
    assert await run.ask("add", "lamp", reply_type=Cart) == Cart(["lamp"])
    with pytest.raises(RequestDeclined) as declined:
        await run.ask("add", "lamp")
    assert declined.value.reason == "lamp is there"
    for _ in range(2):
        with pytest.raises(RequestUnanswered):
            await run.ask("add", "stop")
    assert (await run.notes(), await run.wait_for_note("lamp")) == ({"lamp": 2}, 2)
    with pytest.raises(RequestUnanswered, match="'desk'"):
        await run.wait_for_note("desk")
    await run.delete()
    assert not await sim.engine.store.list_keys("reply/")


async def test_asking_again_finds_the_reply_and_a_plain_signal_gets_none(ff, sim):
    run = await ff.submit("cart", delay=60)
    await asked_in_vain(run, "add", "lamp", idempotency_key="1")
    await run.signal("add", "desk")
    await run.signal("add", "stop")
    assert await run.result() == ["lamp", "desk"]
    assert await run.ask("add", "lamp", idempotency_key="1", timeout=0) == {"items": ["lamp"]}
    journal = await sim.engine.execute(ReadJournalArgs(execution_id=run.execution_id))
    assert [entry.role for entry in journal.entries].count("reply") == 1


@pytest.mark.slow
@on_each_store
async def test_a_reply_or_a_note_wakes_only_the_handler_that_waits_for_it(ff, simulating, did):
    @ff.handler
    async def customer(task: Task, item: str):
        did.append(item)
        return (await run.ask("add", item))["items"][-1]

    @ff.handler
    async def watcher(task: Task):
        did.append("watcher")
        return await run.wait_for_note("late")

    async with simulating(ff, concurrency=1) as sim:
        run = await ff.submit("cart", delay=60)
        watching, customers = await ff.submit(watcher), await ff.submit_many(customer, list("abc"))
        assert [await one.result() for one in customers] == list("abc")
        await run.signal("add", "late")
        assert await watching.result() == 4
        assert sorted(did) == sorted(2 * [*"abc", "watcher"])
        assert (sim.now - START).seconds == 60
        assert not (await audit(sim.engine)).violations


@pytest.mark.slow
def test_the_sync_api_has_the_same_calls():
    ff = sync.FlowFabric("memory://")
    ff.handler(cart_in_thread)

    @ff.handler
    def customer(task: SyncTask):
        child = task.submit("cart_in_thread")
        return child.ask("add"), child.wait_for_note("size")

    with simulate(ff):
        run = ff.submit("cart_in_thread")
        assert (run.ask("add", reply_type=Cart), run.wait_for_note("size")) == (Cart(["lamp"]), 1)
        with pytest.raises(RequestDeclined, match="closed"):
            run.ask("add")
        assert ff.submit(customer).result() == [{"items": ["lamp"]}, 1]


async def test_an_early_request_with_a_wrong_payload_is_declined(ff, sim):
    with pytest.raises(RequestDeclined, match="payload is invalid"):
        await (await ff.submit("cart", delay=60)).ask("add", 3)


async def test_a_replay_with_the_journal_can_still_answer(ff, sim):
    run = await ff.submit("cart", delay=60)
    await asked_in_vain(run, "add", "lamp", idempotency_key="1")
    await run.cancel()
    await run.replay(keep_journal=True)
    assert await run.ask("add", "lamp", idempotency_key="1") == {"items": ["lamp"]}


@pytest.mark.slow
async def test_a_handlers_timeout_and_refusal_are_the_same_in_reruns(ff, sim):
    @ff.handler
    async def customer(task: Task):
        run, seen = await ff.submit("cart", delay=600), []
        for item, timeout in (("lamp", 60), ("lamp", None), ("stop", None), ("desk", None)):
            try:
                await run.ask("add", item, timeout=timeout)
            except (TimeoutError, errors.FlowFabricError) as error:
                seen.append(type(error).__name__)
            await task.sleep(1)
        return seen

    seen = await (await ff.submit(customer)).result()
    assert seen == ["TimeoutError", "RequestDeclined", "RequestUnanswered", "RequestUnanswered"]


@on("memory", "http")
async def test_replies_and_reasons_pass_the_codecs(ff, sim):
    run = await ff.submit("cart")
    assert await run.ask("add", CLASSIFIED) == {"items": [CLASSIFIED]}
    with pytest.raises(RequestDeclined, match=CLASSIFIED):
        await run.ask("add", CLASSIFIED)
    store = sim.engine.store
    assert CLASSIFIED not in repr(await store.load(await store.list_keys("reply/")))


@pytest.mark.parametrize("method", ["reply", "decline"])
async def test_an_answer_has_the_limit_of_other_values(ff, sim, method):
    @ff.handler
    async def verbose(task: Task):
        await task.reply(await task.wait_for_signal("say"), "a" * 10**6)
        await getattr(task, method)(await task.wait_for_signal("say"), "a" * 2**20)

    run = await ff.submit(verbose)
    assert len(await run.ask("say")) == 10**6
    with pytest.raises(RequestUnanswered):
        await run.ask("say")
    assert "the limit is 1048576" in (await run.view()).failure_reason


@pytest.mark.slow
async def test_waiting_callers_read_nothing_until_their_own_reply(monkeypatch):
    monkeypatch.setattr("flowfabric.client.replies.POLL_MS", 10**6)
    reads = []

    class Counting:
        def __init__(self, inner):
            self.inner, self.execute_many = inner, inner.execute_many

        def execute(self, command, **options):
            reads.append(type(command).__name__)
            return self.inner.execute(command, **options)

    ff = FlowFabric("memory://", layers=[Counting])
    ff.handler(cart)
    async with ff, ff.worker(), asyncio.timeout(30):
        run = await ff.submit("cart")
        await asyncio.gather(*(run.ask("add", str(number)) for number in range(100)))
    assert 100 <= reads.count("ReadReplyArgs") <= 200


@pytest.mark.slow
async def test_plain_http_asks_with_the_role_of_a_sender(ff, sim):
    roles = Role.SIGNAL, Role.READ
    tokens = tuple(entry_for(f"token-to-{role}", role, (role,), ff.namespace) for role in roles)
    service = Service(sim.engine, ServerOptions(tokens=tokens))
    run = await ff.submit("cart", delay=60, idempotency_key="cart")
    own, reader = f"/{run.execution_id}", {"Authorization": "Bearer token-to-read"}
    async with httpx.AsyncClient(
        transport=httpx.ASGITransport(make_app(service)),
        base_url="http://localhost/v1/runs",
        headers={"Authorization": "Bearer token-to-signal"},
    ) as client:
        early = await client.post(f"{own}/requests/add", json="lamp")
        assert early.status_code == (await client.get(f"{own}/notes/lamp", headers=reader)).status_code == 202
        reply = await client.get(f"{own}/replies/{early.json()['signal_id']}?wait_ms=30000")
        assert (reply.status_code, reply.json()["value"]) == (200, {"items": ["lamp"]})
        assert (await client.get(f"{own}/notes/lamp?wait_ms=30000", headers=reader)).json()["value"] == 1
        assert (await client.get(f"{own}/notes/lamp")).status_code == 403
        for item, code in (("lamp", "request_declined"), ("stop", "request_unanswered")):
            refused = await client.post("/by-key/cart/requests/add?wait_ms=30000", json=item)
            assert (refused.status_code, refused.json()["code"]) == (409, code)
    service.close()


@pytest.mark.slow
async def test_a_handler_waits_for_many_replies_at_once():
    ff = FlowFabric("memory://")

    @ff.handler
    async def desk(task: Task):
        requests = [await task.wait_for_signal("add") for _ in range(30)]
        await task.wait_for_signal("go")
        for got in requests:
            await task.reply(got, got.payload)

    @ff.handler
    async def asker(task: Task, desk_id: str):
        return await asyncio.gather(*(ff.run(desk_id).ask("add", number) for number in range(30)))

    async with asyncio.timeout(60), simulate(ff) as sim:
        asked = await ff.submit(desk)
        run = await ff.submit(asker, asked.execution_id)
        await sim.settle()
        await asked.signal("go")
        assert await run.result() == list(range(30))


@pytest.mark.slow
async def test_a_crash_test_reaches_the_entries_that_are_named_by_ids(ff):
    @ff.handler
    async def asker(task: Task):
        await task.with_options(deadline=60).step("prepare", int)
        child = await task.submit("cart")
        return await child.ask("add", "lamp"), await child.wait_for_note("lamp")

    crashes = [crash async for crash in crash_at_each_step(ff, asker)]
    assert [crash.place for crash in crashes if "not reached" in crash.place] == []
    assert all(crash.result == [{"items": ["lamp"]}, 1] for crash in crashes)
