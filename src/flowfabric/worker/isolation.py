"""Running one execution while nothing else runs in this process.

Work whose workers have died again and again may be what ended them, or only have stood beside it. It runs
alone, so that it takes nobody along, and only what happens to it then counts against it.

That costs all others their slots, so everything about it has a bound. Who takes too long to end is not
waited for: the work is given back for a while, and a worker that has just started is free. And whoever runs
on for a minute, or twice as long after each further death, gets neighbours again.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary, WeakSet

from flowfabric.core.rules.shared.transitions import SUSPECT_LOSSES

if TYPE_CHECKING:
    from flowfabric.task.lease import Lease
    from flowfabric.worker.slots import Slots

ALONE_S: Final = 60.0
"""How long work runs alone after the second death in a row."""
PATIENCE_S: Final = 60.0
"""How long it waits to be alone."""
GIVEN_BACK_MS: Final = 60_000
"""How long it stays away after that."""
LOOK_S: Final = 0.02


class Isolation:
    """The workers in one event loop, and the suspects among their work.

    Attributes:
        workers: the slots of all of them.
    """

    def __init__(self) -> None:
        self.workers: WeakSet[Slots] = WeakSet()
        self._suspects: list[Lease] = []
        """Who runs alone, and who waits for that. Each has a slot."""

    @property
    def is_wanted(self) -> bool:
        """Whether nobody may claim, because somebody runs alone or waits for that."""
        return bool(self._suspects)

    async def begin(self, lease: Lease) -> bool:
        """Wait until nobody else is at work. Returns False if others take too long to end."""
        self._suspects.append(lease)
        try:
            async with asyncio.timeout(PATIENCE_S):
                while self._suspects[0] is not lease or self._others_at_work():  # noqa: ASYNC110 - it is rare
                    await asyncio.sleep(LOOK_S)
        except BaseException as error:
            self.end(lease)
            if isinstance(error, TimeoutError):
                return False
            raise
        lease.alone = True
        alone_s = ALONE_S * 2 ** min(lease.claim.lost_leases - SUSPECT_LOSSES, 16)
        asyncio.get_running_loop().call_later(alone_s, self.end, lease)
        return True

    def end(self, lease: Lease) -> None:
        """Let others run beside it, or after it."""
        lease.alone = False
        if lease in self._suspects:
            self._suspects.remove(lease)

    def _others_at_work(self) -> bool:
        """Handlers that wait for other executions have lent their slots: it may be this one."""
        return sum(slots.taken for slots in self.workers) > len(self._suspects)


_isolations: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, Isolation]] = WeakKeyDictionary()


def isolation_here() -> Isolation:
    """That of the running event loop."""
    loop = asyncio.get_running_loop()
    if loop not in _isolations:
        _isolations[loop] = Isolation()
    return _isolations[loop]
