"""The table layout shared by SQLite and PostgreSQL, and the mapping of a commit to table rows.

An execution is one row: an encoded record that only Python reads, plus columns for its indexes, so a state
transition is a single update. Its input and result have separate rows, so that updates do not copy them.
All other index rows are in ``index_row``.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from flowfabric.core import indexes
from flowfabric.core.indexes import IndexRow
from flowfabric.core.records import RECORD_TYPES, Execution, Key, encode_record
from flowfabric.stores.base import Commit
from flowfabric.stores.keys import stored_key
from flowfabric.stores.log import Entry, entries_of

EXECUTIONS: Final = "ff_execution"
TABLES: Final = ("record", "large_record", EXECUTIONS)
TABLE_OF: Final = {kind: TABLES[record_type.LARGE] for kind, record_type in RECORD_TYPES.items()} | {
    Execution.KIND: EXECUTIONS
}
COLUMNS: Final = (
    *("id", "state", "scope", "sort", "lane", "worker", "lease_expires_at"),
    *("due_at", "retention", "retention_from"),
)
"""The columns of the execution table, other than its first three: ``key``, ``version`` and ``data``."""

_STATES: Final = frozenset({indexes.ELIGIBLE, indexes.DELAYED, indexes.BLOCKED, indexes.TERMINAL})
_IN_COLUMNS: Final = {
    **{state: ("scope", "sort", f"state = '{state}'") for state in _STATES},
    indexes.ACTIVE: ("lane", "lease_expires_at", "lane IS NOT NULL"),
    indexes.WORKER_LEASES: ("worker", "lease_expires_at", "worker IS NOT NULL"),
    indexes.DUE_EXECUTION: ("''", "due_at", "due_at IS NOT NULL"),
    indexes.RETENTION: ("retention", "retention_from", "retention IS NOT NULL"),
}
"""The indexes that are stored as columns of the execution table.

Each index name maps to the column that groups the rows, the column that sorts them, and the SQL condition
that selects them.
"""
_WRITTEN_APART: Final = frozenset({*_IN_COLUMNS, indexes.TURNS})

MOVE_EXECUTIONS: Final = """
UPDATE {schema}.index_row SET name = 'flow_retention' WHERE name = 'retention' AND scope = 'flow';
INSERT INTO {schema}.ff_execution
SELECT key, version, data, derived.* FROM (
    SELECT member,
        max(name) FILTER (WHERE name IN ('eligible', 'delayed', 'blocked', 'terminal')) AS state,
        max(scope) FILTER (WHERE name IN ('eligible', 'delayed', 'blocked', 'terminal')) AS scope,
        max(sort) FILTER (WHERE name IN ('eligible', 'delayed', 'blocked', 'terminal')) AS sort,
        max(scope) FILTER (WHERE name = 'active') AS lane,
        max(scope) FILTER (WHERE name = 'worker_leases') AS worker,
        max(sort) FILTER (WHERE name = 'active') AS lease_expires_at,
        min(sort) FILTER (WHERE name LIKE 'due%') AS due_at,
        max(scope) FILTER (WHERE name = 'retention') AS retention,
        max(sort) FILTER (WHERE name = 'retention') AS retention_from
    FROM {schema}.index_row WHERE name IN ({moved}) GROUP BY member
) AS derived CROSS JOIN {schema}.record
WHERE key = substr(member, length(member) - 35) || '\x1f' || substr(member, 1, length(member) - 36)
    || '\x1fexecution'
ORDER BY key;
INSERT INTO {schema}.ff_execution (key, version, data)
SELECT key, version, data FROM {schema}.record WHERE key LIKE '%\x1fexecution'
AND NOT EXISTS (SELECT 1 FROM {schema}.ff_execution AS moved WHERE moved.key = record.key);
DELETE FROM {schema}.record WHERE key LIKE '%\x1fexecution';
DELETE FROM {schema}.index_row WHERE name IN ({moved});
""".replace(
    "{moved}",
    "'eligible', 'delayed', 'blocked', 'terminal', 'active', 'worker_leases', 'retention', "
    "'due_delay', 'due_lease', 'due_reclaim', 'due_attempt', 'due_deadline'",
)
"""The migration SQL that merges each format 1 execution and its index rows into one table row.

Stores record its checksum, so it must never change.
"""


class Writes(NamedTuple):
    """A commit encoded as table rows. The encoding is done before any lock is taken.

    Keys are encoded with ``stored_key``. ``versions``, ``written`` and ``removed`` are grouped by table name.
    """

    versions: dict[str, dict[str, int]]
    written: dict[str, list[tuple[Any, ...]]]
    """The rows to upsert in each table: key and data, followed by ``COLUMNS`` for an execution."""
    removed: dict[str, list[str]]
    rows_removed: list[IndexRow]
    rows_added: list[IndexRow]
    hints_removed: list[IndexRow]
    """The rows of ``TURNS`` to delete if they exist."""
    hints_added: list[IndexRow]
    """The rows of ``TURNS`` to insert unless they exist."""
    entries: list[Entry]


def writes_of(commit: Commit) -> Writes:
    """Encode a commit as rows, grouped by table."""
    versions: dict[str, dict[str, int]] = {table: {} for table in TABLES}
    written: dict[str, list[tuple[Any, ...]]] = {table: [] for table in TABLES}
    removed: dict[str, list[str]] = {table: [] for table in TABLES}
    for key, version in commit.relied_on:
        versions[table_of(key)][stored_key(key)] = version
    for change in commit.changes:
        name, record = stored_key(change.key), change.record
        table = table_of(change.key) if record is None else TABLE_OF[record.KIND]
        versions[table][name] = change.version
        if record is None:
            removed[table].append(name)
        elif type(record) is Execution:
            written[table].append(_row(name, record, change.rows or indexes.index_rows(record)))
        else:
            written[table].append((name, encode_record(record)))
    hints_added = {row for row in commit.rows_added if row[0] == indexes.TURNS}
    hints_removed = {row for row in commit.rows_removed if row[0] == indexes.TURNS} - hints_added
    return Writes(
        versions,
        written,
        removed,
        [row for row in commit.rows_removed if row[0] not in _WRITTEN_APART],
        [row for row in commit.rows_added if row[0] not in _WRITTEN_APART],
        sorted(hints_removed),
        sorted(hints_added),
        entries_of(commit.events),
    )


def _row(name: str, execution: Execution, rows: Iterable[IndexRow]) -> tuple[Any, ...]:
    state = queue = order = lane = worker = expires_at = due_at = retention = retention_from = None
    for index, scope, sort, _ in rows:
        if index in _STATES:
            state, queue, order = index, scope, sort
        elif index == indexes.ACTIVE:
            lane, expires_at = scope, sort
        elif index == indexes.WORKER_LEASES:
            worker = scope
        elif index == indexes.DUE_EXECUTION:
            due_at = sort
        elif index == indexes.RETENTION:
            retention, retention_from = scope, sort
    data, member = encode_record(execution), execution.execution_id
    return (
        name,
        data,
        member,
        state,
        queue,
        order,
        lane,
        worker,
        expires_at,
        due_at,
        retention,
        retention_from,
    )


def table_of(key: Key) -> str:
    """Return the name of the table that holds a record."""
    return TABLE_OF.get(key.partition("/")[0], TABLES[0])


def by_table(keys: Iterable[Key]) -> list[list[str]]:
    """Return the stored forms of the keys, as one list for each table in ``TABLES``."""
    grouped: dict[str, list[str]] = {table: [] for table in TABLES}
    for key in keys:
        grouped[table_of(key)].append(stored_key(key))
    return list(grouped.values())


def index_source(index: str, schema: str) -> str:
    """Return a ``FROM`` item that provides an index's name, scope, sort and member columns."""
    if index not in _IN_COLUMNS:
        return f"{schema}.index_row"
    scope_column, sort_column, where = _IN_COLUMNS[index]
    columns = f"'{index}' AS name, {scope_column} AS scope, {sort_column} AS sort, id AS member"
    return f"(SELECT {columns} FROM {schema}.ff_execution WHERE {where}) AS index_row"
