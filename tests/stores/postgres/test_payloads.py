"""A payload is compressed, and stays in its row if it then fits into a page."""

import asyncio
import os

import asyncpg
import pytest

from flowfabric.stores.postgres.schema import MIGRATIONS, migrate
from tests.stores.builders import creation, payload, record_of
from tests.stores.postgres.sessions import until_blocked
from tests.support.postgres import server

pytestmark = pytest.mark.server

TOAST_BYTES = "SELECT pg_relation_size(reltoastrelid) FROM pg_class WHERE oid = 'large_record'::regclass"


@pytest.fixture
def settings(tmp_path):
    return server().store(tmp_path).settings


@pytest.fixture
async def session(settings):
    connection = await asyncpg.connect(settings.url, server_settings={"search_path": settings.schema})
    yield connection
    await connection.close()


@pytest.mark.parametrize("is_upgraded", [False, True])
async def test_only_a_payload_beyond_a_page_leaves_its_row(settings, session, open_store, is_upgraded):
    if is_upgraded:
        await migrate(settings, MIGRATIONS[:9])
        await migrate(settings)
    store = await open_store()
    repetitive, random = payload(1, b"word " * 1_400), payload(2, os.urandom(7_000))
    await store.commit(creation(repetitive))
    assert await session.fetchval("SELECT pg_column_size(data) FROM large_record") < 1_000
    await store.commit(creation(random))
    assert await session.fetchval(TOAST_BYTES) == 0

    large = payload(3, os.urandom(9_000))
    await store.commit(creation(large))
    assert await session.fetchval(TOAST_BYTES) > 0
    for record in (repetitive, random, large):
        assert await record_of(store, record.key) == record


@pytest.mark.parametrize(
    "first",
    ["TABLE large_record", "TABLE state", "ANALYZE large_record"],
    ids=["load", "commit", "maintenance"],
)
async def test_the_upgrade_rewrites_no_payload_and_deadlocks_with_no_session(settings, session, first):
    await migrate(settings, MIGRATIONS[:9])
    await session.execute("INSERT INTO large_record VALUES ('old', 1, $1)", os.urandom(4_000))
    stored = "SELECT pg_relation_filenode(tableoid), data FROM large_record WHERE key = 'old'"
    before = await session.fetch(stored)
    async with session.transaction():
        await session.execute(first)
        migrating = asyncio.create_task(migrate(settings))
        await until_blocked(session)
        await session.execute("TABLE state; UPDATE large_record SET version = 2; TABLE tick")
    await migrating
    await session.execute("UPDATE large_record SET version = 3")
    assert await session.fetch(stored) == before
