"""When a process sweeps a duty, given its role (``ranks``) and the duty's first entry.

A process waits longer before it joins a burst, because sweeping one entry twice is cheap, but sweeping
thousands twice is not. Workers share a chore's backlog by a hash of the ids, because one process cannot
remove what many finish.
"""

import math
import random
import time
from typing import Final

from flowfabric.engine.claims.roster import LAST_TURN, delay_ms
from flowfabric.engine.duties.ranks import DEPUTY, LEADER, STANDBY, Rank
from flowfabric.engine.duties.sweeps import BACKLOG_MS, BACKLOG_ROWS
from flowfabric.engine.duties.table import Duty
from flowfabric.engine.operations.lists import LAST, Row
from flowfabric.stores.base import Store
lazy from flowfabric.engine.engine import Engine

PATIENCE_MS: Final = {DEPUTY: 0, STANDBY: 250}
"""How long an overdue entry must stay first before a process concludes that no other one is sweeping."""
BURST_PATIENCE_MS: Final = {DEPUTY: 500, STANDBY: 2_000}
"""The same if ``BURST_ROWS`` entries are due. A commit then takes longer, and a second sweep costs more."""
BURST_ROWS: Final = 50
HELP_PATIENCE_MS: Final = 150
"""How long an entry must stay first for the sweep of a late burst to count as slow."""
HELP_AFTER_MS: Final = 1_000
HELP_S: Final = 2.0
"""Once a burst is ``HELP_AFTER_MS`` late, the processes take turns to join a slow sweep for this long.

A leader's handlers may slow it down without ever stopping it.
"""


class Watch:
    """One process's observation of one duty.

    Attributes:
        duty: the duty, which is replaced when stored retention periods change it.
        upto: the latest time in the duty's index that was due at the last read.
        is_prompted: whether this process has asked for a sweep, as when it leaves messages in the outbox.
            The leader does not learn of that.
        stop_at: the monotonic time at which the sweep is to end, even if entries are left.
    """

    def __init__(self, engine: Engine, duty: Duty, rank: Rank) -> None:
        self._engine = engine
        self.duty = duty
        self._rank = rank
        self.upto = 0
        self.is_prompted = False
        self.stop_at = math.inf
        self._first: Row | None = None
        self._first_since = 0.0
        self._has_backlog = False
        self._unranked_delay_ms = random.randint(delay_ms(1), delay_ms(LAST_TURN))  # noqa: S311 - jitter

    async def before_sweep_ms(self, store: Store) -> int:
        """Return the time until the next look at the duty, or 0 if this process should sweep now."""
        duty, first = self.duty, await self._read_first(store)
        if first is None or first[0] > self.upto:
            self.is_prompted = False
            return self._pause_ms(first)
        self.stop_at = math.inf
        if first != self._first:
            self._first, self._first_since = first, time.monotonic()
        role, overdue_ms = self._role(first), self.upto - first[0]
        watched_ms = int((time.monotonic() - self._first_since) * 1_000)
        may_share = bool(duty.gather_ms and duty.index and self._rank.positions) and overdue_ms >= BACKLOG_MS
        self._has_backlog = may_share and await self._has_due(BACKLOG_ROWS)
        if role == LEADER or self._has_backlog:
            return 0
        # The watched time ends the delay even if the store's clock stands still.
        if max(overdue_ms, watched_ms) < self._delay_ms(role):
            return self._pause_ms(first)
        if self.is_prompted:
            return 0
        is_burst = not duty.index or await self._has_due(BURST_ROWS)
        wait_ms = max(0, (BURST_PATIENCE_MS if is_burst else PATIENCE_MS)[role] - watched_ms)
        if wait_ms and is_burst and not duty.gather_ms:
            turn_ms = self._rank.until_turn_ms(self.upto)
            wait_ms = min(wait_ms, max(HELP_AFTER_MS - overdue_ms, HELP_PATIENCE_MS - watched_ms, turn_ms))
            self.stop_at = time.monotonic() + HELP_S
        return wait_ms

    async def after_sweep_ms(self, took_ms: int) -> int:
        """Return the time until the next look. Entries that the sweep could not remove do not shorten it."""
        duty, self.is_prompted = self.duty, False
        least_ms = max(1, min(duty.gather_ms - took_ms, duty.interval_ms))
        if self._has_backlog or time.monotonic() >= self.stop_at:  # The sweep has left entries to others.
            return least_ms
        return max(least_ms, self._pause_ms(await self._read_first(self._engine.store, (self.upto, LAST))))

    async def _read_first(self, store: Store, after: Row | None = None) -> Row | None:
        duty = self.duty
        if duty.first is not None:
            rows = await duty.first(self._engine.store)
        else:
            rows = await store.read_index(duty.index, duty.scope, after=after, limit=1)
        if not rows:
            return None
        self.upto = await store.now() - duty.grace_ms
        return rows[0]

    async def _has_due(self, count: int) -> bool:
        duty = self.duty
        rows = await self._engine.store.read_index(duty.index, duty.scope, upto=self.upto, limit=count)
        return len(rows) == count

    def _role(self, first: Row | None) -> int:
        """Return the role of this process. It looks after its own new entries, which others may not know."""
        duty, role = self.duty, self._rank.role
        if role != LEADER and first is not None:
            own = [
                at for index, at in self._engine.notifier.own_due if at >= first[0] and index == duty.index
            ]
            if first[0] in own:
                return LEADER
            if own and not duty.timers:  # ``OwnTimers`` fires those.
                return DEPUTY
        if duty.is_hastened or self.is_prompted:
            return min(role, DEPUTY)
        return STANDBY if duty.gather_ms and role == DEPUTY and self._rank.workers else role

    def _delay_ms(self, role: int) -> int:
        """Return how long a due entry is left to the processes with a higher role."""
        if role == STANDBY:
            return self.duty.gather_ms + delay_ms(LAST_TURN)
        return delay_ms(role) if role == LEADER or self._rank.positions else self._unranked_delay_ms

    def _pause_ms(self, first: Row | None) -> int:
        role, pause_ms = self._role(first), self.duty.interval_ms
        if first is not None:
            pause_ms = max(1, min(pause_ms, first[0] + self._delay_ms(role) - self.upto))
        return self._rank.until_tick_ms(pause_ms) if role == STANDBY else pause_ms
