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

from flowfabric.contracts.filters import parse_since
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.contracts.tallies import ReadTalliesArgs, TallyPoint, TallySeries
from flowfabric.core.commands import SaveTallyArgs
from flowfabric.core.events import Family
from flowfabric.core.filters import FAILURES
from flowfabric.core.indexes import TALLIES
from flowfabric.core.records import Execution, Tally, TallyRow, spread_identity
from flowfabric.engine.listing import newest_records
from flowfabric.engine.operations import operation
from flowfabric.minting import new_uuid4

if TYPE_CHECKING:
    from flowfabric.core.work import Envelope
    from flowfabric.engine.engine import Engine
    from flowfabric.stores.base import Commit

log = logging.getLogger("flowfabric.engine")

MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * MINUTE_MS
SAVE_EVERY_S: Final = 10
LAST_SAVE_S: Final = 2
"""How long an engine that stops waits for its last counts to be saved."""
RECORDS_READ_MAX: Final = 5_000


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

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.hours: dict[tuple[str, int], _Hour] = {}

    def count(self, commit: Commit) -> None:
        """Add the executions that a commit has ended. Called once for each commit that applied."""
        ends = [event for event in commit.events if event.family is Family.COMPLETION]
        if not ends:
            return
        records = (change.record for change in commit.changes)
        lanes = {record.execution_id: record.lane_id for record in records if type(record) is Execution}
        for end in ends:
            has_failed = end.name in FAILURES
            if (has_failed or end.name == TerminalOutcome.SUCCESS) and end.execution_id in lanes:
                key = end.namespace, end.at_ms - end.at_ms % HOUR_MS
                hour = self.hours.get(key) or self.hours.setdefault(key, _Hour())
                hour.counts[end.at_ms % HOUR_MS // MINUTE_MS, lanes[end.execution_id], has_failed] += 1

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
                [answer] = await self._engine.decide([(saving, self._engine.envelope(None, namespace, ""))])
                if isinstance(answer, Exception):
                    log.warning("the tallies were not saved, trying again later: %s", answer)
                    return
                hour.saved = total
            elif hour_at < latest:
                self.hours.pop((namespace, hour_at), None)


@operation(ReadTalliesArgs)
async def read_tallies(engine: Engine, args: ReadTalliesArgs, envelope: Envelope) -> TallySeries:
    """Add up what all processes have saved, and what this one has not saved yet."""
    now, interval_ms = await engine.store.now(), args.minutes * MINUTE_MS
    since = parse_since(args.since, now) // interval_ms * interval_ms
    stored, more = await newest_records(
        engine,
        TALLIES,
        Tally,
        envelope.namespace,
        None,
        limit=RECORDS_READ_MAX,
        since=since - since % HOUR_MS,
    )
    if more and stored:
        since = stored[-1].hour_at + HOUR_MS
    hours = {tally.identity: (tally.namespace, tally.hour_at, tally.rows) for tally in stored}
    for (namespace, hour_at), hour in engine.tallies.hours.items():
        if envelope.namespace in (None, namespace):
            hours[spread_identity(hour.tally_id)] = namespace, hour_at, hour.rows()
    sums: dict[tuple[int, str, str], list[int]] = {}
    for namespace, hour_at, rows in hours.values():
        for row in rows:
            if (at := hour_at + row.minute * MINUTE_MS) >= since:
                group = (namespace, row.lane_id) if args.by else ("", "")
                sums.setdefault((at - at % interval_ms, *group), [0, 0])[row.has_failed] += row.count
    points = tuple(
        TallyPoint(at=at, namespace=namespace, lane_id=lane, completed=completed, failed=failed)
        for (at, namespace, lane), (completed, failed) in sorted(sums.items())
    )
    return TallySeries(points=points, since=since, until=now)
