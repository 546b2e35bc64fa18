"""Reading and reserving the first rows of queues in SQLite; see ``stores.base.Take``."""

from typing import Final

import msgspec

from flowfabric.core.records import Execution, Payload
from flowfabric.stores.base import (
    BEFORE_ALL_ROWS,
    ROWS_RESERVED_MS,
    SMALL_BYTES_MAX,
    Take,
    Taken,
    readable_rows,
)
from flowfabric.stores.clock import host_clock_ms
from flowfabric.stores.keys import SEPARATOR, stored_name
from flowfabric.stores.sqlite.driver import Connection
from flowfabric.stores.sqlite.records import BY_KEY

_OF_OTHERS: Final = "SELECT 1 FROM ff_reservation WHERE scope = ?1 AND ?2 NOT IN ('', taker) AND ends_at > ?3"
_ROWS: Final = (
    "SELECT sort, id FROM ff_execution WHERE state = 'eligible' AND scope = ?1 AND (sort, id) > (?4, ?5) "
    f"AND NOT EXISTS ({_OF_OTHERS} AND (sort, id) BETWEEN (first_sort, first) AND (last_sort, last)) "
    "ORDER BY sort, id LIMIT ?6"
)
_RECORDS: Final = (
    "SELECT e.id, e.version, e.data, p.version, p.data FROM json_each(?) AS wanted "
    f"CROSS JOIN ff_execution AS e {BY_KEY['ff_execution']} ON e.key = wanted.value || 'execution' "
    f"LEFT JOIN large_record AS p {BY_KEY['large_record']} "
    "ON p.key = wanted.value || 'payload' AND length(p.data) <= ?"
)


def read_rows(connection: Connection, take: Take) -> Taken:
    """Return the first rows of a queue. Reserving them requires an open write transaction."""
    now = host_clock_ms()
    parameters = take.scope, take.taker, now
    rows = connection.rows(_ROWS, (*parameters, *(take.after or BEFORE_ALL_ROWS), take.limit))
    if take.reserves and len(rows) == take.limit:
        connection.run(
            "DELETE FROM ff_reservation WHERE ends_at NOT BETWEEN ? AND ?", (now, now + ROWS_RESERVED_MS)
        )
        connection.run(
            "REPLACE INTO ff_reservation VALUES (?, ?, ?, ?, ?, ?, ?)",
            (take.scope, take.taker, now + ROWS_RESERVED_MS, *rows[0], *rows[-1]),
        )
    return Taken(rows, [], len(connection.rows(_OF_OTHERS, parameters)))


def add_records(connection: Connection, take: Take, taken: Taken) -> Taken:
    """Prefetch the execution records and small inputs for the first rows of a queue read.

    Only the first ``take.records`` rows are considered. The records are added to ``taken``.
    """
    if members := [member for _, member in taken.rows[: take.records]]:
        names = msgspec.json.encode([stored_name(member) + SEPARATOR for member in members]).decode()
        rows = connection.rows(_RECORDS, (names, SMALL_BYTES_MAX))
        stored = [(f"{Execution.KIND}/{row[0]}", row[1], row[2]) for row in rows]
        stored += [(f"{Payload.KIND}/{row[0]}", row[3], row[4]) for row in rows]
        taken.records.extend(readable_rows(stored))
    return taken
