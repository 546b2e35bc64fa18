"""A manual clock for stores that run inside the test's process."""

from collections.abc import Callable
from typing import Final, Protocol

from flowfabric.stores.base import Store
from flowfabric.stores.clock import StoreClock

START_MS: Final = 1_700_000_000_000
"""The default start time of a manual clock, in milliseconds since the epoch."""


class ClockedStore(Store, Protocol):
    """A store whose ``clock`` attribute can be replaced."""

    clock: StoreClock


class ManualClock:
    """A clock that stands still until it is advanced. Attached stores take their time from it.

    >>> clock = ManualClock(1_000)
    >>> clock.advance(500)
    1500
    """

    def __init__(self, now_ms: int = START_MS) -> None:
        self.now_ms = now_ms

    def read(self) -> int:
        """Return the current time in milliseconds."""
        return self.now_ms

    def attach(self, store: ClockedStore) -> None:
        """Make the store read this clock instead of the host's."""
        store.clock = StoreClock(self.read)

    def advance(self, milliseconds: int) -> int:
        """Move the clock forward and return the new time."""
        try:
            assert milliseconds >= 0, "the clock cannot be advanced by a negative amount"
            self.now_ms += milliseconds
        except TypeError:
            raise TypeError(f"advance expected a number of milliseconds, but got {milliseconds!r}") from None
        return self.now_ms

    def seconds(self) -> Callable[[], float]:
        """Return a function that reads this clock in seconds, as a stand-in for ``time.monotonic``."""
        return lambda: self.now_ms / 1_000
