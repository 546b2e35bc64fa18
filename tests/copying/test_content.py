"""A copied store has all that its source had, and its runs continue."""

import logging
from collections import Counter
from contextlib import closing

import apsw
import pytest

from flowfabric import FlowFabric, Task
from flowfabric.audit import audit
from flowfabric.client.runs import held_token
from flowfabric.contracts import ReadHashSeedArgs
from flowfabric.copying import content
from flowfabric.core.events import UNTRIMMED_FAMILIES, Family
from flowfabric.stores.clock import StoreClock, host_clock_ms
from flowfabric.stores.sqlite import SqliteStore
from flowfabric.stores.valkey.event_relay import EventRelay
from tests.copying.stores import content_of, copy, is_open, opened, submit, url_of
from tests.kit.dump import differences
from tests.stores.builders import commit, event
from tests.support.polling import until

KINDS = ("sqlite", "postgres", "valkey")
DIRECTIONS = [
    *((source, target) for source in KINDS for target in KINDS),
    ("sqlite", "cluster"),
    ("cluster", "postgres"),
    ("cluster", "valkey shards"),
]


def shop(url, namespace, effects):
    ff = FlowFabric(url, namespace=namespace)

    async def do(name: str) -> str:
        effects[namespace, name] += 1
        return name

    @ff.handler
    async def order(task: Task, name: str) -> list[str]:
        charged = await task.step("charge", do, f"charge {name}")
        await task.step("tell", task.emit, "word", "charged")
        logging.getLogger("shop").warning("charged %s", name)
        await task.wait_for_signal("packed", waitpoint=await task.create_waitpoint("packed"))
        return [charged, await task.step("ship", do, f"ship {name}")]

    @ff.handler
    async def parent(task: Task) -> list[str]:
        return await task.call(order, "child", tags={"is": "child"})

    @ff.handler(lock="till")
    async def count(task: Task) -> int:
        await task.set_state(total := (await task.state(int) or 0) + 1)
        return total

    @ff.handler
    async def nap(task: Task) -> str:
        await task.sleep(3_600)
        return await task.step("wake", do, "wake")

    return ff


async def leave_unfinished(ff):
    """Start work of many kinds, and return what is needed to check it in the target."""
    async with ff.worker():
        runs = {
            "keyed": await ff.submit("order", "keyed", idempotency_key="order-1"),
            "parent": await ff.submit("parent"),
            "nap": await ff.submit("nap"),
        }
        assert await (await ff.submit("count")).result() == 1
        flow = ff.flow("pair")
        flow.add("count", name="last", after=[flow.add("order", "member", name="first")])
        flow_id = (await ff.submit_flow(flow)).flow_id
        await until(lambda: _are_all_waiting(ff))
    runs["queued"] = await ff.submit("count")
    await (await ff.submit("count")).cancel("for the operator log")
    ids = {name: run.execution_id for name, run in runs.items()}
    return ids, flow_id, await secrets_of(ff, ids["keyed"])


async def _are_all_waiting(ff):
    return [await ff.runs(state=state).count() for state in ("suspended", "delayed", "waiting_children")] == [
        3,
        1,
        2,
    ]


async def secrets_of(ff, execution_id):
    _, token = await held_token(ff.engine, ff.namespace, execution_id, "packed")
    return token.value, (await ff.engine.execute(ReadHashSeedArgs())).seed


async def finish(ff, ids, flow_id, secrets):
    runs = {name: ff.run(execution_id) for name, execution_id in ids.items()}
    assert await secrets_of(ff, ids["keyed"]) == secrets
    assert (await ff.submit("order", "keyed", idempotency_key="order-1")).execution_id == ids["keyed"]
    async with ff.worker():
        assert await runs["queued"].result() == 2
        await runs["nap"].run_now(skip_sleep=True)
        async for waiting in ff.runs(state="suspended", kind="order"):
            await ff.run(waiting.execution_id).signal("packed")
        assert await runs["keyed"].result() == ["charge keyed", "ship keyed"]
        assert await runs["parent"].result() == ["charge child", "ship child"]
        assert await runs["nap"].result() == "wake"
        assert await ff.flow_run(flow_id).result() == {"last": 3}
    assert [frame.payload async for frame in runs["keyed"].stream()] == [b"charged"]
    assert (await audit(ff.engine)).violations == ()


@pytest.mark.slow
@pytest.mark.parametrize(("source_kind", "target_kind"), DIRECTIONS)
async def test_unfinished_runs_of_all_namespaces_continue_in_the_target(tmp_path, source_kind, target_kind):
    source, target = url_of(source_kind, tmp_path, "source"), url_of(target_kind, tmp_path, "target")
    effects, left = Counter(), {}
    for namespace in ("north", "south") if source_kind == target_kind == "sqlite" else ("north",):
        async with shop(source, namespace, effects) as ff:
            left[namespace] = await leave_unfinished(ff)
    before = await content_of(source)
    assert {stream.rpartition("/")[2] for stream, frames in before["frames"].items() if frames} == {
        "durable",
        "log",
    }

    copied = await copy(source, target)

    assert (copied.runs, copied.records, copied.events) == (
        9 * len(left),
        len(before["records"]),
        len(before["events"]),
    )
    assert differences(before, await content_of(target)) == []
    assert not await is_open(source)
    for namespace, noted in left.items():
        async with shop(target, namespace, effects) as ff:
            await finish(ff, *noted)
    assert list(effects.values()) == [1] * 7 * len(left)


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "valkey shards"])
async def test_a_trimmed_log_with_a_gap_keeps_its_numbers_and_its_operator_entries(tmp_path, kind):
    source, target = url_of("sqlite", tmp_path, "source"), url_of(kind, tmp_path, "target")
    async with opened(source) as store:
        await store.commit(commit(events=[event(1), event(2, Family.OPERATOR), event(3), event(4)]))
        await store.trim_events(3, sparing=UNTRIMMED_FAMILIES)
        for _ in range(2):  # as after a restore
            with closing(apsw.Connection(store.path)) as connection:
                connection.execute("UPDATE state SET last_event = last_event + 1000000000000000")
            if await store.last_event() < 2 * 10**15:
                await store.commit(commit(events=[event(5)]))
    await copy(source, target)
    async with opened(target) as store:
        await store.commit(commit(events=[event(6)]))
        assert [one.sequence for one in await store.read_events(0)] == [2, 4, 10**15 + 5, 2 * 10**15 + 6]
        assert [one.sequence for one in await store.read_operator_log(9, namespace=None, limit=9)] == [2]
        assert await store.trimmed_events() == 3
        assert kind == "sqlite" or await store.skipped_events() == 2 * 10**15


@pytest.mark.server
async def test_events_that_a_dead_process_left_in_an_outbox_are_copied(tmp_path, monkeypatch):
    source, target = url_of("valkey shards", tmp_path, "source"), url_of("sqlite", tmp_path, "target")
    with monkeypatch.context() as patch:
        patch.setattr(EventRelay, "note", lambda *_: None)
        async with opened(source) as store:
            await store.last_event()
            await store.commit(commit(events=[event()]))
            assert await store.read_events(0) == []
    assert (await copy(source, target)).events == 1


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "valkey shards"])
async def test_time_does_not_go_back_in_a_target_whose_clock_lags(tmp_path, kind):
    source, target = url_of("sqlite", tmp_path, "source"), url_of(kind, tmp_path, "target")
    ahead = host_clock_ms() + 50_000
    store = SqliteStore(source.removeprefix("sqlite:///"), clock=StoreClock(lambda: ahead))
    await store.open()
    await store.commit(commit())
    await store.close()
    await copy(source, target)
    async with opened(target) as store:
        assert await store.now() >= ahead


async def test_versions_in_a_sqlite_target_only_increase(tmp_path, monkeypatch):
    monkeypatch.setattr(content, "ITEMS_AT_ONCE", 1)
    source, target = url_of("sqlite", tmp_path, "source"), url_of("sqlite", tmp_path, "target")
    keys = (await submit(source, 3))["records"]
    await copy(source, target)
    async with opened(target) as store:
        assert (
            await store.commit(commit()) > max(version for _, version, _ in (await store.load(keys)).rows) > 3
        )


@pytest.mark.slow
async def test_large_records_are_loaded_and_committed_a_few_at_a_time(tmp_path, monkeypatch):
    source, target = url_of("sqlite", tmp_path, "source"), url_of("sqlite", tmp_path, "target")
    before = await submit(source, 8, "x" * 10_000)
    monkeypatch.setattr(content, "BYTES_AT_ONCE", 15_000)
    load, write, counts = SqliteStore.load, SqliteStore.commit, []

    async def loading(store, keys):
        keys = list(keys)
        counts.append(sum(key.startswith("payload/") for key in keys))
        return await load(store, keys)

    async def writing(store, sent):
        counts.append(sum(change.record.LARGE for change in sent.changes))
        return await write(store, sent)

    def stop_counting(activity, count):
        if activity == "comparing records":
            monkeypatch.undo()

    monkeypatch.setattr(SqliteStore, "load", loading)
    monkeypatch.setattr(SqliteStore, "commit", writing)
    await copy(source, target, stop_counting)
    assert max(counts) == 2
    assert await content_of(target) == before
