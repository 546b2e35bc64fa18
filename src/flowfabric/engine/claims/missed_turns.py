"""Tracking the workers that have missed a turn, because they are full, blocked or dead.

Nobody waits for such a worker until it claims, renews or releases a lease. It may still try in its own turn.
Every process learns both facts from the same notices, so the processes keep agreeing on the order.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from flowfabric.engine.claims.roster import delay_ms
from flowfabric.stores.notifications import Notice, lease_holder_digest

SKIPPED_S: Final = 30.0
"""How long a worker is skipped at most. The notice of its next lease may be lost."""
OFFERS_MAX: Final = 512
"""The maximum number of executions whose turns are watched. The oldest is dropped first."""


class Offer(NamedTuple):
    """The turns for one execution."""

    at: float
    namespace: str
    ranks: dict[str, int]


class MissedTurns:
    """The workers that are skipped, and the turns from which more may be learned. Times are monotonic.

    Attributes:
        offers: the turns of the executions that nobody has taken yet, by the digest of the queue row.
    """

    def __init__(self) -> None:
        self.offers: dict[int, Offer] = {}
        self._skipped_until: dict[int, float] = {}
        """The end of each worker's time of being skipped, by ``lease_holder_digest``."""

    def offer(self, row: int, namespace: str, ranking: Sequence[str], now: float) -> dict[str, int]:
        """Return each worker's rank for a new execution: the number of workers for which it waits."""
        skipped = self._skipped_until = {one: end for one, end in self._skipped_until.items() if end > now}
        ranks, rank = {}, 0
        for worker in ranking:
            ranks[worker] = rank
            rank += not (skipped and lease_holder_digest(namespace, worker) in skipped)
        if rank > 1:
            if len(self.offers) >= OFFERS_MAX:
                del self.offers[next(iter(self.offers))]
            self.offers[row] = Offer(now, namespace, ranks)
        return ranks

    def note(self, notice: Notice, now: float) -> None:
        """Skip the workers that a notice shows to have missed a turn, and stop skipping those that work."""
        offers = [self.offers.pop(row) for row in self.offers.keys() & notice.taken]
        if notice.topics is None:
            self._skipped_until.clear()
            return
        for digest in self._skipped_until.keys() & notice.topics:
            del self._skipped_until[digest]
        for at, namespace, ranks in offers:
            passed: list[tuple[int, int]] = []
            for worker, rank in ranks.items():
                if at + delay_ms(rank) / 1_000 > now:
                    break  # It was taken out of turn, or cancelled.
                if (digest := lease_holder_digest(namespace, worker)) in notice.topics:
                    missed = (one for one, earlier in passed if delay_ms(earlier) < delay_ms(rank))
                    self._skipped_until |= dict.fromkeys(missed, now + SKIPPED_S)
                    break
                passed.append((digest, rank))
