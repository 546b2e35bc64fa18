"""The PostgreSQL store's SQL statements, their parameters and the decoding of their rows. No I/O."""

from collections.abc import Collection, Iterable, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

import msgspec

from flowfabric.core.records import (
    Execution,
    Key,
    Payload,
)
from flowfabric.stores.base import (
    BEFORE_ALL_ROWS,
    ROWS_RESERVED_MS,
    SMALL_BYTES_MAX,
    Commit,
    Loaded,
    Take,
    Taken,
    loaded_row,
    readable_rows,
)
from flowfabric.stores.clock import STEP_BACK_MS_MAX, StoreClock
from flowfabric.stores.formats import STORE_FORMAT
from flowfabric.stores.keys import (
    prefix_bounds,
    restored_key,
    stored_key,
    stored_name,
    stored_prefix_bounds,
    stored_suffix,
)
from flowfabric.stores.log import Rewrite
from flowfabric.stores.postgres.json_rows import values_as_text
from flowfabric.stores.postgres.locks import locks_of, plan_locks
from flowfabric.stores.tables import TABLES, index_source, table_of, writes_of

_IS_CURRENT: Final = "((server_started_at, table_oid) = (pg_postmaster_start_time(), state.tableoid))"
"""An SQL condition that is true if the commit and event counters were last set on the running server.

It is false after a failover, restart or restore, until ``skip_lost_numbers`` has advanced the counters.
"""
_CLOCK_MS: Final = "floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint"

_WAITS_FOR_STANDBY: Final = (
    "current_setting('synchronous_standby_names', true) IS DISTINCT FROM '' "
    "AND coalesce(current_setting('synchronous_commit', true), '') NOT IN ('off', 'local')"
)
"""Whether commits wait for a synchronous standby, or may do so because a setting is hidden."""


class State(msgspec.Struct, frozen=True):
    """The store's clock values, with the server's time when they were read."""

    mark_ms: int
    clock_offset_ms: int
    clock_ms: int
    is_current: bool

    def now(self, clock: StoreClock) -> int:
        """Return the time that the store's clock showed when this state was read."""
        return clock.read(self.mark_ms, self.clock_offset_ms, server_ms=self.clock_ms)


class Values(list[Any]):
    """The parameter values of a statement under construction."""

    def bind(self, value: Any) -> str:
        """Append a value and return its placeholder, such as ``$3``."""
        self.append(value)
        return f"${len(self)}"


_OFFSET_COLUMNS: Final = {
    3: "clock_skew_ms",
    4: "clock_delta_ms",
    5: "clock_lead_ms",
    6: "clock_ahead_ms",
    7: "clock_moved_ms",
}
"""The name of the clock offset's column in each store format."""
_FIRST_MARKED_FORMAT: Final = 4
ANY_MEMBER: Final = "\x1e"
"""The placeholder for the member in the keys of ``load_with_latest``. No name can contain it."""


class Statements:
    """The statements that read and write the tables of one PostgreSQL schema.

    Args:
        schema: the quoted name of the schema.
        store_format: the schema's format. In an earlier format, only the statements that read work.
        fence_id: the id of the fence through which commits are sent, or 0.
    """

    def __init__(self, schema: str, *, store_format: int = STORE_FORMAT, fence_id: int = 0) -> None:
        self.schema = schema
        self.trimmed_events: Final = f"SELECT trimmed_event FROM {schema}.state"
        # Read the newest `tick` row by scanning the index backwards. Dead row versions have lower numbers, so
        # the scan never has to skip them.
        tick = f"(SELECT * FROM {schema}.tick ORDER BY number DESC LIMIT 1)"
        now = f"FROM {tick} AS tick, {schema}.state"
        later_marks = f"SELECT max(mark_ms) FROM {schema}.pending_commit WHERE mark_ms > tick.mark_ms"
        offset = _OFFSET_COLUMNS[store_format]
        has_mark = store_format >= _FIRST_MARKED_FORMAT
        is_current = f"({_IS_CURRENT} AND {schema}.has_database_mark())" if has_mark else _IS_CURRENT
        times = f"greatest(mark_ms, ({later_marks})), {offset}, {_CLOCK_MS}"
        pending = f"FROM {schema}.pending_commits(next_xid, open_xids)"
        has_pending_events = f"EXISTS (SELECT {pending} WHERE has_events OFFSET 0)"
        self._pending_flag: Final = f"SELECT NULL, NULL FROM {tick} AS tick WHERE {has_pending_events}"
        # The results of `read_state`, `last_event`, `count_commits`, `load` and `load_data` end with a
        # boolean (the last column of the last row). It is false if the counters must be advanced after a
        # failover, restart or restore.
        self.read_state: Final = f"SELECT {times}, {is_current} {now}"
        self.last_event: Final = f"SELECT last_event, {has_pending_events}, {is_current} {now}"
        self.count_commits: Final = f"SELECT number, (SELECT count(*) {pending}), {is_current} {now}"
        self.count_commits_with_horizon: Final = (
            f"SELECT * FROM {schema}.read_horizon(), ({self.count_commits}) AS counted"
        )
        self.number_pending: Final = f"SELECT {schema}.number_pending($1)"
        self.require_current: Final = (
            f"SELECT true FROM {schema}.require_current($1::text::jsonb, $2::integer)"
        )
        self.set_clock_offset: Final = f"SELECT {schema}.shift_clock($1)"
        # The weakest row lock delays no other commit, but is logged, and so waits for the standby.
        self.confirm: Final = f"SELECT id FROM {schema}.state FOR KEY SHARE"
        self.skip_lost_numbers: Final = f"SELECT {schema}.skip_lost_numbers()"
        self.skipped_events: Final = (
            f"SELECT coalesce(sum(upper(gap) - lower(gap)), 0) FROM {schema}.state, "
            "unnest(skipped_events * int8multirange(int8range(trimmed_event, NULL, '()'))) AS gap"
        )
        self.write_commit: Final = f"SELECT * FROM {schema}.{commit_function(fence_id)}($1::text::jsonb, $2)"
        self.write_commit_with_hints: Final = (
            f"SELECT * FROM {schema}.{commit_function(fence_id)}(({_change_with_hints(schema)}), $2)"
        )
        # The base leaps after a failover or a restore. Restoring only the rows rewrites the database's mark.
        self.read_era: Final = (
            f"SELECT max(version_base + mark.xmin::text::bigint) FROM {schema}.state, "
            f"{schema}.reservation AS mark WHERE scope = ''"
        )
        # Use a single statement, so that all rows come from one snapshot. The clock row is last, so that the
        # clock is read after the records.
        clock = f"SELECT NULL, ({_WAITS_FOR_STANDBY})::int, NULL, {times}, {is_current} {now}"
        parts = [
            f"SELECT key, version, data, NULL::bigint, NULL::bigint, NULL::bigint, NULL::boolean "
            f"FROM {schema}.{table} WHERE key = ANY(${number})"
            for number, table in enumerate(TABLES, 1)
        ]
        self.load: Final = " UNION ALL ".join([*parts, clock])
        latest = (
            f"ARRAY(SELECT replace(form, $7, (SELECT member FROM {schema}.index_row "
            "WHERE name = $4 AND scope = $5 ORDER BY sort DESC LIMIT 1)) FROM unnest($6::text[]) AS form)"
        )
        self.load_with_latest: Final = self.load.replace("ANY($1)", f"ANY($1::text[] || {latest})")
        # The keys are the lines of one text, because the driver checks each element of an array in Python.
        where = "key = ANY(string_to_array($1, chr(10))) AND position($2 IN data) > 0"
        self.load_data: Final = {
            table: f"SELECT ARRAY(SELECT data FROM {schema}.{table} WHERE {where}), {is_current} "
            f"FROM {schema}.state"
            for table in TABLES
        }
        parts = [
            f"SELECT key FROM {schema}.{table} WHERE key >= low AND key < high ORDER BY key LIMIT $3"
            for table in TABLES
        ]
        source = _merged(parts, "ORDER BY key LIMIT $3")
        # `octet_length` reads only a value's header, which has its size before compression.
        self.record_sizes: Final = (
            f"SELECT (SELECT octet_length(data) FROM {schema}.large_record WHERE key = wanted) "
            "FROM unnest($1::text[]) WITH ORDINALITY AS asked (wanted, number) ORDER BY number"
        )
        self.list_ranges: Final = (
            f"SELECT ARRAY({source}) FROM unnest($1::text[], $2::text[]) "
            "WITH ORDINALITY AS asked (low, high, number) ORDER BY number"
        )
        self._build_polls(schema)

    def _build_polls(self, schema: str) -> None:
        """Build the statement that reads queues, and those that begin at known heads (``heads.py``)."""
        takes = "jsonb_array_elements($1::text::jsonb) WITH ORDINALITY AS a (r, number)"
        take = "r ->> 0, (r -> 1)::bigint, r ->> 2, (r -> 3)::int, (r -> 4)::int, r ->> 5, (r -> 6)::int, $2"
        self.take = f"SELECT number, found.* FROM {takes}, {schema}.take({take}) AS found"

        def with_heads(known: str, columns: int) -> str:
            """Begin a statement whose first row has the heads and the snapshot, before further columns."""
            return (
                f"WITH seen AS MATERIALIZED (SELECT {schema}.find_heads({known}::text::jsonb) AS heads, "
                "pg_current_snapshot() AS snapshot) "
                f"SELECT heads::text, snapshot::text{', NULL' * columns} FROM seen"
            )

        self.find_heads = with_heads("$1", 0)
        self.read_from_head = (
            f"{with_heads('$7', 2)} UNION ALL SELECT NULL, NULL, found.* FROM seen, {schema}.read_from_head("
            "$1, $2::text, heads -> $2::text, ($3::bigint, $4::text), $5, $6) AS found"
        )
        self.take_from_heads = (
            f"{with_heads('$3', 7)} UNION ALL SELECT NULL, NULL, number, found.* FROM seen, {takes}, "
            f"{schema}.take({take}, heads -> (r ->> 0), snapshot) AS found WHERE heads IS NOT NULL"
        )

    def first_heads(self, index: str, limit: int) -> tuple[str, Values]:
        """Build the query for the era, the snapshot and the first row of each scope; see ``heads.py``."""
        rows = f"SELECT scope, sort, member FROM {index_source(index, self.schema)} WHERE name = $1"
        first = "ORDER BY scope, sort, member LIMIT 1"
        return (
            f"WITH RECURSIVE heads AS (({rows} {first}) UNION ALL "
            f"SELECT later.* FROM heads, LATERAL ({rows} AND scope > heads.scope {first}) AS later) "
            f"SELECT {self.schema}.current_era(), pg_current_snapshot()::text, "
            "coalesce(jsonb_object_agg(scope, jsonb_build_array(sort, member)), '{}')::text "
            "FROM (TABLE heads LIMIT $2) AS found"
        ), Values([index, limit])

    def read_index(
        self,
        index: str,
        scope: str,
        *,
        after: tuple[int, str] | None,
        upto: int | None,
        limit: int,
        descending: bool,
    ) -> tuple[str, Values]:
        """Build the query for the rows of one index scope in order."""
        after_op, upto_op, order = ("<", ">=", "DESC") if descending else (">", "<=", "ASC")
        values = Values([index, scope])
        source, where = index_source(index, self.schema), "name = $1 AND scope = $2"
        if after is not None:
            where += f" AND (sort, member) {after_op} ({values.bind(after[0])}, {values.bind(after[1])})"
        if upto is not None:
            where += f" AND sort {upto_op} {values.bind(upto)}"
        order_by = f"sort {order}, member {order} LIMIT {values.bind(limit)}"
        return f"SELECT sort, member FROM {source} WHERE {where} ORDER BY {order_by}", values

    def read_snapshot(self, indexes: Sequence[str], prefix: str, limit: int) -> tuple[str, Values]:
        """Build the query for rows of several indexes. One statement reads from one snapshot."""
        low, high = prefix_bounds(prefix)
        values = Values([low, limit])
        end = "" if high is None else f" AND scope < {values.bind(high)}"
        # The order keeps the planner from scanning the table, which is mostly finished executions.
        parts = [
            f"SELECT name, scope, sort, member FROM {index_source(index, self.schema)} "
            f"WHERE name = {values.bind(index)} AND scope >= $1{end} ORDER BY scope, sort LIMIT $2"
            for index in indexes
        ]
        return _merged(parts, "LIMIT $2"), values

    def count_index(self, index: str, scope: str, limit: int | None) -> tuple[str, Values]:
        """Build the query that counts the rows of one index scope by scanning at most ``limit`` rows."""
        source = index_source(index, self.schema)
        rows = f"SELECT 1 FROM {source} WHERE name = $1 AND scope = $2 LIMIT $3::bigint"
        return f"SELECT count(*) FROM ({rows}) AS counted", Values([index, scope, limit])

    def commit_statement(self, values: list[Any]) -> str:
        """Return the statement that takes these ``commit_values``."""
        _change, _data, *hints = values
        return self.write_commit_with_hints if hints else self.write_commit

    def index_scopes(self, index: str, prefix: str, after: str | None, limit: int) -> tuple[str, Values]:
        """Build the query for the index scopes that start with ``prefix``, using one seek per scope."""
        values = Values([index])
        low, high = prefix_bounds(prefix)
        has_cursor = after is not None and after >= low
        begin = f"scope > {values.bind(after)}" if has_cursor else f"scope >= {values.bind(low)}"
        end = "" if high is None else f" AND scope < {values.bind(high)}"
        table = index_source(index, self.schema)
        source = f"FROM {table} WHERE name = $1"
        sql = (
            "WITH RECURSIVE scopes (found) AS ("
            f"(SELECT scope {source} AND {begin}{end} ORDER BY scope LIMIT 1) UNION ALL "
            f"SELECT (SELECT scope {source} AND scope > scopes.found{end} ORDER BY scope LIMIT 1) "
            "FROM scopes WHERE scopes.found IS NOT NULL) "
            f"SELECT found FROM scopes WHERE found IS NOT NULL LIMIT {values.bind(limit)}"
        )
        return sql, values

    def list_keys(self, prefix: Key, cursor: str, limit: int) -> tuple[str, Values]:
        """Build the query for stored keys after ``cursor``. Some results may not match ``prefix``."""
        tables = (table_of(prefix),) if "/" in prefix else TABLES
        _, end = stored_prefix_bounds(prefix)
        suffix = stored_suffix(prefix)
        values = Values([cursor])
        where = "key > $1"
        if end is not None:
            where += f" AND key < {values.bind(end)}"
        if suffix:
            where += f" AND right(key, {values.bind(len(suffix))}::integer) = {values.bind(suffix)}"
        bound = values.bind(limit)
        parts = [
            f"SELECT key FROM {self.schema}.{table} WHERE {where} ORDER BY key LIMIT {bound}"
            for table in tables
        ]
        return _merged(parts, f"ORDER BY key LIMIT {bound}"), values

    def read_frames(
        self, stream: str, first: tuple[int, int], last: tuple[int, int] | None, limit: int
    ) -> tuple[str, Values]:
        """Build the query for a stream's frames from ``first`` to ``last`` inclusive."""
        values = Values([stored_name(stream), *first])
        where = "stream = $1 AND (ms, seq) >= ($2, $3)"
        if last is not None:
            where += f" AND (ms, seq) <= ({values.bind(last[0])}, {values.bind(last[1])})"
        order_by = f"ms, seq LIMIT {values.bind(limit)}"
        return f"SELECT ms, seq, data FROM {self.schema}.frame WHERE {where} ORDER BY {order_by}", values

    def read_entries(self, topics: list[str] | None, after: int, limit: int) -> tuple[str, Values]:
        """Build the query that reads event log entries. Each topic needs its own ordered index scan."""
        first = "sequence > $1 ORDER BY sequence LIMIT $2"
        if topics is None:
            return f"SELECT sequence, data FROM {self.schema}.log WHERE {first}", Values([after, limit])
        return (
            f"SELECT sequence, data FROM {self.schema}.log WHERE sequence = ANY(ARRAY("
            "SELECT DISTINCT sequence FROM unnest($3::text[]) AS wanted, LATERAL ("
            f"SELECT sequence FROM {self.schema}.log_topic WHERE topic = wanted AND {first}) AS found "
            "ORDER BY sequence LIMIT $2)) ORDER BY sequence"
        ), Values([after, limit, topics])

    def flag_pending(self, read_entries: str) -> str:
        """Extend a query of log entries by a last row without data if events are waiting for numbers."""
        return f"({read_entries}) UNION ALL {self._pending_flag}"

    def rewrite_entries(self, rewrites: list[Rewrite], trimmed: int, upto: int) -> tuple[str, Values]:
        """Build the statement that rewrites or deletes event log entries; see ``PackedLog``."""
        kept = [rewrite for rewrite in rewrites if rewrite.data is not None]
        values = Values([trimmed, upto, [rewrite.sequence for rewrite in rewrites if rewrite.data is None]])
        values += [[rewrite.sequence for rewrite in kept], [rewrite.data for rewrite in kept]]
        values.append([rewrite.sequence for rewrite in rewrites for _ in rewrite.topics])
        values.append([topic for rewrite in rewrites for topic in rewrite.topics])
        values.append([rewrite.before for rewrite in kept])
        # FOR UPDATE makes the comparison see a concurrent rewrite, which the statement's snapshot may lack.
        return (
            f"WITH unchanged AS (SELECT FROM {self.schema}.log, "
            "unnest($4::bigint[], $8::bytea[]) AS old (sequence, data) WHERE log.sequence = ANY($4) "
            "AND log.sequence = old.sequence AND log.data = old.data "
            "ORDER BY log.sequence FOR UPDATE OF log), "
            f"moved AS (UPDATE {self.schema}.state SET trimmed_event = $2 WHERE trimmed_event = $1 "
            "AND (SELECT count(*) FROM unchanged) = cardinality($4) "
            f"RETURNING id), removed AS (DELETE FROM {self.schema}.log USING moved "
            "WHERE sequence = ANY($3)), "
            f"changed AS (UPDATE {self.schema}.log SET data = kept.data FROM moved, "
            "unnest($4::bigint[], $5::bytea[]) AS kept (sequence, data) "
            "WHERE log.sequence = ANY($4) AND log.sequence = kept.sequence) "
            f"DELETE FROM {self.schema}.log_topic WHERE ctid = ANY(ARRAY(SELECT ("
            f"SELECT ctid FROM {self.schema}.log_topic WHERE topic = gone.topic AND sequence = gone.sequence"
            ") FROM moved, unnest($6::bigint[], $7::text[]) AS gone (sequence, topic)))"
        ), values


def _change_with_hints(schema: str) -> str:
    """Return a query for the change in ``$1``, extended by those hints in ``$3`` that change the index.

    The commit function refuses to remove an absent row or to add a present one, and it is part of the store
    format. The rows are looked up before their records are locked, but after these were loaded, so a commit
    that has changed them since then also causes a conflict.
    """
    found = (
        f"(SELECT true FROM {schema}.index_row "
        "WHERE name = r ->> 0 AND scope = r ->> 1 AND sort = (r -> 2)::bigint AND member = r ->> 3)"
    )
    parts = ", ".join(
        f"'{name}', coalesce(change -> '{name}', '[]') || (SELECT coalesce(jsonb_agg(r), '[]') "
        f"FROM jsonb_array_elements(hints -> {position}) AS r WHERE {found} {test})"
        for position, (name, test) in enumerate([("rows_removed", "IS NOT NULL"), ("rows_added", "IS NULL")])
    )
    given = "SELECT $1::text::jsonb AS change, $3::text::jsonb AS hints OFFSET 0"
    return f"SELECT change || jsonb_build_object({parts}) FROM ({given}) AS parsed"


def commit_function(fence_id: int) -> str:
    """Return the name of the commit function behind a fence, or without one if the id is 0."""
    return f"save_records_{fence_id}" if fence_id else "save_records"


def _merged(parts: list[str], order: str) -> str:
    """Combine several ordered queries with ``UNION ALL`` and sort the result by ``order``."""
    if len(parts) == 1:
        return parts[0]
    return f"{' UNION ALL '.join(f'({part})' for part in parts)} {order}"


# Decoding result rows


def loaded(keys: Iterable[Key], rows: Sequence[Any], clock: StoreClock) -> Loaded:
    """Decode the result of the ``load`` statement, which reads records by key."""
    *record_rows, (_, _, _, mark_ms, offset_ms, clock_ms, _) = rows
    stored = {row[0]: row[1:3] for row in record_rows}
    return Loaded(
        now=clock.read(mark_ms, offset_ms, server_ms=clock_ms),
        rows=[loaded_row(key, *stored.get(stored_key(key), ())) for key in keys],
    )


def waits_for_standby(rows: Sequence[Any]) -> bool:
    """Return whether commits waited for a standby at a ``load``. Its clock row has that as its version."""
    return bool(rows[-1][1])


def taken(rows: Sequence[Any]) -> list[Taken]:
    """Decode the result of the ``take`` statement, which reads the first rows of queues."""
    results = []
    for _, (head, *queue_rows) in groupby(rows, itemgetter(0)):
        stored = [(f"{Execution.KIND}/{row[2]}", row[3], row[4]) for row in queue_rows]
        stored += [(f"{Payload.KIND}/{row[2]}", row[5], row[6]) for row in queue_rows]
        results.append(Taken(sorted(row[1:3] for row in queue_rows), readable_rows(stored), head[1]))
    return results


def listed_keys(prefix: Key, rows: Sequence[Any]) -> list[Key]:
    """Decode the rows of ``Statements.list_keys``, keeping the keys that start with ``prefix``."""
    keys = (restored_key(name) for (name,) in rows)
    return [key for key in keys if key.startswith(prefix)]


# Encoding the arguments of the SQL functions


def take_values(takes: list[Take]) -> list[Any]:
    """Return the parameter values for the ``take`` statement, which reads the first rows of queues."""
    requests = [
        (scope, *(after or BEFORE_ALL_ROWS), limit, records, taker, reserves * ROWS_RESERVED_MS)
        for scope, after, limit, records, taker, reserves in takes
    ]
    return [values_as_text(requests), SMALL_BYTES_MAX]


def commit_values(
    commit: Commit,
    clock: StoreClock,
    lock_timeout_ms: int,
    notify: tuple[str, str] | None,
    *,
    suspects: Collection[Key] = (),
    is_borrowed: bool = False,
) -> list[Any]:
    """Return the parameter values for ``Statements.commit_statement``.

    Args:
        commit: the commit to encode.
        clock: the store's clock.
        lock_timeout_ms: the maximum time to wait for a lock.
        notify: the channel and payload of a notification.
        suspects: keys that were held recently. The commit does not wait for their locks.
        is_borrowed: whether the commit is part of an application's transaction.
    """
    writes = writes_of(commit)
    guards = plan_locks(commit, writes)
    with_data: dict[str, Sequence[tuple[Any, ...]]] = {
        # The log entries come first, because a pending commit stores only that part of the bytes.
        "entries": writes.entries,
        **writes.written,
        "frames": [(stored_name(frame.stream), frame.data, frame.ms, frame.seq) for frame in commit.appends],
    }
    parts: dict[str, Any] = {
        "versions": writes.versions,
        "locked_tables": [table for table, versions in writes.versions.items() if any(versions.values())],
        "guards": guards,
        "suspects": locks_of(suspects, writes),
        "removed": any(writes.removed.values()) and writes.removed,
        "removed_version": max((one.version for one in commit.changes if one.record is None), default=0),
        "rows_removed": writes.rows_removed,
        "rows_added": writes.rows_added,
        "entry_bytes": sum(len(entry.data) for entry in writes.entries),
        "trims": [(stored_name(trim.stream), trim.keep) for trim in commit.trims],
        "era": commit.era,
        "notify": notify,
        "is_borrowed": is_borrowed,
    }
    data = bytearray()
    for name, rows in with_data.items():
        part = parts[name] = []
        for row in rows:
            part.append((len(data) + 1, len(row[1]), row[0], *row[2:]))
            data += row[1]
    change = {name: part for name, part in parts.items() if part}
    change.update(
        clock_ms=clock.injected_ms(), step_back_ms_max=STEP_BACK_MS_MAX, lock_timeout_ms=lock_timeout_ms
    )
    hints = writes.hints_removed, writes.hints_added
    return [values_as_text(change), data, *([values_as_text(hints)] if any(hints) else [])]
