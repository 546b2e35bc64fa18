"""A view of the PostgreSQL store that works inside a transaction on the application's own connection.

Invariants:

- The transaction locks only the keys that its commits change or rely on, until it ends. Its events get their
  numbers after it has committed, so the event log does not wait for it.
- All statements run after a savepoint. Rolling back to it also releases these locks, so a rejected command
  does not block other processes.
- The transaction's settings are unchanged, except for the idle timeout described below.
- Other processes are notified with NOTIFY, which the server sends when the transaction commits. A transaction
  that has used NOTIFY cannot be prepared, so after ``tpc_begin`` other processes rely on polling, once per
  second.
- An abandoned transaction would hold its keys forever. The server therefore aborts it after it has been idle
  for ``IDLE_MS_MAX``, unless the session has its own idle timeout.

Isolation levels above READ COMMITTED also work. Every load is followed by an attempt to lock its keys, which
the server refuses if one of them was written after the transaction's snapshot. So even a refusal, which
commits nothing, is never based on an outdated record.

Besides the runs and keys that it uses, an open transaction delays changes to their lane's state and their
handler's declaration, and after a signal, rotations of signing keys. If it is the store's first use after a
restart, failover or restore, every other process waits for it. A call draws from a sequence, which changes
``lastval()``. With ``synchronous_commit = off``, a crash may lose the rows and the run together.
"""

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from flowfabric import errors
from flowfabric.core.records import Key
from flowfabric.stores.base import Commit, Conflict, Loaded, is_owned
from flowfabric.stores.clock import StoreClock
from flowfabric.stores.keys import owned_bounds, restored_key, stored_key
from flowfabric.stores.notifications import notice_of
from flowfabric.stores.postgres import records
from flowfabric.stores.postgres.adapters import Client
from flowfabric.stores.postgres.connections import quoted
from flowfabric.stores.postgres.errors import server_error
from flowfabric.stores.postgres.json_rows import (
    BIGINT,
    DATA,
    TEXT,
    TEXTS,
    as_json_statement,
    rows_of_text,
    values_as_text,
)
from flowfabric.stores.postgres.notifications import channel_of
from flowfabric.stores.postgres.records import State, Statements
from flowfabric.stores.postgres.schema import MIGRATIONS, created_at, has_own_functions, renamed_schema
from flowfabric.stores.postgres.settings import Settings
from flowfabric.stores.tables import TABLES, by_table, table_of

SAVEPOINT: Final = "flowfabric"

IDLE_MS_MAX: Final = 60_000

_LOADED: Final = ("key", "version", "data", "mark_ms", "offset_ms", "clock_ms", "is_current")
_STATE: Final = ("mark_ms", "offset_ms", "clock_ms", "is_current")
_COMMITTED: Final = ("conflicts", "held", "mark_ms", "offset_ms", "clock_ms", "version", "has_notified")

_FAILED: Final = ("25P01", "25P02")
"""The SQLSTATEs for "no active transaction" and "transaction has already failed"."""
_OUTDATED: Final = ("40001", "40P01")
"""The SQLSTATEs for a serialisation failure and a deadlock."""
_LOCKED: Final = "55P03"


class BorrowedDatabase:
    """A view of the PostgreSQL store that works inside the application's own transaction.

    Args:
        client: the adapter for the application's connection.
        connection_id: the ``id()`` of that connection.
        settings: the store's connection settings.
        clock: the store's clock.
        created: the store's ``schema.created_at``, or None if the store is not open.
    """

    def __init__(
        self, client: Client, connection_id: int, settings: Settings, clock: StoreClock, created: str | None
    ) -> None:
        self._created = created
        self.connection_id = connection_id
        self.is_awaited = client.is_awaited
        self._client = client
        self._settings = settings
        self._clock = clock
        self._statements = Statements(quoted(settings.schema))
        self._lock_timeout_ms = 0
        self._idle_timeout_ms = 0
        self._has_snapshot = self._waits_for_standby = False

    async def begin(self) -> None:
        with self._translate_errors():
            if not self._client.is_transactional():
                raise errors.TransactionRequired(
                    "the connection is in autocommit mode and has no open transaction. Begin a "
                    "transaction, for example with `connection.transaction()`, and make this call inside "
                    "it."
                )
            await self._client.run(f"SAVEPOINT {SAVEPOINT}")
        try:
            await self._require_store()
        except BaseException:
            # Ignore a failure of the rollback, because the original error is more informative.
            with suppress(errors.FlowFabricError):
                await self.undo()
            raise

    async def keep(self) -> None:
        with self._translate_errors():
            await self._client.run(
                f"SET LOCAL idle_in_transaction_session_timeout = {self._idle_timeout_ms or IDLE_MS_MAX}",
                f"RELEASE SAVEPOINT {SAVEPOINT}",
            )

    async def undo(self) -> None:
        with self._translate_errors():
            await self._client.run(f"ROLLBACK TO SAVEPOINT {SAVEPOINT}", f"RELEASE SAVEPOINT {SAVEPOINT}")

    async def now(self) -> int:
        [row] = await self._rows(self._statements.read_state, (), _STATE, [])
        return State(*row).now(self._clock)

    async def load(self, keys: Iterable[Key]) -> Loaded:
        wanted = dict.fromkeys(keys)
        rows = await self._rows(self._statements.load, [TEXTS] * len(TABLES), _LOADED, by_table(wanted))
        rows.sort(key=lambda row: row[0] is None)  # the clock row has no key and must come last
        loaded = records.loaded(wanted, rows, self._clock)
        self._waits_for_standby = records.waits_for_standby(rows)
        if self._has_snapshot and wanted:
            versions: dict[str, dict[str, int]] = {table: {} for table in TABLES}
            for key, version, _ in loaded.rows:
                versions[table_of(key)][stored_key(key)] = version
            values = [values_as_text(versions), self._lock_timeout_ms]
            await self._rows(self._statements.require_current, (TEXT, TEXT), ("is_current",), values)
        return loaded

    async def read_index(
        self,
        index: str,
        scope: str,
        *,
        after: tuple[int, str] | None = None,
        upto: int | None = None,
        limit: int,
        descending: bool = False,
    ) -> list[tuple[int, str]]:
        sql, values = self._statements.read_index(
            index, scope, after=after, upto=upto, limit=limit, descending=descending
        )
        types = (TEXT, TEXT, *((BIGINT, TEXT) if after else ()), *(() if upto is None else (BIGINT,)), BIGINT)
        rows = await self._rows(sql, types, ("sort", "member"), values)
        return [(sort, member) for sort, member in rows]

    async def list_owned(self, identity: str, *, limit: int = 100) -> list[Key]:
        low, high = owned_bounds(identity)
        owned: list[Key] = []
        while True:
            [[names]] = await self._rows(
                self._statements.list_ranges, (TEXTS, TEXTS, BIGINT), ("names",), [[low], [high], limit]
            )
            owned += [key for key in map(restored_key, names) if is_owned(key, identity)]
            if len(owned) >= limit or len(names) < limit:
                return owned[:limit]
            low = names[-1] + "\x01"

    async def commit(self, commit: Commit) -> int:
        notifies = self._settings.listen and not self._client.will_be_prepared()
        notify = (channel_of(self._settings.schema), notice_of(commit).format()) if notifies else None
        values = records.commit_values(commit, self._clock, self._lock_timeout_ms, notify, is_borrowed=True)
        [[conflicts, *_, version, _]] = await self._rows(
            self._statements.commit_statement(values), (TEXT, DATA, TEXT), _COMMITTED, values
        )
        if conflicts:
            raise Conflict(frozenset(restored_key(name) for name in conflicts))
        return int(version)

    async def confirm(self, shard: int) -> None:
        """Make the application's commit wait for the standby, even if the transaction writes nothing else."""
        if self._waits_for_standby:
            with self._translate_errors():
                await self._client.run(f"SAVEPOINT {SAVEPOINT}", self._statements.confirm)
            await self.undo()  # The lock is released, but remains in the write-ahead log.

    async def _rows(
        self, sql: str, types: Iterable[str], columns: tuple[str, ...], values: list[Any]
    ) -> list[list[Any]]:
        text = await self._fetch_text(as_json_statement(sql, tuple(types), columns), values_as_text(values))
        return rows_of_text(text, columns.index("data") if "data" in columns else None)

    async def _fetch_text(self, sql: str, value: str) -> str:
        with self._translate_errors():
            return await self._client.text(sql, value)

    async def _require_store(self) -> None:
        """Reject a connection to another database, or to a schema that is not migrated to this version."""
        text = await self._fetch_text(
            "SELECT jsonb_build_array(jsonb_build_array(current_database(), "
            "(SELECT setting::bigint FROM pg_catalog.pg_settings WHERE name = 'lock_timeout'), "
            "(SELECT setting::bigint FROM pg_catalog.pg_settings "
            "WHERE name = 'idle_in_transaction_session_timeout'), to_regclass(%s) IS NOT NULL, "
            "current_setting('transaction_isolation') IN ('repeatable read', 'serializable')))::text",
            f"{self._statements.schema}.migration",
        )
        [[database, own_ms, self._idle_timeout_ms, has_tables, self._has_snapshot]] = json.loads(text)
        # Wait for a lock no longer than the transaction or the store itself would.
        self._lock_timeout_ms = min(own_ms or self._settings.lock_timeout_ms, self._settings.lock_timeout_ms)
        expected = _database_of(self._settings)
        if expected is not None and expected != database:
            raise errors.UnusableConnection(
                f"the connection's database is {database!r}, but the store is {self._settings.label}. "
                "Connect to the store's database."
            )
        if not has_tables or await self._applied() != [(step.number, step.checksum) for step in MIGRATIONS]:
            raise errors.UnusableConnection(
                f"the connection's database {database!r} has no schema {self._settings.schema!r} of this "
                "version of FlowFabric. Connect to the store's database, or run `flowfabric migrate`."
            )

    async def _applied(self) -> list[tuple[int, str]]:
        """Return the applied migrations' numbers and checksums. Reject a renamed schema or another store."""
        schema = self._statements.schema
        facts = f"{has_own_functions('$1')}, {created_at(schema)}"
        sql = f"SELECT number, checksum, {facts} FROM {schema}.migration"
        columns = ("number", "checksum", "is_own", "created")
        rows = await self._rows(sql, (TEXT,), columns, [self._settings.schema])
        for _, _, is_own, created in rows[:1]:
            if not is_own:
                raise renamed_schema(self._settings)
            if self._created not in (None, created):
                raise errors.UnusableConnection(
                    f"the connection leads to another store than {self._settings.label}, although the names "
                    "are the same. Connect to the store's server and database."
                )
        return sorted((number, checksum) for number, checksum, *_ in rows)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Translate the driver's exceptions to FlowFabric errors."""
        try:
            yield
        except self._client.error_types as error:
            raise _transaction_error(error, self._settings) from error


def _database_of(settings: Settings) -> str | None:
    """Return the database name in the store's URL, or None if the URL has no database name.

    Also return None if the URL points to a pooler, because the name may then be an alias.
    """
    if settings.pooler:
        return None
    return settings.link(settings.url).driver_parameters.get("dbname")


def _transaction_error(error: BaseException, settings: Settings) -> errors.FlowFabricError:
    """Translate a driver exception raised inside the application's transaction."""
    state = getattr(error, "sqlstate", None)
    if state in _FAILED:
        return errors.TransactionRequired(
            f"the connection's transaction cannot continue (SQLSTATE {state}), because an earlier "
            "statement in it failed. Roll it back and begin a new transaction."
        )
    if state in _OUTDATED:
        return errors.TransactionOutdated(
            f"{settings.label}: this transaction conflicts with a concurrent write (SQLSTATE {state}). "
            "Roll it back and run all of it again. To make this rare, use READ COMMITTED and submit at "
            "the end of the transaction."
        )
    if state == _LOCKED:
        return errors.StoreTimeout(
            f"{settings.label}: another transaction held the lock on a record for too long. Nothing was "
            "submitted: roll back and try again."
        )
    if state is None:
        return errors.StoreUnreachable(
            f"the connection to {settings.label} failed ({type(error).__name__}). Check whether its "
            "transaction was committed."
        )
    return server_error(error, settings.label)
