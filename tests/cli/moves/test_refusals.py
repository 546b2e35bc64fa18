"""What ``flowfabric copy`` refuses, what its fences refuse, and what the command prints."""

import asyncio
import json
import shlex
from contextlib import closing, suppress
from pathlib import Path

import apsw
import asyncpg
import pytest

from flowfabric import FlowFabric, errors
from flowfabric.cli import store_copy
from flowfabric.cli.exits import REFUSED, STORE, USAGE
from flowfabric.contracts import RegisterWorkerArgs
from flowfabric.core.records import AttemptLog, RunLog
from flowfabric.core.work import Frame
from flowfabric.stores import transfers
from flowfabric.stores.clock import StoreClock, host_clock_ms
from flowfabric.stores.urls import store_for
from tests.cli.moves.moving import (
    Killed,
    content,
    intercept,
    is_open,
    kill,
    move,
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


def test_the_command_moves_a_store_and_its_fence_can_be_lifted_as_its_message_says(shell):
    run = shell.submit("greet", "Ada")
    printed = shell.out("copy", "sqlite:///new.db")
    old, new = shell.folder / "work.db", shell.folder / "new.db"
    assert printed.startswith(f"{old} has moved to {new} (runs: 1, records: ")
    assert "copying records\ncopying events\ncomparing records\nauditing\nfencing the source\n" in shell.err
    assert run in shell.run("list", url="sqlite:///new.db")[1]
    assert json.loads(shell.out("copy", "--json", "sqlite:///new.db"))["runs"] is None

    for command in ("list", "submit greet", "migrate", "copy sqlite:///third.db"):
        assert shell.run(*command.split())[0] == STORE
        assert f"`flowfabric copy` has moved it to {new}" in shell.err
    assert not (shell.folder / "third.db").exists()
    advice = shlex.split(shell.err.rpartition("`flowfabric ")[2].partition("`")[0])
    assert shell.out(*advice) == f"{old} is open again"
    assert "runs execute twice" in shell.err
    shell.out("cancel", run)
    assert json.loads(shell.out(*advice, "--json")) == {"store": str(old), "lifted": False}


@pytest.mark.parametrize(
    ("words", "url", "code", "message"),
    [
        ("", None, USAGE, "Give either"),
        ("sqlite:///new.db --lift-fence", None, USAGE, "Give either"),
        ("sqlite:///work.db postgresql://ana:secret@127.0.0.1/shop", None, USAGE, "unrecognized arguments"),
        ("memory://", None, USAGE, "the target of a copy must be"),
        ("https://ana:secret@127.0.0.1", None, USAGE, "the target of a copy must be"),
        ("sqlite:///new.db", "https://127.0.0.1", USAGE, "the source of a copy must be"),
        ("new.db", None, USAGE, "the target: "),
        ("postgresql://ana:secret/x@127.0.0.1/shop", None, USAGE, "percent-encoded"),
        ("postgresql://ana:secret@/shop?host={folder}", None, STORE, "cannot be reached"),
        ("valkey://ana:secret@/0?socket={folder}/none", None, STORE, "cannot be reached"),
        ("sqlite:///new.db", "sqlite:///absent.db", STORE, "there is no store at"),
        ("--lift-fence", "sqlite:///absent.db", STORE, "there is no store at"),
        ("sqlite:///absent/new.db", None, STORE, "does not exist"),
        ("sqlite:///cli_app.py", None, STORE, "not a SQLite database"),
        ("sqlite:///./work.db", None, REFUSED, "is the source itself"),
    ],
)
def test_a_bad_command_line_changes_nothing_and_shows_no_password(shell, words, url, code, message):
    run = shell.submit("greet", "Ada")
    assert shell.run("copy", *words.format(folder=shell.folder).split(), url=url) == (code, "")
    assert message in shell.err
    assert "secret" not in shell.err
    assert shell.state(run) == "waiting"
    assert [path.name for path in shell.folder.glob("*.db")] == ["work.db"]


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
    before = await content(source)
    with pytest.raises(errors.StateRefusal, match=r"live workers: alive in the namespace other\. Stop"):
        await move(source, target)
    assert await content(source) == before
    assert not await side(target).exists()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("written", [creation(counter()), commit(events=[event()])], ids=["record", "event"])
async def test_a_target_in_use_is_refused_without_being_fenced(tmp_path, monkeypatch, source, kind, written):
    target = url_of(kind, tmp_path, "target")
    await submit(source)
    async with opened(target) as store:
        await store.commit(written)
    before = await content(target)
    intercept(monkeypatch, type(side(target).fences), "place", kill)
    with pytest.raises(errors.StateRefusal, match="is in use"):
        await move(source, target)
    assert (await is_open(source), await content(target)) == (True, before)


@pytest.mark.parametrize("kind", KINDS)
async def test_an_empty_store_can_be_moved_but_not_into_itself(tmp_path, target, kind):
    source = url_of(kind, tmp_path, "source")
    assert await is_open(source)
    with pytest.raises(errors.StateRefusal, match="is the source itself"):
        await move(source, source)
    assert (await move(source, target)).records == 0
    await store_copy.lift_fence(side(source))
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
            await move(*pair)
    assert await formats.format_marks(earlier) == before


@pytest.mark.slow
async def test_an_unfinished_copy_is_neither_opened_nor_moved_nor_given_to_another_source(
    tmp_path, monkeypatch, source, target
):
    other = url_of("sqlite", tmp_path, "other")
    before, _ = await submit(source), await submit(other)
    intercept(monkeypatch, store_copy, "_hand_over", kill)
    with pytest.raises(Killed):
        await move(source, target)
    for call in (store_copy.lift_fence(side(target)), move(target, other), move(other, target)):
        with pytest.raises(errors.StoreUnusable, match=r"a copy of \S+source.db into it has not finished"):
            await call
    await move(source, target)
    assert await content(target) == before


@pytest.mark.slow
async def test_a_fenced_source_is_no_target_and_has_not_moved_to_a_target_that_was_emptied(source, target):
    await submit(source)
    await move(source, target)
    with pytest.raises(errors.StoreUnusable, match="has moved it to"):
        await move(target, source)
    await asyncio.to_thread(Path(store_for(target).path).unlink)
    assert await is_open(target)
    with pytest.raises(errors.StoreUnusable, match="has moved it to"):
        await move(source, target)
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
async def test_a_difference_or_a_violation_stops_the_move(monkeypatch, tmp_path, damaged, sql, message):
    source, target = url_of("sqlite", tmp_path, "source"), url_of("sqlite", tmp_path, "target")
    [execution_id] = {one["event"]["execution_id"] for one in (await submit(source))["events"]}
    async with opened(source) as store:
        log = RunLog(execution_id=execution_id, attempts=(AttemptLog(0, 1, 1),))
        await store.commit(
            commit(changes=creation(log).changes, appends=[Frame(log.stream(0), 1, 0, b"line")])
        )

    async def damage():
        execute(source if damaged == "source" else target, sql)

    intercept(monkeypatch, transfers, "copy_records" if damaged == "source" else "first_difference", damage)
    with pytest.raises(errors.FlowFabricError, match=message):
        await move(source, target)
    assert (await is_open(source), await is_open(target)) == (True, False)


@pytest.mark.server
@pytest.mark.parametrize(("shift_ms", "words"), [(90_500, "seconds behind"), (-90_500, "seconds ahead of")])
async def test_a_target_with_another_time_is_refused(tmp_path, monkeypatch, source, shift_ms, words):
    await submit(source)
    monkeypatch.setattr("flowfabric.stores.clock.host_clock_ms", lambda: host_clock_ms() + shift_ms)
    with pytest.raises(errors.StateRefusal, match=words):
        await move(source, url_of("valkey", tmp_path, "target"))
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
        intercept(monkeypatch, transfers, "copy_records", lambda: require_stopped(early))
        await move(source, target)
        await require_stopped(old)
        with suppress(errors.StoreError):  # and no other exception
            await old.last_event()
    await store_copy.lift_fence(side(source))
    assert await content(source) == await content(target) == before


@pytest.mark.server
@pytest.mark.slow
async def test_a_submission_in_an_open_transaction_is_waited_for_and_not_lost(tmp_path, monkeypatch, target):
    source = url_of("postgres", tmp_path, "source")
    await submit(source)
    ff, connection = FlowFabric(source), await asyncpg.connect(postgres.server().url())
    await ff.start(scanners=False)
    await connection.execute("BEGIN")
    run = await ff.within(connection).submit("greet", "late")
    moving = asyncio.create_task(move(source, target))
    await until(lambda: connection.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted"))
    await connection.execute("COMMIT")
    with pytest.raises(errors.StateRefusal, match="has changed since the copy began"):
        await moving
    await connection.close()
    await ff.stop()
    assert f"execution/{run.execution_id}" in (await content(source))["records"]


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
        await move(source.replace("postgres@", f"{schema}@"), target)
    assert (await content(source), await is_open(target)) == (before, False)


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
        await move(source, between)
        await move(between, target)
        assert await content(target) == before
        for fenced in (source, between):
            assert "change-this" not in (await store_copy.lift_fence(side(fenced))).text
    finally:
        server.remove()
