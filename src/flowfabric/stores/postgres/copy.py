"""Fencing a PostgreSQL store during a copy, so that no other process can use it.

A fence adds a row to the migrations, which stops new processes, and renames the commit function, which stops
running ones. In a source, it also renames the clock's column. That fails loads, and a commit that has waited
for the fence. A target keeps the column, because the copy's own commits read it.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import asyncpg

from flowfabric import errors
from flowfabric.stores.copy import FENCE_MIGRATION, Fence, Log, Role, parse_fence, replaced_fence
from flowfabric.stores.postgres.connections import Connections, quoted
from flowfabric.stores.postgres.records import commit_function
from flowfabric.stores.postgres.schema import applied_checksums
from flowfabric.stores.postgres.settings import Settings

_COLUMN: Final = "clock_moved_ms"
_FENCED_COLUMN: Final = "clock_fenced_ms"


class SchemaFences:
    """The access to the fence of a PostgreSQL schema; see ``Fences``."""

    def __init__(self, settings: Settings) -> None:
        self.label = settings.label
        self._settings = settings
        self._schema = quoted(settings.schema)

    async def read(self) -> Fence | None:
        async with self._connection() as connection:
            return await self._fence(connection)

    async def stamp(self) -> str:
        pending = f"SELECT count(*) FROM {self._schema}.pending_commit"
        async with self._connection() as connection:
            return str(
                await connection.fetchval(f"SELECT max(number) + ({pending}) FROM {self._schema}.tick")
            )

    async def place(self, fence: Fence, replacing: Fence | None = None) -> bool:
        schema = self._schema
        async with self._connection() as connection, self._transaction(connection):
            present = await self._fence(connection)
            if present != replacing:
                return present == fence
            await self._rename_function(connection, 0 if present is None else present.id, fence.id)
            if fence.role is Role.SOURCE:
                await connection.execute(f"ALTER TABLE {schema}.state RENAME {_COLUMN} TO {_FENCED_COLUMN}")
            await connection.execute(
                f"INSERT INTO {schema}.migration (number, name, checksum) "
                "VALUES ($1, 'fence of flowfabric copy', $2) "
                "ON CONFLICT (number) DO UPDATE SET checksum = $2",
                FENCE_MIGRATION,
                fence.text,
            )
        return True

    async def lift(self, fence: Fence) -> None:
        schema = self._schema
        async with self._connection() as connection, self._transaction(connection):
            if await self._fence(connection) != fence:
                return
            await self._rename_function(connection, fence.id, 0)
            if fence.role is Role.SOURCE:
                await connection.execute(f"ALTER TABLE {schema}.state RENAME {_FENCED_COLUMN} TO {_COLUMN}")
            await connection.execute(f"DELETE FROM {schema}.migration WHERE number = $1", FENCE_MIGRATION)

    async def write_log(self, fence: Fence, log: Log) -> None:
        schema = self._schema
        async with self._connection() as connection:
            async with self._transaction(connection, behind=fence):
                await connection.execute(f"TRUNCATE {schema}.log, {schema}.log_topic")
            async for page in log.pages():
                async with self._transaction(connection, behind=fence):
                    await connection.execute(
                        f"WITH entries AS (INSERT INTO {schema}.log "
                        "SELECT * FROM unnest($1::bigint[], $2::bytea[])) "
                        f"INSERT INTO {schema}.log_topic SELECT * FROM unnest($3::text[], $4::bigint[])",
                        [entry.sequence for entry in page],
                        [entry.data for entry in page],
                        [topic for entry in page for topic in entry.topics],
                        [entry.sequence for entry in page for _ in entry.topics],
                    )
            async with self._transaction(connection, behind=fence):
                await connection.execute(
                    f"UPDATE {schema}.tick SET number = number + 1, last_event = $1, mark_ms = $2",
                    log.last,
                    log.now,
                )
                gaps = ",".join(f"({after},{upto}]" for after, upto in log.skipped)
                await connection.execute(
                    f"UPDATE {schema}.state SET trimmed_event = $1, "
                    "skipped_events = $2::text::int8multirange",
                    log.trimmed,
                    f"{{{gaps}}}",
                )

    async def _fence(self, connection: Any) -> Fence | None:
        text = (await applied_checksums(connection, self._settings)).get(FENCE_MIGRATION)
        return None if text is None else parse_fence(text)

    async def _rename_function(self, connection: Any, old_id: int, new_id: int) -> None:
        old, new = commit_function(old_id), commit_function(new_id)
        await connection.execute(f"ALTER FUNCTION {self._schema}.{old} RENAME TO {new}")

    @asynccontextmanager
    async def _connection(self) -> AsyncIterator[Any]:
        async with Connections(self._settings) as connections, connections.use() as connection:
            yield connection

    @asynccontextmanager
    async def _transaction(self, connection: Any, *, behind: Fence | None = None) -> AsyncIterator[None]:
        """Run a block alone: every commit, also in an application's open transaction, holds ``state``."""
        try:
            async with connection.transaction(isolation="read_committed"):
                await connection.execute(
                    f"SET LOCAL lock_timeout = {self._settings.lock_timeout_ms}; "
                    f"LOCK TABLE {self._schema}.state"
                )
                if behind is not None and await self._fence(connection) != behind:
                    raise replaced_fence(self.label)
                yield
        except asyncpg.InsufficientPrivilegeError as error:
            raise errors.StoreUnusable(
                f"this role may not fence {self.label}. Run `flowfabric copy` as the role that owns the "
                "schema."
            ) from error
