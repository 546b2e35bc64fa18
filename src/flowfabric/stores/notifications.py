"""Notices that announce to other processes which executions a commit has made claimable.

A notice is ``origin:`` followed by a list of ``id=queue`` pairs. The origin alone means that any queue may
have changed. Any client of the database server may be able to read and send notices, so they contain no
names or records, and are treated as hints that the store must confirm.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import secrets
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from flowfabric.core.indexes import ELIGIBLE, LANES
from flowfabric.core.records import Payload
from flowfabric.stores.base import SMALL_BYTES_MAX

if TYPE_CHECKING:
    from flowfabric.stores.base import Commit

NAMED_MAX: Final = 16
"""The maximum number of newly claimable executions that a notice to other processes lists.

Beyond this number, the receivers can find the executions just as fast by reading the queues.
"""

NewWork = dict[str, str] | None
"""A map from each newly claimable execution's id to the hash of its queue (``queue_digest``).

None means that the new executions are unknown.
"""

_NAMED: Final = re.compile(r"(\{fp:[0-9]{1,5}\}:[0-9a-f-]{36})=([0-9a-f]{16})")


class Notices:
    """The notices that an open store has received from other processes.

    Attributes:
        origin: the random prefix that identifies this store's own notices.
        received: set when a notice from another origin arrives.
    """

    def __init__(self) -> None:
        self.origin = secrets.token_hex(8)
        self.received = asyncio.Event()
        self._work: NewWork = {}

    def format(self, work: NewWork) -> str:
        """Return the text of a notice that announces the newly claimable executions in ``work``."""
        return self.origin if work is None else f"{self.origin}:{' '.join(map('='.join, work.items()))}"

    def receive(self, notice: str) -> None:
        """Record a published notice, unless this store sent it."""
        origin, has_list, pairs = notice.partition(":")
        if origin != self.origin:
            self._work = merge_work(self._work, dict(_NAMED.findall(pairs)) if has_list else None)
            self.received.set()

    def mark_lost(self) -> None:
        """Record that notices may have been lost, so any queue may have changed."""
        self.receive("")

    def pop(self) -> NewWork:
        """Return the claimable executions that notices have announced since the last call, and clear them."""
        work, self._work = self._work, {}
        return work


def new_work(commit: Commit) -> NewWork:
    """Return the executions that a commit makes claimable, for the notice to other processes.

    Return None if the notice should not list individual executions.
    """
    rows = [row for row in commit.rows_added if row[0] in (ELIGIBLE, LANES)]
    if len(rows) > NAMED_MAX or any(row[0] == LANES for row in rows):
        return None
    records = [change.record for change in commit.changes] if rows else []
    if any(type(record) is Payload and len(record.data) > SMALL_BYTES_MAX for record in records):
        # Do not list executions with a large payload: every idle process would load the payload, and no
        # process would cache it.
        return None
    return {member: queue_digest(scope) for _, scope, _, member in rows}


def merge_work(first: NewWork, second: NewWork) -> NewWork:
    """Merge the executions listed in two notices.

    Return None (unknown) if either argument is None, or if there are too many executions for one notice.
    """
    return None if first is None or second is None or len(first) + len(second) > NAMED_MAX else first | second


@lru_cache(maxsize=4_096)
def queue_digest(scope: str) -> str:
    """Return the hash that identifies a queue in a notice without revealing its name."""
    return hashlib.blake2b(scope.encode(), digest_size=8).hexdigest()
