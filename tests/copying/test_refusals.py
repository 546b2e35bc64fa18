"""What ``flowfabric copy`` refuses, and what its fences refuse."""

import asyncio
from contextlib import closing, suppress
from pathlib import Path

import apsw
import asyncpg
import pytest

from flowfabric import FlowFabric, errors
from flowfabric.contracts import RegisterWorkerArgs
from flowfabric.copying import content, procedure
from flowfabric.core.records import AttemptLog, RunLog
from flowfabric.core.work import Frame
from flowfabric.stores.clock import StoreClock, host_clock_ms
from flowfabric.stores.urls import store_for
from tests.copying.stores import (
    Killed,
    content_of,
    copy,
    intercept,
    is_open,
    kill,
    opened,
    side,
    submit,
    url_of,
)
from tests.stores import formats
from tests.stores.builders import commit, counter, creation, event
from tests.support import postgres, valkey
from tests.support.polling import until

KINDS = ("sqlite", "postgres", "valkey shards")


@pytest.fixture
def source(tmp_path):
    return url_of("sqlite", tmp_path, "source")


@pytest.fixture
def target(tmp_path):
    return url_of("sqlite", tmp_path, "target")


def execute(url, sql):
    with closing(apsw.Connection(url.removeprefix("sqlite:///"))) as connection:
        connection.execute(sql)


async def test_live_workers_of_any_namespace_are_refused_but_not_expired_ones(source, target):
    async def register(name, now):
        store = store_for(source)
        store.clock = StoreClock(lambda: now)
        ff = FlowFabric(source, store=store, namespace="other")
        await ff.start(scanners=False)
        names = {"worker_id": name, "worker_instance_id": name, "namespace": "other"}
        await ff.engine.execute(RegisterWorkerArgs(**names, lanes=("default",), ttl_ms=50_000))
        await ff.stop()

    await register("dead", host_clock_ms() - 51_000)
    await register("alive", host_clock_ms())
    before = await content_of(source)
    with pytest.raises(errors.StateRefusal, match=r"live workers: alive in the namespace other\. Stop"):
        await copy(source, target)
    assert await content_of(source) == before
    assert not await side(target).exists()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("written", [creation(counter()), commit(events=[event()])], ids=["record", "event"])
async def test_a_target_in_use_is_refused_without_being_fenced(tmp_path, monkeypatch, source, kind, written):
    target = url_of(kind, tmp_path, "target")
    await submit(source)
    async with opened(target) as store:
        await store.commit(written)
    before = await content_of(target)
    intercept(monkeypatch, type(side(target).fences), "place", kill)
    with pytest.raises(errors.StateRefusal, match="is in use"):
        await copy(source, target)
    assert (await is_open(source), await content_of(target)) == (True, before)


@pytest.mark.parametrize("kind", KINDS)
async def test_an_empty_store_can_be_moved_but_not_into_itself(tmp_path, target, kind):
    source = url_of(kind, tmp_path, "source")
    assert await is_open(source)
    with pytest.raises(errors.StateRefusal, match="is the source itself"):
        await copy(source, source)
    assert (await copy(source, target)).records == 0
    await procedure.lift_fence(side(source))
    assert (await submit(source, 8))["events"]


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "valkey"])
async def test_a_store_of_an_earlier_format_is_refused_and_not_upgraded(tmp_path, source, target, kind):
    earlier = formats.url_of(kind, tmp_path)
    await submit(earlier)
    await submit(source)
    await formats.lower(earlier, 5)
    before = await formats.format_marks(earlier)
    for pair in ((earlier, target), (source, earlier)):
        with pytest.raises(errors.StoreUnusable, match=r"has store format 5.*`flowfabric migrate`"):
            await copy(*pair)
    assert await formats.format_marks(earlier) == before


@pytest.mark.slow
async def test_an_unfinished_copy_is_neither_opened_nor_moved_nor_given_to_another_source(
    tmp_path, monkeypatch, source, target
):
    other = url_of("sqlite", tmp_path, "other")
    before, _ = await submit(source), await submit(other)
    intercept(monkeypatch, procedure, "_hand_over", kill)
    with pytest.raises(Killed):
        await copy(source, target)
    for call in (procedure.lift_fence(side(target)), copy(target, other), copy(other, target)):
        with pytest.raises(errors.StoreUnusable, match=r"a copy of \S+source.db into it has not finished"):
            await call
    await copy(source, target)
    assert await content_of(target) == before


@pytest.mark.slow
async def test_a_fenced_source_is_no_target_and_has_not_moved_to_a_target_that_was_emptied(source, target):
    await submit(source)
    await copy(source, target)
    with pytest.raises(errors.StoreUnusable, match="has copied it to"):
        await copy(target, source)
    await asyncio.to_thread(Path(store_for(target).path).unlink)
    assert await is_open(target)
    with pytest.raises(errors.StoreUnusable, match="has copied it to"):
        await copy(source, target)
    assert not await is_open(source)


@pytest.mark.parametrize(
    ("damaged", "sql", "message"),
    [
        (
            "target",
            "UPDATE large_record SET data = CAST(replace(data, 'small', 'other') AS BLOB)",
            "the record payload/",
        ),
        ("target", "DELETE FROM large_record", "the list of records differs"),
        ("target", "DELETE FROM ff_log_topic", "the event log differs"),
        ("target", "UPDATE frame SET data = x'00'", "the stream "),
        ("source", "DELETE FROM index_row WHERE name = 'created'", "the index created differs"),
        ("source", "DELETE FROM large_record", "fails the audit"),
        ("source", "UPDATE large_record SET data = x'c1'", "cannot be read"),
        ("source", "INSERT INTO record VALUES (99, 'a\x1f\x1ffuture', 1, x'80')", "the kind 'future'"),
    ],
)
async def test_a_difference_or_a_violation_stops_the_copy(monkeypatch, tmp_path, damaged, sql, message):
    source, target = url_of("sqlite", tmp_path, "source"), url_of("sqlite", tmp_path, "target")
    [execution_id] = {one["event"]["execution_id"] for one in (await submit(source))["events"]}
    async with opened(source) as store:
        log = RunLog(execution_id=execution_id, attempts=(AttemptLog(0, 1, 1),))
        await store.commit(
            commit(changes=creation(log).changes, appends=[Frame(log.stream(0), 1, 0, b"line")])
        )

    async def damage():
        execute(source if damaged == "source" else target, sql)

    intercept(monkeypatch, content, "copy_records" if damaged == "source" else "first_difference", damage)
    with pytest.raises(errors.FlowFabricError, match=message):
        await copy(source, target)
    assert (await is_open(source), await is_open(target)) == (True, False)


@pytest.mark.server
@pytest.mark.parametrize(("shift_ms", "words"), [(90_500, "seconds behind"), (-90_500, "seconds ahead of")])
async def test_a_target_with_another_time_is_refused(tmp_path, monkeypatch, source, shift_ms, words):
    await submit(source)
    monkeypatch.setattr("flowfabric.stores.clock.host_clock_ms", lambda: host_clock_ms() + shift_ms)
    with pytest.raises(errors.StateRefusal, match=words):
        await copy(source, url_of("valkey", tmp_path, "target"))
    assert await is_open(source)


@pytest.mark.parametrize("kind", KINDS)
async def test_processes_that_have_a_store_open_cannot_commit_behind_its_fence(tmp_path, monkeypatch, kind):
    source, target = url_of(kind, tmp_path, "source"), url_of(kind, tmp_path, "target")
    before = await submit(source)

    async def require_stopped(store):
        assert await store.has_newer_format()
        for tag in ("{fp:0}", "{fp:1}"):
            with pytest.raises(errors.StoreError):
                await store.commit(creation(counter(tag=tag)))

    async with opened(source) as old, opened(target) as early:
        intercept(monkeypatch, content, "copy_records", lambda: require_stopped(early))
        await copy(source, target)
        await require_stopped(old)
        with suppress(errors.StoreError):  # and no other exception
            await old.last_event()
    await procedure.lift_fence(side(source))
    assert await content_of(source) == await content_of(target) == before


@pytest.mark.server
@pytest.mark.slow
async def test_a_submission_in_an_open_transaction_is_waited_for_and_not_lost(tmp_path, monkeypatch, target):
    source = url_of("postgres", tmp_path, "source")
    await submit(source)
    ff, connection = FlowFabric(source), await asyncpg.connect(postgres.server().url())
    await ff.start(scanners=False)
    await connection.execute("BEGIN")
    run = await ff.within(connection).submit("greet", "late")
    copying = asyncio.create_task(copy(source, target))
    await until(lambda: connection.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted"))
    await connection.execute("COMMIT")
    with pytest.raises(errors.StateRefusal, match="has changed since the copy began"):
        await copying
    await connection.close()
    await ff.stop()
    assert f"execution/{run.execution_id}" in (await content_of(source))["records"]


@pytest.mark.server
@pytest.mark.slow
async def test_a_role_that_does_not_own_the_source_is_told_so(tmp_path, target):
    source, schema = url_of("postgres", tmp_path, "source"), postgres.schema_of(tmp_path / "source")
    before = await submit(source)
    postgres.server().run(
        f"CREATE ROLE {schema} LOGIN; GRANT USAGE ON SCHEMA {schema} TO {schema}; "
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO {schema}"
    )
    with pytest.raises(errors.StoreUnusable, match="as the role that owns the schema"):
        await copy(source.replace("postgres@", f"{schema}@"), target)
    assert (await content_of(source), await is_open(target)) == (before, False)


@pytest.mark.server
async def test_the_shipped_valkey_user_can_move_a_store_and_no_fence_has_its_password(source, target):
    [worker] = [
        line.split()[1:] for line in valkey.shipped_users().splitlines() if line.startswith("user worker")
    ]
    server = valkey.Server()
    try:
        assert await is_open(server.url(prefix="functions"))
        assert server.ask("ACL", "SETUSER", *worker) == b"+OK"
        between = server.url(shards=2).replace("://", "://worker:change-this-password@")
        before = await submit(source)
        await copy(source, between)
        await copy(between, target)
        assert await content_of(target) == before
        for fenced in (source, between):
            assert "change-this" not in (await procedure.lift_fence(side(fenced))).text
    finally:
        server.remove()
