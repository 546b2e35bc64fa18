"""Synchronous functions that read and write the SQLite tables over one connection, without retries."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

from flowfabric import errors
from flowfabric.core.events import Family
from flowfabric.core.indexes import IndexRow
from flowfabric.core.records import Key, Record
from flowfabric.core.work import Frame, Trim
from flowfabric.stores.base import Commit, Conflict, Loaded, is_owned, loaded_row
from flowfabric.stores.keys import (
    owned_bounds,
    prefix_bounds,
    restored_key,
    stored_key,
    stored_keys,
    stored_name,
    stored_prefix_bounds,
    stored_suffix,
)
from flowfabric.stores.log import Rewrite, family_topics
from flowfabric.stores.notifications import notice_of
from flowfabric.stores.tables import (
    COLUMNS,
    EXECUTIONS,
    TABLE_OF,
    TABLES,
    Writes,
    index_source,
    table_of,
    writes_of,
)
lazy from flowfabric.stores.clock import StoreClock
lazy from flowfabric.stores.sqlite.driver import Connection

END: Final = b""
"""An upper bound for all text values, because SQLite sorts blobs after text."""
NOTICES_CHARS_MAX: Final = 3_500
"""The space for notices in the ``state`` row. The row must fit in the one page that every commit writes."""

BY_KEY: Final = {table: f"INDEXED BY sqlite_autoindex_{table}_1" for table in TABLES}
"""The clause for looking up several keys. SQLite would scan a table that was small at ``ANALYZE``."""

_ALL_TOPICS: Final = family_topics(list(Family))
_ALL_KEYS: Final = "(" + " UNION ALL ".join(f"SELECT key FROM {table}" for table in TABLES) + ")"

# The clock row and all records are read in one statement, so that they come from one snapshot. The unary plus
# hides a column's declared type, so that converters registered with sqlite3 do not alter the values. The
# cross join makes SQLite iterate over the requested keys and look up each record.
_LOAD: Final = "SELECT NULL, +clock_seen_ms, +clock_offset_ms FROM state" + "".join(
    f" UNION ALL SELECT +{table}.key, +version, +data "
    f"FROM json_each(?) AS wanted CROSS JOIN {table} {BY_KEY[table]} ON {table}.key = wanted.value"
    for table in TABLES
)
_CONFLICTS: Final = " UNION ALL ".join(
    "SELECT +wanted.key FROM json_each(?) AS wanted "
    f"WHERE value <> coalesce((SELECT version FROM {table} WHERE key = wanted.key), 0)"
    for table in TABLES
)


def _upsert(table: str) -> str:
    columns = ("data", *(COLUMNS if table == EXECUTIONS else ()), "version")
    names, row = ", ".join(columns), ", ".join(f"excluded.{column}" for column in columns)
    placeholders = ", ?" * len(columns)
    return (
        f"INSERT INTO {table} (key, {names}) VALUES (?{placeholders}) "
        f"ON CONFLICT (key) DO UPDATE SET ({names}) = ({row})"
    )


_UPSERTS: Final = {table: _upsert(table) for table in TABLES}


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()


class State(msgspec.Struct, frozen=True):
    """The single row of the ``state`` table."""

    last_commit: int
    last_event: int
    mark_ms: int
    clock_offset_ms: int


def read_state(connection: Connection) -> State:
    """Read the latest commit and event numbers, the latest time seen by a commit, and the clock offset."""
    ((last_commit, last_event, mark_ms, offset_ms),) = connection.rows(
        "SELECT +last_commit, +last_event, +clock_seen_ms, +clock_offset_ms FROM state"
    )
    return State(last_commit, last_event, mark_ms, offset_ms)


def read_notices(connection: Connection, after: int) -> tuple[int, list[str] | None]:
    """Return the latest commit's number, and the notices of the commits after ``after``, oldest first.

    The notices are None if some have been overwritten.
    """
    ((last_commit, text),) = connection.rows("SELECT +last_commit, +notices FROM state")
    count = last_commit - after
    *notices, _ = text.split("\n", max(count, 0))
    return last_commit, notices[::-1] if len(notices) == count else None


# Records


def load_records(connection: Connection, keys: Iterable[Key], clock: StoreClock) -> Loaded:
    """Read records and the store's time from one snapshot."""
    rows: dict[str, tuple[Key, int, Record | None]] = {}
    names: dict[str, list[str]] = {table: [] for table in TABLES}
    for key in keys:
        if (name := stored_key(key)) not in rows:
            rows[name] = key, 0, None
            names[table_of(key)].append(name)
    (_, mark_ms, offset_ms), *record_rows = connection.rows(_LOAD, list(map(_json, names.values())))
    for name, version, data in record_rows:
        rows[name] = loaded_row(rows[name][0], version, data)
    return Loaded(now=clock.read(mark_ms, offset_ms), rows=list(rows.values()))


def load_data(connection: Connection, kind: str, identities: Iterable[str], containing: bytes) -> list[bytes]:
    """Read the encoded records of one kind that contain some bytes."""
    table = TABLE_OF[kind]
    rows = connection.rows(
        f"SELECT data FROM json_each(?1) AS wanted CROSS JOIN {table} AS stored {BY_KEY[table]} "
        "ON stored.key = wanted.value WHERE ?2 IS NULL OR instr(data, ?2)",
        (_json(stored_keys(kind, identities)), containing or None),
    )
    return [data for (data,) in rows]


def list_keys(connection: Connection, prefix: Key, after: Key | None, limit: int) -> list[Key]:
    """Return the keys that start with ``prefix``, in ``key_order``. The query may scan many other keys."""
    source = table_of(prefix) if "/" in prefix else _ALL_KEYS
    suffix = stored_suffix(prefix)
    cursor, end = stored_prefix_bounds(prefix)
    if after is not None:
        cursor = max(cursor, stored_key(after))
    matches: list[Key] = []
    while len(matches) < limit:
        names = connection.rows(
            f"SELECT key FROM {source} WHERE key > ?1 AND key < ?2 "
            "AND (?3 = '' OR substr(key, -length(?3)) = ?3) ORDER BY key LIMIT ?4",
            (cursor, END if end is None else end, suffix, limit),
        )
        keys = (restored_key(name) for (name,) in names)
        matches += [key for key in keys if key.startswith(prefix)]
        if len(names) < limit:
            break
        cursor = names[-1][0]
    return matches[:limit]


def list_owned(connection: Connection, identity: str, limit: int) -> list[Key]:
    """Return the keys of the records owned by ``identity``, using one index seek per table."""
    low, high = owned_bounds(identity)
    matches: list[Key] = []
    while len(matches) < limit:
        names = connection.rows(
            f"SELECT key FROM {_ALL_KEYS} WHERE key >= ? AND key < ? ORDER BY key LIMIT ?", (low, high, limit)
        )
        keys = (restored_key(name) for (name,) in names)
        matches += [key for key in keys if is_owned(key, identity)]
        if len(names) < limit:
            break
        low = names[-1][0] + "\x00"
    return matches[:limit]


def record_sizes(connection: Connection, keys: Sequence[Key]) -> dict[Key, int]:
    """Return the sizes of large records. SQLite finds a blob's length without reading the blob."""
    rows = connection.rows(
        "SELECT +large_record.key, length(data) FROM json_each(?) AS wanted "
        f"CROSS JOIN large_record {BY_KEY['large_record']} ON large_record.key = wanted.value",
        (_json(list(map(stored_key, keys))),),
    )
    return {restored_key(name): size for name, size in rows}


# Writing


def apply_commit(
    connection: Connection, commit: Commit, clock: StoreClock, writes: Writes | None = None, notice: str = ""
) -> int:
    """Write a commit inside the open transaction and return the new version of its records.

    Raises:
        Conflict: a record no longer has the expected version. The caller must roll back.
    """
    writes, notice = writes or writes_of(commit), notice or notice_of(commit).format()
    state = read_state(connection)
    if changed := connection.rows(_CONFLICTS, list(map(_json, writes.versions.values()))):
        raise Conflict(frozenset(restored_key(name) for (name,) in changed))
    # A record's version is the number of its commit, so a version is never reused after a deletion.
    number, last_event = state.last_commit + 1, state.last_event
    for table in TABLES:
        if removed := writes.removed[table]:
            connection.run(
                f"DELETE FROM {table} {BY_KEY[table]} "
                "WHERE key IN (SELECT value FROM json_each(?) AS wanted)",
                (_json(removed),),
            )
        _many(connection, _UPSERTS[table], [(*row, number) for row in writes.written[table]])
    remove_row = "DELETE FROM index_row WHERE (name, scope, sort, member) = (?, ?, ?, ?)"
    _many(connection, remove_row, writes.rows_removed)
    _many(connection, "INSERT INTO index_row VALUES (?, ?, ?, ?)", writes.rows_added)
    if writes.hints_removed:
        connection.many(remove_row, writes.hints_removed)
    if writes.hints_added:
        connection.many("INSERT OR IGNORE INTO index_row VALUES (?, ?, ?, ?)", writes.hints_added)
    for entry in writes.entries:
        last_event += entry.events
        connection.run("INSERT INTO ff_log VALUES (?, ?)", (last_event, entry.data))
        # With OR FAIL, SQLite does not need a statement journal to undo this one statement. The whole
        # transaction is rolled back on error anyway.
        connection.run(
            "INSERT OR FAIL INTO ff_log_topic SELECT value, ? FROM json_each(?) AS wanted",
            (last_event, _json(entry.topics)),
        )
    _write_frames(connection, commit)
    connection.run(
        "UPDATE state SET last_commit = ?, last_event = ?, clock_seen_ms = ?, "
        "notices = substr(? || notices, 1, ?)",
        (
            number,
            last_event,
            clock.read(state.mark_ms, state.clock_offset_ms),
            notice + "\n",
            NOTICES_CHARS_MAX,
        ),
    )
    return number


def _many(connection: Connection, sql: str, rows: Sequence[Sequence[Any]]) -> None:
    """Execute a statement once for each parameter tuple in ``rows``.

    Raise ``StoreCorrupt`` unless the number of changed table rows equals the number of tuples.
    """
    if not rows:
        return
    changed = connection.many(sql, rows)
    if changed != len(rows):
        raise errors.StoreCorrupt(
            f"{len(rows) - changed} of {len(rows)} rows were not there, which means that an index does not "
            "match its records. Restore a backup."
        )


def _write_frames(connection: Connection, commit: Commit) -> None:
    rows = [(stored_name(frame.stream), frame.ms, frame.seq, frame.data) for frame in commit.appends]
    _many(
        connection,
        "INSERT INTO frame (stream, ms, seq, number, data) VALUES (?1, ?2, ?3, 1 + coalesce("
        "(SELECT number FROM frame WHERE stream = ?1 ORDER BY ms DESC, seq DESC LIMIT 1), 0), ?4)",
        rows,
    )
    for trim in commit.trims:
        _trim_frames(connection, trim)


def _trim_frames(connection: Connection, trim: Trim) -> None:
    """Delete a stream's oldest frames, scanning only the frames that are deleted."""
    stream = stored_name(trim.stream)
    numbers = connection.rows(
        "SELECT * FROM (SELECT number FROM frame WHERE stream = ?1 ORDER BY ms, seq LIMIT 1) UNION ALL "
        "SELECT * FROM (SELECT number FROM frame WHERE stream = ?1 ORDER BY ms DESC, seq DESC LIMIT 1)",
        (stream,),
    )
    if not numbers:
        return
    (oldest,), (newest,) = numbers
    excess = newest - oldest + 1 - trim.keep
    if excess <= 0:
        return
    if trim.keep <= 0:
        connection.run("DELETE FROM frame WHERE stream = ?", (stream,))
        return
    connection.run(
        "DELETE FROM frame WHERE stream = ?1 AND (ms, seq) < "
        "(SELECT ms, seq FROM frame WHERE stream = ?1 ORDER BY ms, seq LIMIT 1 OFFSET ?2)",
        (stream, excess),
    )


# Indexes


def read_index(
    connection: Connection,
    index: str,
    scope: str,
    *,
    after: tuple[int, str] | None,
    upto: int | None,
    limit: int,
    descending: bool,
) -> list[tuple[int, str]]:
    """Return the rows of one index scope in order."""
    after_op, upto_op, order = ("<", ">=", "DESC") if descending else (">", "<=", "ASC")
    source, where = index_source(index, "main"), "name = ? AND scope = ?"
    values: list[Any] = [index, scope]
    if after is not None:
        where += f" AND (sort, member) {after_op} (?, ?)"
        values += after
    if upto is not None:
        where += f" AND sort {upto_op} ?"
        values.append(upto)
    rows: list[tuple[int, str]] = connection.rows(
        f"SELECT sort, member FROM {source} WHERE {where} ORDER BY sort {order}, member {order} LIMIT ?",
        (*values, limit),
    )
    return rows


def read_snapshot(connection: Connection, indexes: Sequence[str], prefix: str, limit: int) -> list[IndexRow]:
    """Return rows of several indexes. They are read in one statement, and so from one snapshot."""
    low, high = prefix_bounds(prefix)
    reads = " UNION ALL ".join(
        f"SELECT name, scope, sort, member FROM {index_source(index, 'main')} "
        f"WHERE name = ?{number} AND scope >= ?1 AND scope < ?2"
        for number, index in enumerate(indexes, 4)
    )
    rows: list[IndexRow] = connection.rows(
        f"{reads} LIMIT ?3", (low, END if high is None else high, limit, *indexes)
    )
    return rows


def count_index(connection: Connection, index: str, scope: str, limit: int | None) -> int:
    """Count the rows of one index scope by scanning them, stopping at ``limit``."""
    source = index_source(index, "main")
    ((count,),) = connection.rows(
        f"SELECT count(*) FROM (SELECT 1 FROM {source} WHERE name = ? AND scope = ? LIMIT ?)",
        (index, scope, -1 if limit is None else limit),
    )
    return int(count)


def index_scopes(connection: Connection, index: str, prefix: str, after: str | None, limit: int) -> list[str]:
    """Return the index scopes that start with ``prefix``, using one seek per scope."""
    low, high = prefix_bounds(prefix)
    if after is not None:
        low = max(low, after + "\x00")
    source = index_source(index, "main")
    first = f"SELECT scope FROM {source} WHERE name = ?1 AND scope < ?3 AND scope"
    rows = connection.rows(
        f"WITH RECURSIVE scopes (scope) AS (SELECT ({first} >= ?2 ORDER BY scope LIMIT 1) UNION ALL "
        f"SELECT ({first} > scopes.scope ORDER BY scope LIMIT 1) "
        "FROM scopes WHERE scopes.scope IS NOT NULL LIMIT ?4) "
        "SELECT scope FROM scopes WHERE scope IS NOT NULL",
        (index, low, END if high is None else high, limit),
    )
    return [scope for (scope,) in rows]


# Frames and events


def read_frames(
    connection: Connection,
    stream: str,
    first: tuple[int, int],
    last: tuple[int, int] | None,
    limit: int,
) -> list[Frame]:
    """Return a stream's frames from ``first`` to ``last`` inclusive, in order."""
    where = "stream = ? AND (ms, seq) >= (?, ?)"
    values: list[Any] = [stored_name(stream), *first]
    if last is not None:
        where += " AND (ms, seq) <= (?, ?)"
        values += last
    rows = connection.rows(
        f"SELECT ms, seq, data FROM frame WHERE {where} ORDER BY ms, seq LIMIT ?", (*values, limit)
    )
    return [Frame(stream, ms, seq, data) for ms, seq, data in rows]


def read_entries(
    connection: Connection, topics: list[str] | None, after: int, limit: int
) -> list[tuple[int, bytes]]:
    """Read event log entries; see ``PackedLog.read_entries``. Each topic needs its own index scan."""
    # Each entry is looked up by itself. For a range or a list of row ids, SQLite would scan a table that was
    # small at ``ANALYZE``, and no clause forbids that.
    if topics is None:
        topics = _ALL_TOPICS
    reads = " UNION ".join(
        f"SELECT sequence FROM ff_log_topic WHERE topic = ?{number} AND sequence > ?1"
        for number in range(3, len(topics) + 3)
    )
    rows = connection.rows(
        "SELECT sequence, (SELECT data FROM ff_log WHERE sequence = wanted.sequence) "
        f"FROM ({reads} ORDER BY sequence LIMIT ?2) AS wanted",
        (after, limit, *topics),
    )
    return sorted(row for row in rows if row[1] is not None)


def last_event(connection: Connection) -> int:
    """Return the sequence number of the newest event."""
    return read_state(connection).last_event


def trimmed_events(connection: Connection) -> int:
    """Return the sequence number up to which the event log was trimmed."""
    ((trimmed,),) = connection.rows("SELECT trimmed_event FROM state")
    return int(trimmed)


def rewrite_entries(connection: Connection, rewrites: list[Rewrite], trimmed: int, upto: int) -> None:
    """Rewrite or delete event log entries in the open transaction; see ``PackedLog.rewrite_entries``."""
    if trimmed_events(connection) != trimmed:
        return
    unchanged = "SELECT 1 FROM ff_log WHERE sequence = ? AND data = ?"
    if not all(
        one.data is None or connection.rows(unchanged, (one.sequence, one.before)) for one in rewrites
    ):
        return
    for sequence, data, topics, _ in rewrites:
        if data is None:
            connection.run("DELETE FROM ff_log WHERE sequence = ?", (sequence,))
        else:
            connection.run("UPDATE ff_log SET data = ? WHERE sequence = ?", (data, sequence))
        connection.run(
            "DELETE FROM ff_log_topic WHERE sequence = ? "
            "AND topic IN (SELECT value FROM json_each(?) AS wanted)",
            (sequence, _json(topics)),
        )
    connection.run("UPDATE state SET trimmed_event = ?", (upto,))


def set_clock_offset(connection: Connection, offset_ms: int) -> None:
    """Shift the store's clock, and forget the latest time seen so that a test can set the clock back."""
    connection.run("UPDATE state SET clock_offset_ms = ?1, clock_seen_ms = 0", (offset_ms,))
