"""The handler option ``per_worker``, which limits how many of a worker's slots one handler may hold.

Each such handler has a pool of its own, and its runs hold a slot of that pool whenever they hold one of the
worker's. Claims are narrowed to what fits, so no run is claimed only to wait on the worker.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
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

    def serve(self, handlers: Mapping[str, Handler[..., Any]]) -> None:
        """Apply the limits of these handlers. The runs of a replaced handler count towards its new limit."""
        for kind, handler in handlers.items():
            if kind in self.pools:
                self.pools[kind].resize(handler.per_worker or sys.maxsize)
            elif handler.per_worker is not None:
                self.pools[kind] = Slots(handler.per_worker, self._changed)

    def reserve(self, claim: ClaimBatchArgs) -> ClaimBatchArgs:
        """Narrow a claim to the free slots of each pool, and keep those until ``release`` is called.

        A claim has one limit for some of its kinds, which the process pool uses too, and which older servers
        obey. So it gets the smallest, and may end while some of these kinds still have room.
        """
        self.release()
        free = {kind: min(pool.free, claim.limit) for kind, pool in self.pools.items() if kind in claim.kinds}
        kinds = claim.kinds - {kind for kind, count in free.items() if count <= 0}
        limits = dict.fromkeys(claim.process_kinds & kinds, claim.process_limit)
        for kind in free.keys() & kinds:
            self._reserved.enter_context(self.pools[kind].claiming(free[kind]))
            if free[kind] < limits.get(kind, claim.limit):
                limits[kind] = free[kind]
        smallest = min(limits.values(), default=claim.limit)
        limit = smallest if limits.keys() == kinds else claim.limit
        return replace(
            claim, kinds=kinds, process_kinds=frozenset(limits), process_limit=smallest, limit=limit
        )

    def release(self) -> None:
        """Give up the slots that were kept for a claim, once its runs have taken theirs."""
        self._reserved.close()
