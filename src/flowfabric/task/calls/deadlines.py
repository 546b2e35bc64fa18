"""The timeout of a wait for a child, another run or a flow.

The timeout is measured from the first time that the handler had to wait at the call. If the resulting
``TimeoutError`` causes the execution to be retried, the timeout starts again in the retry.
"""

from typing import NoReturn

from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.runtime import Runtime
from flowfabric.task.stored_errors.exceptions import StepFailure, failure_of


class Deadline:
    """The deadline of one wait for a child, another run or a flow.

    Args:
        runtime: the handler run.
        call: the waiting call.
        journal_key: the call's journal key.
        timeout_ms: the timeout, or None for no deadline.
        subject: a description of the awaited run, for the error message.
    """

    def __init__(
        self,
        runtime: Runtime,
        call: JournalCall,
        journal_key: JournalKey,
        timeout_ms: int | None,
        subject: str,
    ) -> None:
        self._runtime, self._journal, self._call = runtime, runtime.journal, call
        self._timeout_ms, self._subject = timeout_ms, subject
        retries = self._journal.count(journal_key, Role.RETRY)
        self._journal_key, self._failure_key = (
            attachment_key(journal_key, Role.DEADLINE, retries),
            attachment_key(journal_key, Role.FAILURE, retries),
        )

    @property
    def _at(self) -> int | None:
        entry = None if self._timeout_ms is None else self._journal.recorded.get(self._journal_key)
        return None if entry is None else entry.wake_at or 0

    async def start(self) -> int | None:
        """Start or continue the wait, and return the deadline.

        Raises:
            TimeoutError: the deadline has passed.
        """
        if self._timeout_ms is None:
            return None
        now = await self._journal.now()
        if self._at is None:
            await self._journal.record_sleep(self._journal_key, Role.DEADLINE, now + self._timeout_ms)
        if (self._at or 0) <= now:
            await self.expire()
        return self._at

    async def require_met(self, ended_at: int | None) -> None:
        """Raise ``TimeoutError`` if the awaited run ended after the deadline.

        The time at which the handler resumes does not affect the outcome.
        """
        at = self._at
        if at is not None and ended_at is not None and at < ended_at and at <= await self._journal.now():
            await self.expire()

    async def expire(self) -> NoReturn:
        """Store a ``TimeoutError`` in the journal and raise it.

        The error must be stored, or else a retry would not restart the timeout.
        """
        journal, error = self._journal, TimeoutError(f"{self._subject} has not ended in time")
        await self._runtime.begin(is_wait=True)
        journal.keep(
            await journal.record_value(self._failure_key, Role.FAILURE, failure_of(error), StepFailure)
        )
        try:
            await self._call.raise_stored_failure()
        finally:
            self._call.ended_at(self._at or 0)
        raise AssertionError(
            "raise_stored_failure() should have raised the TimeoutError that was just stored"
        )
