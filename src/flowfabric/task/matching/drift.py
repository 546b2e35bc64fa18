"""Drift: unchanged code gives a recorded call other plain arguments than it was recorded with.

An entry stores a digest of its *basis*: the code, the input and the lock's state from which its arguments
were computed. Arguments are compared only on the same basis, so a deployment may change a prompt.

Drift is reported before the run's next new call, or else at its end. A strict app holds the run back only
then, so that any evidence which would stop an ordinary app too comes first.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from flowfabric.contracts.journal import DRIFTED_CALLS_MAX, DriftedCall
from flowfabric.core.journal.contract import drift_message
from flowfabric.core.journal.drift import drifted_calls_in
from flowfabric.core.journal.roles import DRIFT_NAME, JournalKey, Role
from flowfabric.reruns.sync.threads import uninterrupted

if TYPE_CHECKING:
    from flowfabric.task.journal.journal import Journal


class Drift:
    """The calls that have drifted in one handler run."""

    def __init__(self, journal: Journal, first: JournalKey) -> None:
        self._journal, self._first, self._count = journal, journal.shown(first), 0
        self._unreported: list[JournalKey] = []
        self._reported: set[JournalKey] = set()
        self._reports = 0
        self._writing = asyncio.Lock()
        while entry := journal.recorded.get((DRIFT_NAME, self._reports)):
            self._reported.update(drifted_calls_in(entry.value))
            self._reports += 1

    def add(self, journal_key: JournalKey) -> None:
        """Take note of a call that has drifted."""
        self._count += 1
        if journal_key not in self._reported:
            self._unreported.append(journal_key)

    @property
    def reason(self) -> str:
        """The reason for which a strict app holds the run back."""
        return f"drift: {drift_message(self._first, self._count)}"

    @property
    def if_waived(self) -> str:
        """The effect of a waiver."""
        return (
            f"{self._first} returns its recorded result and does not run with the new arguments, so an item "
            "of a loop may be skipped and another repeated"
        )

    async def report(self) -> None:
        """Store the new calls, and hold a strict handler back."""
        if self._unreported:
            await uninterrupted(self.store())
        if self._journal.is_strict:
            self._journal.leased.lease.hold_back(self.reason, if_waived=self.if_waived)

    async def store(self) -> None:
        """Store the calls that no run has reported yet, which publishes their events."""
        async with self._writing:
            while keys := self._unreported[:DRIFTED_CALLS_MAX]:
                calls = tuple(DriftedCall(name=name, ordinal=ordinal) for name, ordinal in keys)
                await self._journal.record_marker(
                    (DRIFT_NAME, self._reports), Role.DRIFT, [*map(list, keys)], drifted_calls=calls
                )
                del self._unreported[: len(keys)]
                self._reports += 1
