"""The handler option ``per_worker``, which limits how many of a worker's slots one handler may hold.

Each such handler, or group of handlers, has a pool of its own, and its runs hold a slot of that pool whenever
they hold one of the worker's. Claims are narrowed to what fits, and to the handlers whose spacing has passed,
so no run is claimed only to wait on the worker.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import ExitStack
from contextvars import Context
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from flowfabric.worker.slots import Slots

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from flowfabric.contracts.leases import ClaimBatchArgs
    from flowfabric.handlers import Handler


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

    def note_start(self, kind: str) -> None:
        """Leave a kind with a spacing out of the claims until that time has passed."""

        def end_rest() -> None:
            self._resting.discard(kind)
            self._changed()

        if kind in self._spacings:
            self._resting.add(kind)
            asyncio.get_running_loop().call_later(self._spacings[kind], end_rest, context=Context())

    def reserve(self, claim: ClaimBatchArgs) -> ClaimBatchArgs:
        """Narrow a claim to the free slots of each pool, and keep those until ``release`` is called.

        A claim has one limit for some of its kinds, which the process pool uses too. So it gets the
        smallest, and may end while some of these kinds still have room.
        """
        self.release()
        free = {kind: min(pool.free, claim.limit) for kind, pool in self.pools.items() if kind in claim.kinds}
        for kind in self._spacings.keys() & free.keys():
            free[kind] = 0 if kind in self._resting else min(free[kind], 1)
        kinds = claim.kinds - {kind for kind, count in free.items() if count <= 0}
        limits = dict.fromkeys(claim.process_kinds & kinds, claim.process_limit)
        wanted: dict[Slots, int] = {}
        for kind in free.keys() & kinds:
            wanted[self.pools[kind]] = max(free[kind], wanted.get(self.pools[kind], 0))
            if free[kind] < limits.get(kind, claim.limit):
                limits[kind] = free[kind]
        for pool, count in wanted.items():
            self._reserved.enter_context(pool.claiming(count))
        smallest = min(limits.values(), default=claim.limit)
        limit = smallest if limits.keys() == kinds else claim.limit
        return replace(
            claim, kinds=kinds, process_kinds=frozenset(limits), process_limit=smallest, limit=limit
        )

    def release(self) -> None:
        """Give up the slots that were kept for a claim, once its runs have taken theirs."""
        self._reserved.close()
