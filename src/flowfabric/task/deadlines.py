"""The ``timeout`` of a wait for a child, another run or a flow.

It counts from the first time that the handler had to wait there. A retry that its ``TimeoutError`` has caused
counts it again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

from flowfabric.task.entries import BEGUN_ANEW, FAILED, Place, beside
from flowfabric.task.exceptions import StepFailure, failure_of
from flowfabric.task.signal_waits import TIMEOUT

if TYPE_CHECKING:
    from flowfabric.task.base import Claimed
    from flowfabric.task.journal import JournalCall


class Deadline:
    """The deadline of one wait.

    Args:
        task: has the journal.
        call: the wait.
        place: its place.
        timeout_ms: None if it has no deadline.
        what: what it waits for, for the error.
    """

    def __init__(
        self, task: Claimed, call: JournalCall, place: Place, timeout_ms: int | None, what: str
    ) -> None:
        self._task, self._journal, self._call = task, task._journal, call
        self._timeout_ms, self._what = timeout_ms, what
        retries = self._journal.count(place, BEGUN_ANEW)
        self._place, self._failure_place = beside(place, TIMEOUT, retries), beside(place, FAILED, retries)

    @property
    def _at(self) -> int | None:
        entry = None if self._timeout_ms is None else self._journal.recorded.get(self._place)
        return None if entry is None else entry.wake_at or 0

    async def start(self) -> int | None:
        """The wait begins or goes on. Returns the instant of the deadline.

        Raises:
            TimeoutError: it has passed.
        """
        if self._timeout_ms is None:
            return None
        now = await self._journal.now()
        if self._at is None:
            await self._journal.record_sleep(self._place, now + self._timeout_ms)
        if (self._at or 0) <= now:
            await self.expire()
        return self._at

    async def require_met(self, ended_at: int | None) -> None:
        """Raise ``TimeoutError`` for an end after the deadline, however late the handler learns of both."""
        at = self._at
        if at is not None and ended_at is not None and at < ended_at and at <= await self._journal.now():
            await self.expire()

    async def expire(self) -> NoReturn:
        """Raise ``TimeoutError``. It is stored first, since a retry begins only a stored failure anew."""
        journal, error = self._journal, TimeoutError(f"{self._what} has not ended in time")
        await self._task._begin(is_wait=True)
        journal.keep(await journal.record_value(self._failure_place, failure_of(error), StepFailure))
        try:
            await self._call.raise_stored_failure()
        finally:
            self._call.ended_at(self._at or 0)
        raise AssertionError("the failure was stored just now")
