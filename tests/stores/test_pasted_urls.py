"""URLs in the spelling of other libraries."""

from urllib.parse import quote

import pytest

from flowfabric import FlowFabric
from flowfabric.errors import InvalidInput, Unavailable
from flowfabric.stores.urls import address_of, back_up_store, is_in_memory, store_for
from flowfabric.testing import simulate
from tests.support import postgres

OF_POSTGRES = [
    "postgresql+psycopg",
    "postgresql+psycopg2",
    "postgresql+asyncpg",
    "postgres+asyncpg",
    "postgis",
]


@pytest.mark.parametrize("scheme", OF_POSTGRES)
def test_a_driver_in_the_scheme_is_ignored(scheme):
    url = f"{scheme}://ana:secret@127.0.0.1/work?schema=team"
    plain = url.replace(scheme, "postgresql")
    assert store_for(url).settings == store_for(plain).settings
    assert address_of(url) == address_of(plain)
    assert store_for(f"{plain}&direct_url={quote(url.partition('?')[0], safe='')}").settings.direct_url
    with pytest.raises(Unavailable, match=r"pg_dump .* postgresql://ana@127\.0\.0\.1/work"):
        back_up_store(url, "backup", print)


@pytest.mark.parametrize("scheme", ["sqlite+pysqlite", "sqlite+aiosqlite"])
async def test_sqlite_opens_the_same_file_with_a_driver(scheme, tmp_path):
    async with FlowFabric(f"{scheme}:///{tmp_path}/work.db") as ff:
        await ff.submit("job")
    async with FlowFabric(f"sqlite:///{tmp_path}/work.db") as ff:
        assert await ff.runs().count() == 1
    assert await FlowFabric(f"{scheme}:///{tmp_path}/work.db").migrate() == ()
    assert is_in_memory(f"{scheme}:///:memory:")


@pytest.mark.server
@pytest.mark.parametrize("scheme", ["postgresql+asyncpg", "sqlite+aiosqlite"])
async def test_a_simulation_makes_its_own_store_beside_it(scheme, tmp_path):
    plain = postgres.server().url(durability="D1") if "post" in scheme else f"sqlite:///{tmp_path}/work.db"
    ff = FlowFabric("memory://")
    ff.handler(name="double")(lambda number: 2 * number)
    async with simulate(ff, url=f"{scheme}://{plain.partition('://')[2]}") as sim:
        assert "ff_sim_" in sim.url
        assert await (await ff.submit("double", 2)).result() == 4


@pytest.mark.parametrize(
    "url", ["jdbc:postgresql://db/work?user=ana", "host=db dbname=work", "dbname = work", "Host=db;Port=5432"]
)
def test_other_forms_get_the_right_one(url):
    with pytest.raises(InvalidInput, match="write postgresql://user:password@host:5432/database"):
        store_for(url)
