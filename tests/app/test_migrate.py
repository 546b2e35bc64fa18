"""An app refuses a store of an earlier format until ``migrate`` is called."""

import asyncio

import pytest

from flowfabric import FlowFabric, errors, sync
from flowfabric.stores.urls import store_for, store_format
from flowfabric.testing import simulate
from tests.stores.formats import KINDS, format_marks, leave_workers, lower, url_of


@pytest.fixture(params=KINDS)
def url(request, tmp_path):
    return url_of(request.param, tmp_path)


async def test_an_app_starts_only_after_the_migration_and_then_finishes_the_work(url):
    ff = FlowFabric(url)
    ff.handler(name="greet")(lambda: "hello")
    async with ff:
        run = await ff.submit("greet")
    await lower(url, 6)
    before = await format_marks(url)
    with pytest.raises(errors.StoreUnusable, match=r"`flowfabric migrate`, or `ff.migrate\(\)`"):
        await ff.start()
    assert await format_marks(url) == before
    [applied] = await ff.migrate()
    assert "format 7" in applied
    async with ff, ff.worker():
        assert await run.result() == "hello"
        assert await ff.migrate() == ()


async def test_live_workers_stop_a_migration_unless_it_is_forced(url):
    await leave_workers(url)
    ff = FlowFabric(store=store_for(url))
    with pytest.raises(errors.Conflict, match=r"alive: alive-1 \([^)]*\)\. .* force=True"):
        await ff.migrate()
    with pytest.raises(errors.StoreUnusable, match="migrate"):
        await ff.start()
    assert await ff.migrate(force=True)
    assert await store_format(url) == 7
    assert await ff.migrate() == ()  # The same workers are locked out already.


def test_a_sync_app_migrates_without_starting(tmp_path):
    asyncio.run(leave_workers(url := url_of("sqlite", tmp_path)))
    ff = sync.FlowFabric(url)
    with pytest.raises(errors.Conflict):
        ff.migrate()
    assert ff.migrate(force=True)
    with ff:
        assert ff.runs().count() == 0


async def test_a_missing_file_is_created(tmp_path):
    assert await FlowFabric(url := url_of("sqlite", tmp_path)).migrate()
    assert await store_format(url) == 7


async def test_a_simulation_migrates_no_real_store(tmp_path):
    await leave_workers(url := url_of("sqlite", tmp_path))
    async with simulate(ff := FlowFabric(url)):
        assert await ff.migrate(force=True) == ()
    assert await store_format(url) == 6


async def test_a_servers_store_is_migrated_with_its_own_url():
    with pytest.raises(errors.InvalidInput, match="the scheme must be sqlite"):
        await FlowFabric("https://flows.example").migrate()
