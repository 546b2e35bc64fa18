"""The order in which the processes of a store run the duties.

The newest worker that runs duties is the *leader*, and the next one its *deputy*. All other processes *stand
by*: they look at a duty only every few seconds, and sweep only if its first due entry stays where it is.
The order is a hint. If it is wrong, a sweep is late or is made twice.

A dead worker loses the lead to the next worker that starts, or when its registration expires. One that shuts
down hands the lead over at once, or within two seconds on PostgreSQL without ``LISTEN``.
"""

import asyncio
import logging
import random
import zlib
from typing import Final

from flowfabric.core.indexes import DUTY_WORKERS
from flowfabric.core.records import worker_identity
from flowfabric.core.topics import DUTY_RANKS
from flowfabric.engine.notifications.topics import DUE
lazy from flowfabric.engine.engine import Engine
lazy from flowfabric.stores.base import Store

LEADER, DEPUTY, STANDBY = range(3)
TICK_MS: Final = 2_000
"""The shortest interval at which a standby looks at a duty."""
HELP_TURN_MS: Final = 500
SHARERS_MAX: Final = 16
"""The maximum number of workers that share a backlog. Each of them reads all its index rows."""
ROTATION_MS: Final = 5_000
"""The interval at which the shares move on to the next worker, so that a silent worker's is not left."""

log = logging.getLogger("flowfabric.scanners")


class Rank:
    """The position of one engine among the workers that run duties, in all namespaces."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.workers = 0
        """The number of ranked workers, up to ``SHARERS_MAX``."""
        self.positions: list[int] = []
        """The positions of this engine's workers among them, in ascending order."""
        self._phase_ms = random.randrange(TICK_MS)  # noqa: S311 - jitter

    @property
    def role(self) -> int:
        """``LEADER``, ``DEPUTY`` or ``STANDBY``. A process without a worker follows all that have one."""
        if not self._engine.planner.is_shared:
            return LEADER
        return min(self.positions[0] if self.positions else max(self.workers, DEPUTY), STANDBY)

    async def follow(self, store: Store) -> None:
        """Keep the position up to date until cancelled, and wake all duties when it gives a higher role."""
        engine = self._engine
        with engine.notifier.subscribe(DUTY_RANKS) as changes:
            while True:
                # Without a notice the index is read too, because notices can be lost or turned off.
                if await changes.wait(self.until_tick_ms(0)) or engine.planner.is_shared:
                    before = self.role
                    try:
                        await self.read(store)
                    except Exception as error:  # noqa: BLE001 - the duties report a store's failures
                        log.debug("cannot read the order of the workers, and keeps the last one: %r", error)
                    if self.role < before:
                        engine.notifier.publish(set(engine.notifier.waited_for(DUE)) - {DUTY_RANKS})

    async def read(self, store: Store) -> None:
        """Read the position from the worker registry."""
        rows = await store.read_index(DUTY_WORKERS, "", limit=SHARERS_MAX)
        workers = self._engine.notifier.workers
        own = {worker_identity(worker.namespace or "", name) for name, worker in workers.items()}
        self.workers = len(rows)
        self.positions = [position for position, (_, member) in enumerate(rows) if member in own]

    def until_tick_ms(self, pause_ms: int) -> int:
        """Return the time until the last tick within a pause, or until the next tick if there is none.

        Reads that begin at the same tick share a round trip. Processes tick at different times, so that one
        has taken a duty over before the next one looks.
        """
        now_ms = round(asyncio.get_running_loop().time() * 1_000)
        next_ms = TICK_MS - (now_ms - self._phase_ms) % TICK_MS
        return next_ms + max(0, pause_ms - next_ms) // TICK_MS * TICK_MS

    def until_turn_ms(self, now: int) -> int:
        """Return the time until it is this process's turn to help the leader, or 0 during that turn."""
        turns = max(self.workers, 1)
        # The leader's own turn goes to the processes without a position.
        since_ms = (now - min(self.positions, default=0) * HELP_TURN_MS) % (turns * HELP_TURN_MS)
        return 0 if since_ms < HELP_TURN_MS else turns * HELP_TURN_MS - since_ms

    def share_of(self, rows: list[tuple[int, str]], now: int) -> list[tuple[int, str]]:
        """Return the rows of a backlog that fall to this engine's workers."""
        if self.workers <= 1:
            return rows
        shares = {(position + now // ROTATION_MS) % self.workers for position in self.positions}
        return [row for row in rows if zlib.crc32(row[1].encode()) % self.workers in shares]
