"""The timeouts of steps whose functions wait, which must keep running while the handler is suspended.

A try's deadline is recorded before its first suspension. It applies again only once the try is waiting, so a
re-run never interrupts code that an earlier run has finished in time.
"""

import asyncio
import hashlib

from flowfabric.core.journal.roles import ORDER_PREFIX, JournalKey, Role
from flowfabric.reruns.branches import current_tries
lazy from flowfabric.task.journal.entries import Entries


class StepTimeout:
    """The timeout of the try that is about to begin.

    Args:
        entries: the journal.
        journal_key: the step's journal key.
        index: the number of the try.
        limit: the timeout in memory, which cancels the try.
        due_at: the same limit by the store's clock, if it is the step's deadline.
    """

    def __init__(
        self,
        entries: Entries,
        journal_key: JournalKey,
        index: int,
        limit: asyncio.Timeout,
        due_at: int | None,
    ) -> None:
        self._entries, self._limit, self._due_at = entries, limit, due_at
        self._journal_key = timer_key(entries, journal_key, index)

    async def record(self, loop_time: float) -> int:
        """Return the try's deadline by the store's clock, after recording it unless an earlier run has."""
        entry = self._entries.recorded.get(self._journal_key)
        if entry is None:
            left_ms = round(((self._limit.when() or 0) - loop_time) * 1_000)
            due_at = self._due_at or await self._entries.now() + max(left_ms, 0)
            entry = await self._entries.record_sleep(self._journal_key, Role.TIMER, due_at)
        return entry.wake_at or 0

    @property
    def is_over(self) -> bool:
        """Whether the try has timed out, or is about to. Its cleanup code then keeps the worker."""
        entry = self._entries.recorded.get(self._journal_key)
        return self._limit.expired() or (entry is not None and (entry.wake_at or 0) <= self._entries.now_ms)

    def apply(self, loop_time: float) -> None:
        """Shorten the timeout to the recorded deadline, if there is one."""
        if (entry := self._entries.recorded.get(self._journal_key)) is not None and not self._limit.expired():
            left_s = ((entry.wake_at or 0) - self._entries.now_ms) / 1_000
            self._limit.reschedule(min(loop_time + left_s, self._limit.when() or 0))


def timer_key(entries: Entries, journal_key: JournalKey, index: int | None) -> JournalKey:
    """Return the key of a try's recorded deadline, or with None that of all tries in the current series."""
    claim = entries.claim
    series = claim.execution_id, claim.replay_count, claim.retry_count
    identity = series, [enclosing.index for enclosing in current_tries()], journal_key, index
    digest = hashlib.blake2b(ascii(identity).encode(), digest_size=8).hexdigest()
    return f"{ORDER_PREFIX}timer {digest}", 0
