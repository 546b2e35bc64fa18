"""Gauges that are read from the store at scrape time, at a bounded cost.

- One reading counts at most ``SCOPES_MAX`` scopes per index and ``ROWS_MAX`` rows in total, whatever
  the store's size. ``ff_store_reading_complete`` shows whether a limit was hit.
- Scrapes in quick succession share one reading. Metrics are open to any client, and frequent scrapes must
  not be able to keep the store busy.
- If the store fails, only its gauges are omitted.
"""

import asyncio
import logging
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from prometheus_client import CollectorRegistry
from prometheus_client.metrics_core import GaugeMetricFamily
from prometheus_client.registry import Collector

from flowfabric import errors
from flowfabric.core import indexes
from flowfabric.core.indexes import SEPARATOR
from flowfabric.core.records import Execution, WorkerRegistration, key_for
from flowfabric.engine.duties.entries import entries_of
from flowfabric.engine.duties.periods import current_duties
from flowfabric.engine.duties.table import Duty
from flowfabric.engine.operations.demand import count_demand
from flowfabric.engine.operations.failing import count_left_markers
from flowfabric.engine.operations.lists import Row, closed_lanes_among, group_of, load_all, members
from flowfabric.engine.operations.retention_sweeps import SWEEPS
from flowfabric.engine.operations.route_blockers import can_run
from flowfabric.observability.metrics import Definition, Names
from flowfabric.stores.base import Store
lazy from flowfabric.engine.engine import Engine

log = logging.getLogger("flowfabric.metrics")

FRESH_S: Final = 5.0
"""How long the gauge values that were read from the store are reused for later scrapes."""
ANSWER_S: Final = 5.0
"""How long the store may take to answer a reading's first call. Prometheus gives a scrape ten seconds."""
SCOPES_MAX: Final = 200
COUNT_MAX: Final = 20_000
"""The maximum number of rows counted per lane. A gauge that shows this value means "at least this many"."""
ROWS_MAX: Final = 200_000
WORKERS_MAX: Final = 1_000
LAST: Final = "\U0010ffff"
"""A string that sorts after every id in an index."""

STATES: Final = {
    "eligible": indexes.ELIGIBLE,
    "delayed": indexes.DELAYED,
    "blocked": indexes.BLOCKED,
    "active": indexes.ACTIVE,
    "suspended": indexes.SUSPENDED,
}
"""A map from each execution state that has a gauge to the index in which its executions are counted."""


_MEANINGS: Final = {
    "ff_queue_depth{lane}": "Runs that are waiting for a worker and can be claimed now.",
    "ff_queue_unserved{lane}": "The runs of `ff_queue_depth` that no live worker can claim, because none "
    "has their namespace, lane, handler, version and capabilities. Draining workers do not count.",
    "ff_demand{lane}": "Runs that are running or could start now, with or without a live worker. "
    "This is the number to scale workers on.",
    "ff_executions{lane,state}": "Unfinished runs by `state`: `eligible` (a worker can claim them), "
    "`delayed`, `blocked`, `active` (running) or `suspended`. "
    "A running run whose lease has expired also counts as `eligible`.",
    "ff_held_back{lane}": "Runs that a worker could not continue, and that wait for their next try. "
    "They also count as `blocked` or `eligible`.",
    "ff_executions_failing": "Runs with a step, a compensation or a handler that has failed and "
    "will be tried again.",
    "ff_workers{state}": "Registered workers by state: live, or silent if their heartbeat is overdue.",
    "ff_cancel_backlog_depth": "Members of cancelled flows that have not been cancelled yet.",
    "ff_message_backlog_depth": "Outbox messages that have not been delivered to other partitions yet.",
    "ff_scanner_lag_seconds{scanner}": "How long the oldest entry of a background duty has been overdue.",
    "ff_retention_overdue_seconds": "How long ago the retention of the oldest stored run or flow ended; "
    "0 if none is overdue.",
    "ff_event_log_position": "Position of the newest event in the event log.",
    "ff_event_log_length": "Events retained in the event log.",
    "ff_commands_waiting": "Commands in this process that are waiting for the next commit.",
    "ff_store_up": "1 if the store responded when its gauges were last read, 0 if it failed or was silent "
    "for five seconds.",
    "ff_store_reading_complete": "1 if the store's gauges are exact, 0 if counting stopped at a limit.",
}
GAUGES: Final = {
    name: Definition(name, "gauge", tuple(labels), meaning)
    for signature, meaning in _MEANINGS.items()
    for name, *labels in [re.findall(r"\w+", signature)]
}


class Sample(NamedTuple):
    """One value of a gauge."""

    gauge: str
    labels: dict[str, str]
    value: float


class Readings(Collector):
    """A Prometheus collector for the gauges of one engine's store.

    Args:
        engine: a running engine.
        duties: the background duties whose lag is reported.
        fresh_s: how long a reading is reused.
        clock: a monotonic clock, in seconds.

    Attributes:
        kinds: the execution kinds of the registered workers, as of the latest reading.
    """

    def __init__(
        self,
        engine: Engine,
        duties: Iterable[Duty],
        *,
        fresh_s: float = FRESH_S,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._engine = engine
        self._duties = tuple(duties)
        self._fresh_s = fresh_s
        self._clock = clock
        self._samples: list[Sample] = []
        self._read_at: float | None = None
        self._reading = asyncio.Lock()
        self._lanes = Names()
        self.kinds: set[str] = set()

    def register(self, registry: CollectorRegistry) -> None:
        """Add these gauges to a Prometheus registry."""
        registry.register(self)

    async def refresh(self) -> None:
        """Read the store, unless the last reading is still fresh. Store errors are logged, not raised."""
        async with self._reading:
            now = self._clock()
            if self._read_at is not None and now - self._read_at < self._fresh_s:
                return
            try:
                self._samples = await read_store(self._engine, self._duties, self._lanes)
                self.kinds = await _kinds_of_workers(self._engine.store)
            except errors.FlowFabricError as error:
                log.warning("the store's gauges cannot be read: %s", error)
                self._samples = [Sample("ff_store_up", {}, 0)]
            self._read_at = self._clock()

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the gauges of the latest reading as Prometheus metric families."""
        for gauge, definition in GAUGES.items():
            samples = [sample for sample in self._samples if sample.gauge == gauge]
            if samples:
                family = GaugeMetricFamily(gauge, definition.meaning, labels=definition.labels)
                for sample in samples:
                    family.add_metric([sample.labels[label] for label in definition.labels], sample.value)
                yield family

    def describe(self) -> list[GaugeMetricFamily]:
        """Return the gauges without values, so that registering them does not read the store."""
        return [GaugeMetricFamily(gauge, definition.meaning) for gauge, definition in GAUGES.items()]


async def read_store(engine: Engine, duties: Iterable[Duty], lanes: Names) -> list[Sample]:
    """Read all gauges from the store once.

    Raises:
        StoreError: the store failed.
    """
    try:
        # The store's own timeout outlasts a scrape, which would report a store that hangs as up.
        async with asyncio.timeout(ANSWER_S):
            now = await engine.store.now()
    except TimeoutError:
        raise errors.StoreUnreachable(f"The store has not answered within {ANSWER_S:g} seconds.") from None
    counts = Counts(engine.store, lanes)
    # Count these first, so that long queues cannot use up the limit on rows and silence the alert.
    held_back, failing = await counts.held_back(), await counts.failing(engine)
    # Likewise, runs that sleep must not hide those that need a worker.
    demand = await counts.demand(now)
    samples = [sample for state, index in STATES.items() for sample in await counts.by_lane(state, index)]
    samples += [
        Sample(gauge, {"lane": lane}, count)
        for gauge, totals in (("ff_held_back", held_back), ("ff_demand", demand))
        for lane, count in (dict.fromkeys(lanes.known, 0) | totals).items()
    ]
    live = await engine.store.read_index(indexes.DUE_WORKER, "", after=(now, LAST), limit=WORKERS_MAX)
    silent = await engine.store.read_index(indexes.DUE_WORKER, "", upto=now, limit=WORKERS_MAX)
    samples += await _unserved(engine.store, counts.queues, members(live), lanes)
    samples.append(Sample("ff_workers", {"state": "live"}, len(live)))
    samples.append(Sample("ff_workers", {"state": "silent"}, len(silent)))
    samples += (lags := await _lags(engine.store, await current_duties(engine.store, duties), now))
    if overdue := [lag.value for lag in lags if lag.labels["scanner"] in SWEEPS]:
        samples.append(Sample("ff_retention_overdue_seconds", {}, max(overdue)))
    last, trimmed = await engine.store.last_event(), await engine.store.trimmed_events()
    skipped = await engine.store.skipped_events() if hasattr(engine.store, "skipped_events") else 0
    unlabelled = {
        "ff_executions_failing": failing,
        "ff_cancel_backlog_depth": await counts.of(indexes.DUE_MEMBER_CANCEL, ""),
        "ff_message_backlog_depth": await counts.of(indexes.DUE_MESSAGE, ""),
        "ff_event_log_position": last,
        "ff_event_log_length": max(0, last - trimmed - skipped),
        "ff_commands_waiting": engine.waiting,
        "ff_store_up": 1,
        "ff_store_reading_complete": int(counts.complete),
    }
    return samples + [Sample(gauge, {}, value) for gauge, value in unlabelled.items()]


class Counts:
    """A counter of index rows that stops after ``ROWS_MAX`` rows in total."""

    def __init__(self, store: Store, lanes: Names) -> None:
        self._store = store
        self._lanes = lanes
        self._rows_left = ROWS_MAX
        self._counted: dict[tuple[str, str], int] = {}
        self._scopes: dict[str, list[str]] = {}
        self.complete = True
        """Whether every count so far was exact, rather than cut off at a limit."""
        self.queues: dict[str, int] = {}
        """The lengths of the queues that ``ff_queue_depth`` has counted, by index scope."""

    async def of(self, index: str, scope: str) -> int:
        """Count the rows in one scope of an index once, stopping when the limit on rows is reached."""
        if (index, scope) not in self._counted:
            limit = min(COUNT_MAX, self._rows_left)
            count = await self._store.count_index(index, scope, limit=limit) if limit else 0
            self._counted[index, scope] = count
            self._spend(count, limit)
        return self._counted[index, scope]

    async def rows(self, index: str, scope: str, upto: int | None = None) -> list[Row]:
        """Return the rows of one scope up to a sort value, stopping when the limit on rows is reached."""
        limit = min(COUNT_MAX, self._rows_left)
        rows = await self._store.read_index(index, scope, upto=upto, limit=limit) if limit else []
        self._spend(len(rows), limit)
        return rows

    async def scopes(self, index: str) -> list[str]:
        """List the first ``SCOPES_MAX`` scopes of an index once."""
        if index not in self._scopes:
            self._scopes[index] = await self._store.index_scopes(index, "", limit=SCOPES_MAX)
            self.complete = self.complete and len(self._scopes[index]) < SCOPES_MAX
        return self._scopes[index]

    async def demand(self, now: int) -> dict[str, int]:
        """Count the executions that are running or could start now by lane, summed over all namespaces."""
        totals: dict[str, int] = {}
        for lane_id, count in (await count_demand(self._store, self, now)).items():
            lane = self._lanes.of(lane_id)
            totals[lane] = totals.get(lane, 0) + count
        return totals

    async def by_lane(self, state: str, index: str) -> list[Sample]:
        """Count the executions in one state by lane, summed over all namespaces.

        Eligible executions are also the queue depth, unless their lane is paused or disabled.
        """
        scopes = await self.scopes(index)
        # Start every known lane at zero, so that the gauge of a lane that has become empty does not
        # disappear.
        totals = dict.fromkeys(self._lanes.known, 0)
        depths = dict(totals)
        queues = scopes if index == indexes.ELIGIBLE else ()
        stopped = await closed_lanes_among(self._store, map(group_of, queues))
        for scope in scopes:
            namespace, lane_id = scope.split(SEPARATOR)[:2]
            lane, count = self._lanes.of(lane_id), await self.of(index, scope)
            totals[lane] = totals.get(lane, 0) + count
            depths.setdefault(lane, 0)
            if index == indexes.ELIGIBLE and (namespace, lane_id) not in stopped:
                depths[lane] += count
                self.queues[scope] = count
        samples = [
            Sample("ff_executions", {"lane": lane, "state": state}, count) for lane, count in totals.items()
        ]
        if index == indexes.ELIGIBLE:
            samples += [Sample("ff_queue_depth", {"lane": lane}, count) for lane, count in depths.items()]
        return samples

    async def held_back(self) -> dict[str, int]:
        """Count the held-back executions by lane, summed over all namespaces."""
        totals: dict[str, int] = {}
        for scope in await self.scopes(indexes.HELD_BACK):
            lane = self._lanes.of(scope.split(SEPARATOR)[1])
            totals[lane] = totals.get(lane, 0) + await self.of(indexes.HELD_BACK, scope)
        return totals

    async def failing(self, engine: Engine) -> int:
        """Count the failing executions of all namespaces."""
        total = 0
        for namespace in await self.scopes(indexes.FAILING):
            marked = await self.of(indexes.FAILING, namespace)
            total += max(0, marked - await count_left_markers(engine, namespace))
        return total

    def _spend(self, rows: int, limit: int) -> None:
        self._rows_left -= rows
        self.complete = self.complete and rows < limit


async def _unserved(store: Store, queues: dict[str, int], live: list[str], lanes: Names) -> list[Sample]:
    """Count by lane the executions in the queues that none of the live workers can claim from.

    The executions of one queue need the same of a worker, so the first stands for all.
    """
    totals = dict.fromkeys(lanes.known, 0)
    # At the limit, the worker that serves a queue may be one of those that were not read.
    if queues and len(live) < WORKERS_MAX:
        workers = [one for one in await load_all(store, WorkerRegistration, live) if not one.draining]
        for scope, length in queues.items():
            head = members(await store.read_index(indexes.ELIGIBLE, scope, limit=1))
            # One corrupt execution must not make the store look unreachable. Claims and the audit report it.
            with suppress(errors.StoreCorrupt):
                for first in await load_all(store, Execution, head):
                    if not any(_serves(worker, first) for worker in workers):
                        lane = lanes.of(first.lane_id)
                        totals[lane] = totals.get(lane, 0) + length
    return [Sample("ff_queue_unserved", {"lane": lane}, count) for lane, count in totals.items()]


def _serves(worker: WorkerRegistration, execution: Execution) -> bool:
    is_in_lane = worker.namespace == execution.namespace and execution.lane_id in worker.lanes
    return is_in_lane and can_run(worker, execution)


async def _kinds_of_workers(store: Store) -> set[str]:
    """Return the kinds that the workers with the latest heartbeats have handlers for."""
    rows = await store.read_index(indexes.DUE_WORKER, "", limit=SCOPES_MAX, descending=True)
    if not rows:
        return set()
    loaded = await store.load([key_for(WorkerRegistration, member) for _, member in rows])
    return {
        kind for *_, worker in loaded.rows if isinstance(worker, WorkerRegistration) for kind in worker.kinds
    }


async def _lags(store: Store, duties: Iterable[Duty], now: int) -> list[Sample]:
    """Measure the lag of each background duty, which is how long its oldest due entry has been overdue."""
    samples = []
    for duty in duties:
        if duty.index or duty.first:
            upto, limit = now - duty.grace_ms, duty.page if duty.timers else 1
            first = await (
                duty.first(store)
                if duty.first
                else store.read_index(duty.index, duty.scope, upto=upto, limit=limit)
            )
            entries = await entries_of(store, duty, first)
            for part in duty.parts:
                lag_ms = max([0, *(upto - entry.at for entry in entries if entry.name == part.name)])
                samples.append(Sample("ff_scanner_lag_seconds", {"scanner": part.name}, lag_ms / 1_000))
    return samples
