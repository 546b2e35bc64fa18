"""Timers for a simulation: running the engine's background duties, and finding when they are next due."""

from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Final

from flowfabric.core import indexes
from flowfabric.core.records import Execution, key_for
from flowfabric.engine.duties.entries import entries_of
from flowfabric.engine.duties.loop import sweep
from flowfabric.engine.duties.periods import current_duties
from flowfabric.engine.duties.table import Duty
from flowfabric.engine.operations.lists import load_records
from flowfabric.stores.base import Store
lazy from flowfabric.engine.engine import Engine

_REMOVALS: Final = (
    indexes.RETENTION,
    indexes.FLOW_RETENTION,
    indexes.RETENTION_RECHECK,
    indexes.DUE_TALLY,
    indexes.DUE_DEDUP,
)
_LEASE: Final = "lease_expiry"
_ONE_OFF: Final = ("delayed_promoter", "execution_deadline")
_STAYING: Final = "a wait on the worker"
_LAST_MEMBER: Final = "\U0010ffff"


class Timers:
    """A runner of background duties that also reads their next due times from their indexes.

    Attributes:
        upcoming: the next due time by duty name, as of the last call of ``fire``. Duties with no future work
            are omitted.
    """

    def __init__(self, engine: Engine, duties: Iterable[Duty]) -> None:
        self.upcoming: dict[str, int] = {}
        self._engine = engine
        self._duties = tuple(duties)
        self._fired_at: int | None = None

    async def fire(self, now_ms: int, running: Sequence[str] = ()) -> bool:
        """Run each background duty that is due once, and return whether that changed anything.

        Args:
            now_ms: the simulated time.
            running: the ids of the executions that the worker is running.
        """
        upcoming: dict[str, int] = {}
        read, has_changed = self._engine.store.read_index, False
        for duty in await current_duties(self._engine.store, self._duties):
            if duty.whole is not None:
                # A simulation loses no commits, so a repair would only cost time or hide a bug.
                if self._fired_at != now_ms and not duty.is_recheck:
                    await sweep(self._engine, duty)
                continue
            upto = now_ms - duty.grace_ms
            first = await read(duty.index, duty.scope, limit=1)
            if first and first[0][0] <= upto:
                # Compare the event log as well as the index, because a duty can make progress without
                # changing its index entry.
                before = await self._progress(duty, upto)
                await sweep(self._engine, duty, upto=upto)
                has_changed |= before != await self._progress(duty, upto)
                first = await read(duty.index, duty.scope, after=(upto, _LAST_MEMBER), limit=1)
            if duty.is_recheck:
                continue
            # Read more entries, because the first ones may be the expiry times of leases that will be
            # renewed.
            if first and duty.timers and running:
                first = await read(duty.index, duty.scope, limit=len(running) + 1)
            for at, name, member, *_ in await entries_of(self._engine.store, duty, first):
                is_renewed = duty.index == indexes.DUE_WORKER or (name == _LEASE and member in running)
                if not is_renewed and now_ms < at + duty.grace_ms < indexes.FOREVER:
                    upcoming.setdefault(name, at + duty.grace_ms)
        if self.upcoming.get(_STAYING, 0) > now_ms:
            upcoming[_STAYING] = self.upcoming[_STAYING]
        self.upcoming, self._fired_at = upcoming, now_ms
        return has_changed

    def add_staying(self, now_ms: int, instants: Iterable[int]) -> None:
        """Add the deadlines of handlers that wait on the worker, which no index has, to ``upcoming``."""
        self.upcoming.pop(_STAYING, None)
        if future := [instant for instant in instants if now_ms < instant < indexes.FOREVER]:
            self.upcoming[_STAYING] = min(future)

    async def _progress(self, duty: Duty, upto: int) -> object:
        store = self._engine.store
        return await store.last_event(), await store.read_index(duty.index, duty.scope, upto=upto)

    @property
    def can_move_work(self) -> bool:
        """Whether any timer is pending, other than the timers that only delete finished or expired data."""
        return bool(self.upcoming.keys() - {duty.name for duty in self._duties if duty.index in _REMOVALS})

    async def has_one_off(self) -> bool:
        """Return whether a sleep or timeout is pending, ignoring held-back and scheduled executions."""
        store = self._engine.store
        for index in (indexes.DUE_EXECUTION, indexes.DUE_SUSPENSION):
            async for member in members(store, index, ""):
                [record] = await load_records(store, [key_for(Execution, member)])
                if not isinstance(record, Execution) or _recurs(record):
                    continue
                if index == indexes.DUE_SUSPENSION or any(
                    name in _ONE_OFF for _, name in indexes.timers_of(record)
                ):
                    return True
        return _STAYING in self.upcoming


def _recurs(execution: Execution) -> bool:
    return bool(execution.held_back_count) or "flowfabric.schedule" in execution.tags


async def members(store: Store, index: str, scope: str) -> AsyncIterator[str]:
    """Yield the indexed string (``member``) of every row in one scope of an index."""
    after = None
    while page := await store.read_index(index, scope, after=after):
        for _, member in page:
            yield member
        after = page[-1]
