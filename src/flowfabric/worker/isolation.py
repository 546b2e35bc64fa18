"""Running one execution while nothing else runs in this process.

If workers keep dying while they run an execution, that execution may be the cause or just a bystander.
Running it alone keeps it from taking other executions down, and only crashes that happen while it runs alone
count against it. Suspects with fewer such crashes run first, because those that wait die with the worker too.

Isolation blocks all other slots, so each phase has a time limit. If the other handlers take too long to
finish, the suspect execution goes back to the queue for a while, where a freshly started, idle worker can
claim it. Isolation ends after one minute, and this limit doubles with each further crash.
"""

import asyncio
from bisect import insort
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

from flowfabric.core.rules.shared.transitions import SUSPECT_LOSSES
lazy from flowfabric.task.leases.lease import Lease
lazy from flowfabric.worker.slots import Slots

ALONE_S: Final = 60.0
"""How long an execution runs in isolation after two workers in a row have crashed while running it."""
PATIENCE_S: Final = 60.0
"""How long an execution that is suspected of crashing workers waits for the other handlers to finish."""
GIVEN_BACK_MS: Final = 60_000
"""How long an execution that is suspected of crashing workers is delayed if it could not run alone."""
POLL_S: Final = 0.02


class Isolation:
    """Isolates executions that are suspected of crashing workers. All workers in an event loop share it.

    Attributes:
        workers: the slot pool of each worker.
    """

    def __init__(self) -> None:
        self.workers: WeakSet[Slots] = WeakSet()
        self._suspects: list[Lease] = []
        """The leases of the executions that are running alone or waiting to run alone, in that order.

        Each occupies a slot.
        """

    @property
    def is_wanted(self) -> bool:
        """Whether an execution is running alone or waiting to run alone, so that claiming must pause."""
        return bool(self._suspects)

    async def begin(self, lease: Lease) -> bool:
        """Wait until no other handler is running. Return False if the others take too long to finish."""
        insort(self._suspects, lease, key=lambda one: (not one.alone, one.claim.lost_alone))
        try:
            async with asyncio.timeout(PATIENCE_S):
                await asyncio.sleep(0)  # An eager task gets here before the rest of its claim has slots.
                while self._suspects[0] is not lease or self._others_at_work():  # noqa: ASYNC110 - isolation is rare, so polling is fine
                    await asyncio.sleep(POLL_S)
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
        """End the isolation of this lease's execution, so that other executions can run again."""
        lease.alone = False
        if lease in self._suspects:
            self._suspects.remove(lease)

    def _others_at_work(self) -> bool:
        """Return whether any handler is running, other than those of the executions to be isolated.

        A handler that has lent its slot while it waits is ignored, because it may be waiting for the isolated
        execution.
        """
        return sum(slots.taken for slots in self.workers) > len(self._suspects)


_isolations: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, Isolation]] = WeakKeyDictionary()


def isolation_here() -> Isolation:
    """Return the ``Isolation`` of the running event loop."""
    loop = asyncio.get_running_loop()
    if loop not in _isolations:
        _isolations[loop] = Isolation()
    return _isolations[loop]
