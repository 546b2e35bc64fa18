"""What a commit tells other processes: which executions it has made claimable.

A notice is ``origin:`` and a list of ``id=queue``, or the origin alone, which means that any queue may have
changed. Whoever can connect to a server may be able to read and send notices, so they carry no names and no
records, and nothing is believed that the store does not confirm.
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
"""For more executions than these, reading the queues is as quick."""

NewWork = dict[str, str] | None
"""The ``queue_digest`` of each execution that has become claimable; None if that is not known."""

_NAMED: Final = re.compile(r"(\{fp:[0-9]{1,5}\}:[0-9a-f-]{36})=([0-9a-f]{16})")


class Notices:
    """The notices that one open store has heard.

    Attributes:
        origin: what its own notices begin with.
        heard: is set by those of others.
    """

    def __init__(self) -> None:
        self.origin = secrets.token_hex(8)
        self.heard = asyncio.Event()
        self._work: NewWork = {}

    def format(self, work: NewWork) -> str:
        """The notice to send."""
        return self.origin if work is None else f"{self.origin}:{' '.join(map('='.join, work.items()))}"

    def hear(self, notice: str) -> None:
        """Take in what was published."""
        origin, is_whole, named = notice.partition(":")
        if origin != self.origin:
            self._work = joined(self._work, dict(_NAMED.findall(named)) if is_whole else None)
            self.heard.set()

    def miss(self) -> None:
        """Notices may have been lost."""
        self.hear("")

    def pop(self) -> NewWork:
        """All that was heard since the last call."""
        work, self._work = self._work, {}
        return work


def new_work(commit: Commit) -> NewWork:
    """What to say of a commit."""
    rows = [row for row in commit.rows_added if row[0] in (ELIGIBLE, LANES)]
    if len(rows) > NAMED_MAX or any(row[0] == LANES for row in rows):
        return None
    records = [change.record for change in commit.changes] if rows else []
    if any(type(record) is Payload and len(record.data) > SMALL_BYTES_MAX for record in records):
        return None  # every idle process would load it, and none would cache it
    return {member: queue_digest(scope) for _, scope, _, member in rows}


def joined(first: NewWork, second: NewWork) -> NewWork:
    """What two notices say together."""
    return None if first is None or second is None or len(first) + len(second) > NAMED_MAX else first | second


@lru_cache(maxsize=4_096)
def queue_digest(scope: str) -> str:
    """What stands for a queue in a notice."""
    return hashlib.blake2b(scope.encode(), digest_size=8).hexdigest()
