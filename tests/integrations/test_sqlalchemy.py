"""Work that is submitted through a session shares the fate of its transaction."""

import asyncio
import inspect
import runpy
import sys
from contextlib import suppress

import pytest
from sqlalchemy import NullPool, create_engine, event
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.util import await_only

from flowfabric import FlowFabric
from flowfabric.errors import TransactionRequired, UnusableConnection
from flowfabric.integrations.sqlalchemy import within
from tests.support.postgres import schema_of, server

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


@pytest.fixture(params=["psycopg", "async psycopg", "asyncpg"])
def in_session(request, ff):
    """Return a function that calls ``program(session, submit)``, and expects only its runs to exist."""

    def start(session, transaction, program):
        def submit(kind):
            run = transaction.submit(kind)
            return await_only(run) if inspect.isawaitable(run) else run

        Order.__table__.create(session.connection())
        return program(session, submit)

    async def run(program):
        url = url_for(request.param.removeprefix("async "))
        if request.param == "psycopg":
            with Session(create_engine(url, poolclass=NullPool)) as session:
                kept = start(session, within(ff, session), program)
        else:
            async with AsyncSession(create_async_engine(url, poolclass=NullPool)) as session:
                kept = await session.run_sync(start, await within(ff, session), program)
        assert {run.execution_id async for run in ff.runs()} == {run.execution_id for run in kept}

    return run


async def test_a_call_belongs_to_a_savepoint_that_began_after_within(in_session):
    def program(session, submit):
        runs = []
        for number in (1, 1, 2):
            with suppress(IntegrityError), session.begin_nested():
                session.add(Order(id=number))
                runs.append(submit("welcome"))
            session.expunge_all()
        outer = session.begin_nested()
        with session.begin_nested():
            submit("undone")
        outer.rollback()
        last = submit("kept")
        session.commit()
        return runs[0], runs[2], last

    await in_session(program)


@pytest.mark.parametrize("end", ["commit", "rollback", "close"])
async def test_a_call_after_the_end_of_the_transaction_is_refused(in_session, end):
    def program(session, submit):
        first = submit("first")
        getattr(session, end)()
        for _ in ("without a transaction", "in the next transaction"):
            with pytest.raises(TransactionRequired, match="again in each transaction"):
                submit("late")
            session.connection()
        session.commit()
        return [first] if end == "commit" else []

    await in_session(program)


async def test_a_call_after_a_failed_flush_is_refused(in_session):
    def program(session, submit):
        session.add_all([Order(id=1), Order(id=1)])
        with pytest.raises(IntegrityError):
            session.flush()
        with pytest.raises(TransactionRequired):
            submit("late")
        return []

    await in_session(program)


@pytest.mark.parametrize("moment", ["after_flush", "before_commit"])
async def test_a_listener_may_submit_before_the_commit(in_session, moment):
    def program(session, submit):
        runs = []
        event.listen(session, moment, lambda *_: runs.append(submit("kept")))
        session.add(Order())
        session.commit()
        assert len(runs) == 1
        return runs

    await in_session(program)


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_concurrent_calls_share_a_new_savepoint(ff, driver):
    async with AsyncSession(create_async_engine(url_for(driver), poolclass=NullPool)) as session:
        transaction = await within(ff, session)
        savepoint = await session.begin_nested()
        await asyncio.gather(*(transaction.submit("undone") for _ in range(3)))
        await savepoint.rollback()
        kept = await transaction.submit("kept")
        await session.commit()
    assert [run.execution_id async for run in ff.runs()] == [kept.execution_id]


async def test_a_connection_and_a_session_without_a_bind_are_refused(ff):
    engine = create_engine(url_for("psycopg"), poolclass=NullPool)
    with pytest.raises(UnusableConnection, match="no default database"):
        within(ff, Session(binds={Base: engine}))
    with engine.begin() as connection:
        with pytest.raises(TypeError, match=r"pass Session\(connection\)"):
            within(ff, connection)
        kept = within(ff, Session(connection)).submit("kept")
    assert [run.execution_id async for run in ff.runs()] == [kept.execution_id]


def test_a_missing_library_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "sqlalchemy.ext.asyncio", None)
    with pytest.raises(ImportError, match="Install the sqlalchemy extra"):
        runpy.run_path(inspect.getfile(within))
