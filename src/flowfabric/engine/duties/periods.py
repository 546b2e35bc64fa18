"""A process's view of the store's retention periods, by which it schedules its retention duties.

The view may be a minute old. That only delays a sweep, which reads the periods again before it removes.
"""

import logging
from collections.abc import Callable, Iterable
from typing import Final

from flowfabric.core.indexes import DUTY_WORKERS
from flowfabric.core.records import StoredPeriods, WorkerRegistration
from flowfabric.core.retention import KEEP_ALL, RetentionPolicy
from flowfabric.core.topics import DUTY_RANKS, RETENTION_PERIODS
from flowfabric.engine.duties.table import Duty, under_periods
from flowfabric.engine.notifications.topics import due_topic
from flowfabric.engine.operations.lists import Row, load_all, members
from flowfabric.engine.operations.retention_periods import (
    WORKERS_MAX,
    declare_periods,
    load_periods,
    warn_of_shorter_periods,
)
from flowfabric.stores.base import Store
from flowfabric.util.user_warnings import current_log
lazy from flowfabric.engine.engine import Engine

READ_INTERVAL_MS: Final = 60_000
"""The time between two reads of the periods, unless a notice announces a change."""

log = logging.getLogger("flowfabric.scanners")


class PeriodWatch:
    """Follows the store's periods for one engine's duties, and keeps the process's own declared.

    Attributes:
        own: the process's own periods, or None if it has no retention duty.
        record: the stored and the declared periods as of the last read.
    """

    def __init__(self, engine: Engine, duties: Iterable[Duty]) -> None:
        self._engine = engine
        retention_duties = [duty for duty in duties if duty.own_periods is not None]
        self._topics = {due_topic(duty.index) for duty in retention_duties}
        self.own = retention_duties[0].own_periods if retention_duties else None
        self.record = StoredPeriods()
        self._compared: set[Row] = set()
        self._warnings = current_log()

    async def follow(self, store: Store, is_suspended: Callable[[], bool]) -> None:
        """Keep ``record`` up to date until cancelled, and wake the retention duties when it changes.

        Only the first declaration may shorten the declared periods. Later ones restore what another process
        has shortened, so the longest periods of the running processes prevail.
        While the duties are suspended they remove nothing, so there is nothing to declare or to warn of.
        """
        assert self.own is not None
        engine, notifier, has_declared = self._engine, self._engine.notifier, False
        with notifier.subscribe(RETENTION_PERIODS, DUTY_RANKS) as changes:
            while True:
                try:
                    if not is_suspended():
                        has_declared |= await declare_periods(engine, self.own, may_shorten=not has_declared)
                    before, self.record = self.record, await load_periods(engine.store)
                    policy = self.own.given.lengthened(self.record.declared_ms, self.own.own)
                    engine.own_retention = policy.periods
                    if self.own.under(self.record) != self.own.under(before):
                        notifier.publish(self._topics)
                    if self.record.periods is None and not is_suspended():
                        await self._compare_with_workers(store, policy)
                except Exception as error:  # noqa: BLE001 - the duties report a store's failures
                    log.debug("cannot read the retention periods, and keeps the last ones: %r", error)
                await changes.wait(READ_INTERVAL_MS)

    async def _compare_with_workers(self, store: Store, policy: RetentionPolicy) -> None:
        """Warn if this process removes runs earlier than a worker that it has not yet been compared with."""
        if policy == KEEP_ALL:
            return
        rows = await store.read_index(DUTY_WORKERS, "", limit=WORKERS_MAX)
        if new := [row for row in rows if row not in self._compared]:
            workers = await load_all(self._engine.store, WorkerRegistration, members(new))
            now = await store.now()
            with self._warnings.applied():
                warn_of_shorter_periods(policy, (worker for worker in workers if worker.expires_at > now))
        self._compared = set(rows)


async def current_duties(store: Store, duties: Iterable[Duty]) -> list[Duty]:
    """Return the duties as they run under the periods that apply now, without those that are off."""
    record = await load_periods(store)
    return [current for duty in duties if (current := under_periods(duty, record)) is not None]
