"""The handler option ``per_worker``, which limits how many of a worker's slots one handler may hold.

Each such handler, or group of handlers, has a pool of its own, and its runs hold a slot of that pool whenever
they hold one of the worker's. Claims are narrowed to what fits, and to the handlers whose spacing has passed,
so no run is claimed only to wait on the worker, except those that are prefetched.
"""

import asyncio
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from contextvars import Context
from functools import lru_cache
from typing import Any

from msgspec.structs import replace

from flowfabric.contracts.leases import ClaimBatchArgs
from flowfabric.handlers import Handler
from flowfabric.worker.prefetch import Prefetch
from flowfabric.worker.slots import Slots


class HandlerSlots:
    """The slot pools of a worker's handlers that have ``per_worker``.

    Args:
        changed: a callback for when a slot of one of the pools becomes free.

    Attributes:
        pools: the pool of each such handler, by kind.
    """

    def __init__(self, changed: Callable[[], None]) -> None:
        self.pools: dict[str, Slots] = {}
        self._changed = changed
        self._reserved = ExitStack()
        self._groups: dict[str, Slots] = {}
        self._limits: list[tuple[Slots, str, frozenset[str]]] = []
        """Each limit's pool, one of its kinds, and all of them. A kind with a spacing has its own limit."""
        self._spacings: dict[str, float] = {}
        self._resting: set[str] = set()
        """The kinds whose spacing has not passed since their last start."""

    def serve(self, handlers: Mapping[str, Handler[..., Any]]) -> None:
        """Apply the limits of these handlers. The runs of a replaced handler count towards its new limit."""
        for kind, handler in handlers.items():
            if kind in self.pools:
                self.pools[kind].resize(handler.per_worker or sys.maxsize)
            elif handler.per_worker is not None:
                pool, group = Slots(handler.per_worker, self._changed), handler.slot_group
                self.pools[kind] = self._groups.setdefault(group, pool) if group else pool
        self._spacings = {kind: one.spacing_s for kind, one in handlers.items() if one.spacing_s}
        members: dict[tuple[Slots, str], set[str]] = {}
        for kind, pool in self.pools.items():
            members.setdefault((pool, kind if kind in self._spacings else ""), set()).add(kind)
        self._limits = [(pool, min(kinds), frozenset(kinds)) for (pool, _), kinds in members.items()]

    def note_start(self, kind: str) -> None:
        """Leave a kind with a spacing out of the claims until that time has passed."""

        def end_rest() -> None:
            self._resting.discard(kind)
            self._changed()

        if kind in self._spacings:
            self._resting.add(kind)
            asyncio.get_running_loop().call_later(self._spacings[kind], end_rest, context=Context())

    def reserve(self, claim: ClaimBatchArgs, prefetches: Mapping[str, Prefetch]) -> ClaimBatchArgs:
        """Narrow a claim to the free slots of each pool, and keep those until ``release`` is called.

        A claim has one limit for some of its kinds, which the process pool uses too. So it gets the
        smallest, and may end while some of these kinds still have room.
        """
        self.release()
        full, limited, wanted = list[frozenset[str]](), [claim.process_kinds], dict[Slots, int]()
        smallest = claim.limit
        for pool, kind, members in self._limits:
            if members.isdisjoint(claim.kinds):
                continue
            most = int(kind not in self._resting) if kind in self._spacings else claim.limit
            count = min(most, pool.free + (prefetches[kind].wanted if kind in prefetches else 0))
            if count <= 0:
                full.append(members)
                continue
            wanted[pool] = max(min(count, pool.free), wanted.get(pool, 0))
            if count < claim.limit:
                limited.append(members)
                smallest = min(smallest, count)
        for pool, count in wanted.items():
            self._reserved.enter_context(pool.claiming(count))
        kinds, limited_kinds = _narrowed(claim.kinds, tuple(full), tuple(limited))
        if not claim.process_kinds.isdisjoint(kinds):
            smallest = min(smallest, claim.process_limit)
        limit = smallest if len(limited_kinds) == len(kinds) else claim.limit
        return replace(claim, kinds=kinds, process_kinds=limited_kinds, process_limit=smallest, limit=limit)

    def release(self) -> None:
        """Give up the slots that were kept for a claim, once its runs have taken theirs."""
        self._reserved.close()


@lru_cache(maxsize=64)
def _narrowed(
    kinds: frozenset[str], full: tuple[frozenset[str], ...], limited: tuple[frozenset[str], ...]
) -> tuple[frozenset[str], frozenset[str]]:
    """Return a claim's kinds, and the limited ones. The same objects return, so later caches hit fast."""
    kinds = kinds.difference(*full)
    return kinds, kinds & frozenset().union(*limited)
