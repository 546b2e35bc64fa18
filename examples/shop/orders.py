"""Three ways to save an order together with its run. A real shop needs only the way for its store.

To stay short, each opens a connection and creates the table; keep a pool and use migrations instead.
"""

from contextlib import asynccontextmanager, closing

import apsw

CREATE = "CREATE TABLE IF NOT EXISTS example_orders (id TEXT PRIMARY KEY, item TEXT)"
INSERT = "INSERT INTO example_orders VALUES (:id, :item) ON CONFLICT DO NOTHING"


def save_order(ff, handler, order_id, item):
    """Return an async context manager that commits on exit, and rolls back if its block raises."""
    save = {"postgresql": in_postgres, "sqlite": in_sqlite}.get(ff.url.partition(":")[0], after_commit)
    return save(ff, handler, order_id, item)


@asynccontextmanager
async def in_postgres(ff, handler, order_id, item):
    from sqlalchemy import NullPool, make_url, text
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    from flowfabric.integrations.sqlalchemy import within

    url = make_url(ff.url).difference_update_query(["schema", "durability"])
    engine = create_async_engine(url.set(drivername="postgresql+asyncpg"), poolclass=NullPool)
    async with engine.begin() as connection:
        await connection.execute(text(CREATE))

    async with AsyncSession(engine) as session, session.begin():
        await session.execute(text(INSERT), {"id": order_id, "item": item})
        transaction = await within(ff, session)
        await transaction.submit(handler, item, idempotency_key=order_id)
        yield


@asynccontextmanager
async def in_sqlite(ff, handler, order_id, item):
    with closing(apsw.Connection(ff.url.removeprefix("sqlite:///").partition("?")[0])) as connection:
        connection.set_busy_timeout(5_000)
        connection.execute(CREATE)
        connection.execute("BEGIN IMMEDIATE")
        connection.execute(INSERT, {"id": order_id, "item": item})
        ff.within(connection).submit(handler, item, idempotency_key=order_id)
        yield
        connection.execute("COMMIT")


@asynccontextmanager
async def after_commit(ff, handler, order_id, item):
    """Submit after the commit, for Valkey and servers. After a crash, the client repeats its PUT."""
    with closing(apsw.Connection("orders.db")) as connection, connection:
        connection.execute(CREATE)
        connection.execute(INSERT, {"id": order_id, "item": item})
        yield
    await ff.submit(handler, item, idempotency_key=order_id)
