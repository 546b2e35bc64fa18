"""Tallies: each process counts the executions that it finishes, so that charts need not scan executions.

A process writes one record per namespace and hour under its own key, so there is no contention. The records
hold totals, so repeating a write is harmless. A process that is killed loses the counts from its last few
seconds.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.commands import SaveTallyArgs
from flowfabric.core.events import Family
from flowfabric.core.filters import FAILURES
from flowfabric.core.records import Execution, TallyRow
from flowfabric.engine.ids import new_uuid4

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from flowfabric.engine.outages import FaultLog
    from flowfabric.stores.base import Commit

log = logging.getLogger("flowfabric.engine")

MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * MINUTE_MS
SAVE_EVERY_S: Final = 10
LAST_SAVE_S: Final = 2
"""How long a stopping engine waits for its final counts to be saved."""
_COUNTED: Final = frozenset({TerminalOutcome.SUCCESS, *FAILURES})


class _Hour:
    """This process's counts for one namespace and hour."""

    def __init__(self) -> None:
        self.tally_id = new_uuid4()
        self.counts: Counter[tuple[int, str, bool]] = Counter()
        self.saved = 0

    def rows(self) -> tuple[TallyRow, ...]:
        return tuple(TallyRow(*key, count) for key, count in self.counts.items())


class Tallies:
    """One engine's counts of finished executions, by namespace, minute, lane and outcome."""

    def __init__(self, submit: Callable[[SaveTallyArgs], Awaitable[object]], fault_log: FaultLog) -> None:
        self._fault_log = fault_log
        self._submit = submit
        self.hours: dict[tuple[str, int], _Hour] = {}

    def count(self, commit: Commit) -> None:
        """Count the executions that a commit has finished. Call it once for each applied commit."""
        completion = Family.COMPLETION
        ends = [event for event in commit.events if event.family is completion and event.name in _COUNTED]
        if not ends:
            return
        records = [change.record for change in commit.changes]
        lanes = {record.execution_id: record.lane_id for record in records if type(record) is Execution}
        alike = Counter([(end.namespace, end.at_ms, lanes.get(end.execution_id), end.name) for end in ends])
        for (namespace, at_ms, lane, outcome), count in alike.items():
            if lane is not None:
                key = namespace, at_ms - at_ms % HOUR_MS
                hour = self.hours.get(key) or self.hours.setdefault(key, _Hour())
                hour.counts[at_ms % HOUR_MS // MINUTE_MS, lane, outcome in FAILURES] += count

    async def save_regularly(self) -> None:
        """Save new counts periodically, until cancelled."""
        while True:
            await asyncio.sleep(SAVE_EVERY_S)
            await self.save()

    async def save_last(self) -> None:
        """Save the remaining counts, with a timeout so that an unreachable store cannot delay shutdown."""
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_SAVE_S):
                await self.save()

    async def save(self) -> None:
        """Save the counts of each hour that has changed, and drop past hours from memory once they are saved.

        If a write fails, the next call retries it.
        """
        latest = max((hour_at for _, hour_at in self.hours), default=0)
        for (namespace, hour_at), hour in list(self.hours.items()):
            if (total := hour.counts.total()) > hour.saved:
                saving = SaveTallyArgs(
                    tally_id=hour.tally_id, namespace=namespace, hour_at=hour_at, rows=hour.rows()
                )
                result = await self._submit(saving)
                if isinstance(result, Exception):
                    self._fault_log.warn(
                        log, "could not save the counts of finished executions, trying again later", result
                    )
                    return
                hour.saved = total
            elif hour_at < latest:
                self.hours.pop((namespace, hour_at), None)
