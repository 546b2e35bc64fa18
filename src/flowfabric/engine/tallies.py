"""Tallies: each process adds up the ends that it commits, so that charts need not count executions.

A process writes one record for each namespace and hour, under a key of its own, so nobody contends. It has
totals, so writing it twice does no harm. A process that is killed loses the counts of its last seconds.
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
"""How long an engine that stops waits for its last counts to be saved."""
_COUNTED: Final = frozenset({TerminalOutcome.SUCCESS, *FAILURES})


class _Hour:
    """What this process has counted in one namespace and hour."""

    def __init__(self) -> None:
        self.tally_id = new_uuid4()
        self.counts: Counter[tuple[int, str, bool]] = Counter()
        self.saved = 0

    def rows(self) -> tuple[TallyRow, ...]:
        return tuple(TallyRow(*key, count) for key, count in self.counts.items())


class Tallies:
    """The counts of one engine."""

    def __init__(self, submit: Callable[[SaveTallyArgs], Awaitable[object]], fault_log: FaultLog) -> None:
        self._fault_log = fault_log
        self._submit = submit
        self.hours: dict[tuple[str, int], _Hour] = {}

    def count(self, commit: Commit) -> None:
        """Add the executions that a commit has ended. Called once for each commit that applied."""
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
        """Save new counts now and then, until cancelled."""
        while True:
            await asyncio.sleep(SAVE_EVERY_S)
            await self.save()

    async def save_last(self) -> None:
        """Save what is left, without letting a store that is down hold up the end of the process."""
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_SAVE_S):
                await self.save()

    async def save(self) -> None:
        """Write the hours that have new counts, and let go of earlier ones. What fails is tried next time."""
        latest = max((hour_at for _, hour_at in self.hours), default=0)
        for (namespace, hour_at), hour in list(self.hours.items()):
            if (total := hour.counts.total()) > hour.saved:
                saving = SaveTallyArgs(
                    tally_id=hour.tally_id, namespace=namespace, hour_at=hour_at, rows=hour.rows()
                )
                answer = await self._submit(saving)
                if isinstance(answer, Exception):
                    self._fault_log.warn(log, "the tallies were not saved, trying again later", answer)
                    return
                hour.saved = total
            elif hour_at < latest:
                self.hours.pop((namespace, hour_at), None)
