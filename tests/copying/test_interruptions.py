"""A copy that is interrupted or disturbed never leaves two open stores, and a repeat finishes it."""

import asyncio
import itertools
import shutil
from contextlib import suppress

import pytest

from flowfabric import FlowFabric, errors
from flowfabric.copying import content, procedure
from flowfabric.core.records import AttemptLog, RunLog
from flowfabric.core.work import Frame, Trim
from flowfabric.stores.copy import Role
from flowfabric.stores.postgres.copy import SchemaFences
from flowfabric.stores.sqlite.copy import FileFences
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.copy import ShardFences
from flowfabric.stores.valkey.keys import Keys
from flowfabric.stores.valkey.upgrade import LAYOUT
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
from tests.stores.builders import commit, creation
from tests.support import valkey

KINDS = ("sqlite", "postgres", "valkey shards")
FENCES = dict(zip(KINDS, (FileFences, SchemaFences, ShardFences), strict=True))
pytestmark = pytest.mark.slow


def places(role):
    return lambda _, fence, replacing=None: fence.role is role


def kill_after(monkeypatch, count, methods):
    """End the copy once it has made this many calls of the methods."""
    calls = itertools.count(1)

    def counted(method):
        async def call(*arguments, **options):
            result = await method(*arguments, **options)
            is_preparation = any(
                name in arguments for name in ("set_layout", "rewrite_entries", "leap", "log")
            )
            if not is_preparation and next(calls) == count:
                raise Killed
            return result

        return call

    for owner, name in methods:
        monkeypatch.setattr(owner, name, counted(getattr(owner, name)))


def steps_of(kind):
    """Return the methods whose calls are the atomic steps of a copy. On Valkey, a fence has several."""
    if kind == "valkey shards":
        return [(Client, "invoke")]
    fences = FENCES[kind]
    return [(fences, "place"), (fences, "lift"), (fences, "write_log"), (content._Commits, "_send")]


async def require_commits(url):
    """Check that each shard accepts a commit."""
    async with opened(url) as store:
        for tag in ("{fp:0}", "{fp:1}"):
            await store.commit(commit(trims=[Trim(f"{tag}:none", 0)]))


async def require_one_store(source, target):
    if await is_open(source) and await is_open(target):
        assert not (await content_of(target))["records"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.exhaustive
async def test_a_repeat_finishes_a_move_that_was_killed_after_any_step(tmp_path, monkeypatch, kind):
    source = url_of(kind, tmp_path, "source")
    before = await submit(source)
    for count in itertools.count(1):
        target = url_of(kind, tmp_path, f"target{count}")
        with monkeypatch.context() as patch, suppress(Killed):
            kill_after(patch, count, steps_of(kind))
            await copy(source, target)
            break
        await require_one_store(source, target)
        await copy(source, target)
        assert await content_of(target) == before, count
        assert not await is_open(source)
        await require_commits(target)
        await procedure.lift_fence(side(source))
        await require_commits(source)
    assert count > 5


@pytest.mark.parametrize("kind", ["sqlite", "valkey shards"])
@pytest.mark.exhaustive
async def test_a_write_just_before_the_fence_lifts_it_wherever_the_copy_is_killed(
    tmp_path, monkeypatch, kind
):
    source = url_of(kind, tmp_path, "source")
    await submit(source)
    for count in itertools.count(1):
        target = url_of(kind, tmp_path, f"target{count}")
        written = []
        with monkeypatch.context() as patch, suppress(Killed):

            async def write(written=written, patch=patch, count=count):
                written.append(await submit(source))
                kill_after(patch, count, steps_of(kind))

            intercept(patch, procedure, "_hand_over", write)
            with pytest.raises(errors.StateRefusal, match="has changed since the copy began"):
                await copy(source, target)
            assert [await content_of(source)] == written
            assert not await is_open(target)
            break
        assert not await is_open(target)
        try:
            await copy(source, target)
        except errors.StateRefusal:
            assert [await content_of(source)] == written
            await copy(source, target)
        assert [await content_of(target)] == written, count
        assert await procedure.lift_fence(side(source))
    assert count > 2


async def test_a_source_that_changes_early_is_never_fenced(tmp_path, monkeypatch):
    source, target = url_of("sqlite", tmp_path, "source"), url_of("sqlite", tmp_path, "target")
    await submit(source)
    intercept(monkeypatch, content, "first_difference", lambda: submit(source))
    intercept(monkeypatch, FileFences, "place", kill, when=places(Role.SOURCE))
    with pytest.raises(errors.StateRefusal, match="has changed since the copy began"):
        await copy(source, target)
    assert (await is_open(source), await is_open(target)) == (True, False)


@pytest.mark.parametrize("kind", KINDS)
async def test_starting_over_leaves_nothing_that_the_source_has_deleted_since(tmp_path, monkeypatch, kind):
    source, target = url_of("sqlite", tmp_path, "source"), url_of(kind, tmp_path, "target")
    [execution_id] = {one["event"]["execution_id"] for one in (await submit(source))["events"]}
    stream = f"{execution_id}/0/log"
    async with opened(source) as store:
        log = RunLog(execution_id=execution_id, attempts=(AttemptLog(0, 1, 1),))
        await store.commit(commit(changes=creation(log).changes, appends=[Frame(stream, 1, 0, b"line")]))
    intercept(monkeypatch, procedure, "_hand_over", kill)
    with pytest.raises(Killed):
        await copy(source, target)
    async with FlowFabric(source) as ff:
        await ff.run(execution_id).cancel()
        await ff.run(execution_id).delete()
    before = await content_of(source)
    await copy(source, target)
    assert await content_of(target) == before
    async with opened(target) as store:
        assert await store.read_frames(stream) == []


@pytest.mark.parametrize("kind", KINDS)
async def test_a_target_that_has_changed_since_the_comparison_is_not_opened(tmp_path, monkeypatch, kind):
    source, target = url_of("sqlite", tmp_path, "source"), url_of(kind, tmp_path, "target")
    before = await submit(source)
    intercept(monkeypatch, FENCES[kind], "lift", kill)
    with pytest.raises(Killed):
        await copy(source, target)
    fences = side(target).fences
    async with side(source).opened(await side(source).fences.read()) as store:
        emptied = content.SourceLog(store, lambda *_: None, last=0, trimmed=0, now=0)
        await fences.write_log(await fences.read(), emptied)
    with pytest.raises(errors.StateRefusal, match="has changed or lost writes"):
        await copy(source, target)
    assert (await content_of(source), await is_open(target)) == (before, False)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("step", ["records", "log", "fence"])
async def test_a_later_copy_takes_over_and_the_earlier_one_harms_nothing(tmp_path, monkeypatch, kind, step):
    source, target = url_of("sqlite", tmp_path, "source"), url_of(kind, tmp_path, "target")
    [execution_id] = {one["event"]["execution_id"] for one in (await submit(source))["events"]}
    used = []

    async def overtake():
        await copy(source, target)
        async with FlowFabric(target) as ff:  # so that no conflict stops the earlier copy's commit
            await ff.run(execution_id).cancel()
            await ff.run(execution_id).delete()
        used.append(await submit(target))

    intercept(
        monkeypatch,
        *{
            "records": (content._Commits, "_send"),
            "log": (FENCES[kind], "write_log"),
            "fence": (procedure, "_hand_over"),
        }[step],
        overtake,
    )
    with pytest.raises(errors.FlowFabricError, match=r"has taken over|has copied it to"):
        await copy(source, target)
    assert [await content_of(target)] == used
    assert not await is_open(source)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_copy_that_has_lost_its_target_lifts_its_fence(tmp_path, monkeypatch, kind):
    source, target = url_of("sqlite", tmp_path, "source"), url_of(kind, tmp_path, "target")
    before = await submit(source)

    async def take_over():
        intercept(monkeypatch, content, "remove_records", kill)
        with pytest.raises(Killed):
            await copy(source, target)

    intercept(monkeypatch, procedure, "_hand_over", take_over)
    with pytest.raises(errors.StateRefusal, match="has taken over"):
        await copy(source, target)
    assert (await content_of(source), await is_open(target)) == (before, False)


@pytest.mark.parametrize("kind", KINDS)
async def test_of_two_copies_at_once_into_different_targets_one_succeeds(tmp_path, monkeypatch, kind):
    source, targets = url_of(kind, tmp_path, "source"), [url_of("sqlite", tmp_path, name) for name in "ab"]
    await submit(source)
    hand_over, both = procedure._hand_over, asyncio.Barrier(2)

    async def together(*arguments):
        await both.wait()
        await hand_over(*arguments)

    monkeypatch.setattr(procedure, "_hand_over", together)
    results = await asyncio.gather(*(copy(source, target) for target in targets), return_exceptions=True)
    opens = [await is_open(target) for target in targets]
    assert (sorted(opens), await is_open(source)) == ([False, True], False)
    assert ["has copied it to" in str(result) for result in results] == [not one for one in opens]


@pytest.mark.parametrize("kind", KINDS)
async def test_what_reaches_the_target_just_before_its_fence_is_kept(tmp_path, monkeypatch, kind):
    source, target = url_of("sqlite", tmp_path, "source"), url_of(kind, tmp_path, "target")
    await submit(source)
    written = []

    async def write():
        written.append(await submit(target))
        intercept(monkeypatch, content, "is_empty", kill)

    intercept(monkeypatch, FENCES[kind], "place", write)
    with pytest.raises(Killed):
        await copy(source, target)
    with pytest.raises(errors.StateRefusal, match="is in use"):
        await copy(source, target)
    assert [await content_of(target)] == written


async def test_a_backup_of_the_closed_target_is_not_opened_too(tmp_path, monkeypatch):
    source, target, backup = (url_of("sqlite", tmp_path, name) for name in ("source", "target", "backup"))
    await submit(source)
    intercept(monkeypatch, FileFences, "lift", kill)
    with pytest.raises(Killed):
        await copy(source, target)
    shutil.copy(tmp_path / "target.db", tmp_path / "backup.db")
    await copy(source, target)
    with pytest.raises(errors.StoreUnusable, match="has copied it to"):
        await copy(source, backup)
    assert [await is_open(url) for url in (source, target, backup)] == [False, True, False]


async def test_a_repeat_opens_a_target_that_an_overtaken_copy_has_reserved(tmp_path, monkeypatch):
    source, target = url_of("sqlite", tmp_path, "source"), url_of("sqlite", tmp_path, "target")
    before = await submit(source)

    async def overtake():
        await copy(source, target)
        intercept(monkeypatch, content, "is_empty", kill)

    intercept(monkeypatch, FileFences, "place", overtake)
    with pytest.raises(Killed):
        await copy(source, target)
    assert not await is_open(target)
    await copy(source, target)
    assert (await content_of(target), await is_open(source)) == (before, False)


@pytest.mark.server
@pytest.mark.parametrize("step", ["is_empty", "remove_records"])
async def test_a_repeat_recovers_a_shard_that_a_slow_creator_has_marked_anew(tmp_path, monkeypatch, step):
    source, target = url_of("sqlite", tmp_path, "source"), url_of("valkey shards", tmp_path, "target")
    before = await submit(source)
    intercept(monkeypatch, content, step, kill, when=lambda store, *_: store._fence_id)
    with pytest.raises(Killed):
        await copy(source, target)
    valkey.server().ask("HSET", Keys(valkey.prefix_of(tmp_path / "target"), 1).state, "layout", str(LAYOUT))
    await copy(source, target)
    assert await content_of(target) == before
    await require_commits(target)


@pytest.fixture
def own_server():
    server = valkey.Server()
    yield server
    server.remove()


@pytest.mark.server
async def test_a_target_that_is_full_or_down_stops_the_copy_until_it_is_repeated(
    tmp_path, monkeypatch, own_server
):
    source, target = url_of("sqlite", tmp_path, "source"), own_server.url()
    before = await submit(source, 3)

    async def fill():
        own_server.configure("maxmemory", "1")

    async def stop():
        own_server.stop()

    monkeypatch.setattr(content, "ITEMS_AT_ONCE", 2)
    intercept(monkeypatch, content._Commits, "send_all", fill, when=lambda commits: commits._has_new_work)
    with pytest.raises(errors.StoreFull, match="has not fenced the source"):
        await copy(source, target)
    assert await content_of(source) == before
    own_server.configure("maxmemory", "0")
    intercept(monkeypatch, ShardFences, "lift", stop)
    with pytest.raises(errors.StoreUnreachable, match=r"may be fenced already\. The same `flowfabric copy`"):
        await copy(source, target)
    own_server.start()
    assert (await is_open(source), await is_open(target)) == (False, False)
    await copy(source, target)
    assert await content_of(target) == before


@pytest.mark.server
async def test_a_full_source_can_be_moved_and_opened_again(tmp_path, own_server):
    source, target = own_server.url(), url_of("sqlite", tmp_path, "target")
    before = await submit(source)
    own_server.configure("maxmemory", "1")
    await copy(source, target)
    assert not await is_open(source)
    await procedure.lift_fence(side(source))
    assert await content_of(source) == await content_of(target) == before
