"""Work that is submitted through a session shares the fate of its transaction."""

import asyncio

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from flowfabric import FlowFabric
from flowfabric.integrations.sqlalchemy import within
from tests.postgres import schema_of, server

pytestmark = pytest.mark.server


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    __table_args__ = ({"prefixes": ["TEMPORARY"]},)
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
async def ff(tmp_path):
    async with FlowFabric(server().url(schema=schema_of(tmp_path), durability="D1")) as app:
        yield app


def url_for(driver):
    return server().url().replace("postgresql:", f"postgresql+{driver}:")


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_of_an_async_session_only_committed_work_exists(ff, driver):
    async with AsyncSession(create_async_engine(url_for(driver), poolclass=NullPool)) as session:
        await (await within(ff, session)).submit("undone")
        await session.rollback()
        kept = await (await within(ff, session)).submit("kept")
        await session.commit()
    assert [run.execution_id async for run in ff.runs()] == [kept.execution_id]


async def test_a_session_is_flushed_and_its_savepoints_count(ff):
    with Session(create_engine(url_for("psycopg"), poolclass=NullPool)) as session, session.begin():
        Order.__table__.create(session.connection())
        session.add(order := Order())
        kept = within(ff, session).submit("kept", order.id)
        assert order.id == 1
        savepoint = session.begin_nested()
        within(ff, session).submit("undone")
        savepoint.rollback()
    assert [run.execution_id async for run in ff.runs()] == [kept.execution_id]


async def test_a_scoped_session_stands_for_the_current_one(ff):
    engine = create_async_engine(url_for("asyncpg"), poolclass=NullPool)
    session = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
    await (await within(ff, session)).submit("undone")
    await session.rollback()
    kept = await (await within(ff, session)).submit("kept")
    await session.commit()
    await session.remove()
    assert [run.execution_id async for run in ff.runs()] == [kept.execution_id]
