"""Reads of the polled indexes that skip the dead entries which an old snapshot keeps at their start.

The *head* of a scope is its first row. A row that is live now either had its position at an earlier read,
and so is not before that read's head, or got it from a transaction that had not ended then. Rows store that
transaction's id, so one statement finds the new head and reads from there, with the result of a plain read.

The search and the read are one statement, because a row could move forward between two. The first heads come
from a plain read, so rows from before an upgrade or a restore need no valid writer. Every search compares the
era, because a failover or a restore reuses transaction ids.
"""

import math
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from flowfabric import errors
from flowfabric.core import indexes
from flowfabric.stores.base import BEFORE_ALL_ROWS, Take, Taken
from flowfabric.stores.postgres import records
from flowfabric.stores.postgres.json_rows import values_as_text

type Fetch = Callable[[str, list[Any]], Awaitable[list[Any]]]

Position = tuple[int, str]

POLLED: Final = frozenset(
    {indexes.ELIGIBLE, indexes.RETENTION, indexes.FLOW_RETENTION, indexes.RETENTION_RECHECK}
    | {indexes.SCHEDULE_CLOCK}
    | {name for name in indexes.NAMES if name.startswith("due_")}
)
"""The indexes whose rows store their writer; see ``write_rows`` in ``commits.sql``."""

CHECK_S: Final = 5
"""The minimum time between two checks for an old snapshot."""
OLD_TRANSACTIONS: Final = 100
"""A snapshot is old if it was already this many transactions behind at the previous check, if any."""
SCOPES_MAX: Final = 10_000
"""The number of scopes above which an index gets plain reads until the old snapshot ends."""

_SORT_MAX: Final = 2**63 - 1
_decode_heads: Final = msgspec.json.Decoder(dict[str, Position]).decode


class _Known(msgspec.Struct):
    """Lower bounds for the rows of one index whose writers had ended in ``snapshot``.

    A scope that is not in ``heads`` has no such rows.
    """

    index: str
    era: str
    snapshot: str
    heads: dict[str, Position]


class Heads:
    """The heads that one store and its views have seen while the server has an old snapshot.

    Each read returns None if the caller must make a plain read instead.
    """

    def __init__(self, statements: records.Statements) -> None:
        self.followed: set[str] = set()
        """The indexes to read through this object. It is empty unless there is an old snapshot."""
        self.reads = 0
        """The number of reads that began at known heads."""
        self.check_at = -math.inf
        """The monotonic time from which a poll should also read the horizon."""
        self._statements = statements
        self._known: dict[str, _Known] = {}
        self._newest_xid = math.inf

    def forget(self) -> None:
        """Go back to plain reads."""
        self.followed, self._known = set(), {}

    def note_horizon(self, oldest_xid: int, newest_xid: int) -> None:
        """Start or stop following the heads, given the oldest transaction whose dead rows are kept."""
        if min(self._newest_xid, newest_xid) - oldest_xid < OLD_TRANSACTIONS:
            self.forget()
        elif not self.followed:
            self.followed, self._known = set(POLLED), {}
        self._newest_xid, self.check_at = newest_xid, time.monotonic() + CHECK_S

    async def read_index(
        self, fetch: Fetch, index: str, scope: str, *, after: Position | None, upto: int | None, limit: int
    ) -> list[Position] | None:
        if (known := await self._recall(fetch, index)) is None:
            return None
        # Text cannot contain a zero byte, so this is the next position after the cursor.
        lowest = BEFORE_ALL_ROWS if after is None else (after[0], after[1] + "\x01")
        values = [index, scope, *lowest, _SORT_MAX if upto is None else upto, limit]
        found = await self._read(fetch, known, [scope], self._statements.read_from_head, values)
        return None if found is None else [(sort, member) for sort, member in found[1]]

    async def index_scopes(
        self, fetch: Fetch, index: str, prefix: str, *, after: str | None, limit: int
    ) -> list[str] | None:
        def listed(heads: dict[str, Position]) -> list[str]:
            return sorted(one for one in heads if one.startswith(prefix) and (after is None or one > after))

        count = limit + 1
        while (known := await self._recall(fetch, index)) is not None:
            candidates = listed(known.heads)
            found = await self._read(fetch, known, candidates[:count], self._statements.find_heads, [])
            if found is None:
                break
            scopes = listed(found[0])
            if len(candidates) <= count or sum(scope < candidates[count] for scope in scopes) >= limit:
                return scopes[:limit]
            count *= 2  # Too many of the candidates have become empty to fill the page.
        return None

    async def take(self, fetch: Fetch, takes: list[Take]) -> list[Taken] | None:
        if (known := await self._recall(fetch, indexes.ELIGIBLE)) is None:
            return None
        scopes, values = [take.scope for take in takes], records.take_values(takes)
        found = await self._read(fetch, known, scopes, self._statements.take_from_heads, values)
        return None if found is None else records.taken(found[1])

    async def _recall(self, fetch: Fetch, index: str) -> _Known | None:
        """Return the known heads of an index. The first ones come from a plain read."""
        if index not in self._known:
            ((era, snapshot, text),) = await fetch(*self._statements.first_heads(index, SCOPES_MAX + 1))
            heads = _decode_heads(text)
            if len(heads) > SCOPES_MAX:
                self.followed.discard(index)
            elif era is not None:
                self._known.setdefault(index, _Known(index, era, snapshot, heads))
        return self._known.get(index)

    async def _read(
        self, fetch: Fetch, known: _Known, scopes: list[str], sql: str, values: list[Any]
    ) -> tuple[dict[str, Position], list[Any]] | None:
        """Run a statement that finds the heads of ``scopes``, and return the heads and its other rows."""
        asked = {scope: known.heads[scope] for scope in scopes if scope in known.heads}
        sent = msgspec.structs.replace(known, heads=asked)
        try:
            (text, snapshot, *_), *rows = await fetch(sql, [*values, values_as_text(sent)])
        except errors.StoreTimeout:
            # The next search would have even more rows to pass.
            self._known.pop(known.index, None)
            raise
        if text is None:
            self._known.pop(known.index, None)
            return None
        self.reads += 1
        heads = _decode_heads(text)
        # A late reply to a concurrent read may have set the snapshot back. This reply then lacks the rows
        # that were written between that snapshot and the one that was sent.
        if _order(known.snapshot) >= _order(sent.snapshot):
            known.snapshot = snapshot
            for scope in scopes:
                known.heads.pop(scope, None)
            for scope, head in heads.items():
                known.heads[scope] = min(head, known.heads.get(scope, head))
        if len(known.heads) > SCOPES_MAX:
            self._known.pop(known.index, None)
        return heads, [row[2:] for row in rows]


def _order(snapshot: str) -> tuple[int, int]:
    """Return a key that sorts the snapshots of one era by the transactions that had ended in them."""
    _, next_xid, open_xids = snapshot.split(":")
    return int(next_xid), -len(open_xids.split(",")) if open_xids else 0
