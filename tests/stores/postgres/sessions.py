"""An application's own transactions on a store's database, without an engine."""

import asyncio
from contextlib import asynccontextmanager

import asyncpg


@asynccontextmanager
async def transaction(store, *commits, isolation="read_committed"):
    """Keep a transaction with these commits open during the block, and commit it unless the block fails."""
    connection = await asyncpg.connect(store.settings.url)
    try:
        async with connection.transaction(isolation=isolation):
            borrowed = store.borrow(connection)
            await borrowed.begin()
            for commit in commits:
                await borrowed.commit(commit)
            await borrowed.keep()
            yield borrowed
    finally:
        await connection.close()


async def until_blocked(connection):
    """Return as soon as another session waits for a lock that this connection holds."""
    waiting = "SELECT EXISTS (SELECT FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid)))"
    async with asyncio.timeout(60):
        while not await connection.fetchval(waiting):
            await asyncio.sleep(0.002)
