"""The measurements by which the connection pool grows and shrinks.

Calls tend to come in bursts of a few milliseconds, so a pool that opened a connection for each concurrent
call would soon be full, although its connections are nearly always idle.

An idle timeout would not shrink it, because a process's polls coincide often enough to keep connections open.
"""

from typing import Final

KEPT: Final = 2
"""The number of connections that are opened without waiting, and kept while they are idle."""
WAITED_S_MAX: Final = 0.05
"""How long one caller waits, or all callers together within a second, before the pool grows by one."""
REVIEW_S: Final = 10.0
USED_S_MIN: Final = 0.2
"""How long a further connection must be in use between two reviews in order to stay open."""


class Demand:
    """How long callers have waited for a pool's connections, and how long they have used each.

    Attributes:
        used_s: each open connection's time in use since the last review, oldest connection first.
    """

    def __init__(self, now: float) -> None:
        self.used_s: dict[object, float] = {}
        self._reviewed_at = self._second_began_at = now
        self._waited_s = 0.0

    def note_wait(self, began_at: float, now: float) -> bool:
        """Count a caller's wait for a connection, and return whether the pool should grow."""
        if now - self._second_began_at > 1:
            self._waited_s, self._second_began_at = 0.0, now
        self._waited_s += now - began_at
        return self._waited_s >= WAITED_S_MAX

    def note_growth(self) -> None:
        """Forget the waits that a new connection is to relieve."""
        self._waited_s = 0.0

    def review(self, now: float) -> list[object]:
        """Return the connections that the pool can do without, if a review is due."""
        if now - self._reviewed_at < REVIEW_S:
            return []
        spare = [one for one in list(self.used_s)[KEPT:] if self.used_s[one] < USED_S_MIN]
        self.used_s, self._reviewed_at = dict.fromkeys(self.used_s, 0.0), now
        return spare
