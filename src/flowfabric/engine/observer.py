"""The hook for metrics about commits, duty sweeps and feed lag.

An observer is called on the event loop, so it must be quick and must not raise.
Without an observer, no timings are reported.
"""

from typing import Protocol, runtime_checkable

lazy from flowfabric.stores.base import Durability


class Observer(Protocol):
    """A receiver of notifications about an engine's internal activity, such as commits and duty sweeps."""

    def committed(self, commands: int, elapsed_s: float) -> None:
        """Record a commit of ``commands`` commands that the store acknowledged."""

    def conflicted(self, commands: int, elapsed_s: float) -> None:
        """Record a commit that was rejected because another writer had changed its records."""

    def swept(self, duty: str, entries: int, elapsed_s: float) -> None:
        """Record one sweep of a background duty, which found ``entries`` due entries."""

    def sweep_failed(self, duty: str) -> None:
        """Record a failed sweep of a background duty. The duty will retry."""

    def tailed(self, events_behind: int) -> None:
        """Record a feed reader's lag: the number of events between its last page and the end of the log."""

    def attested(self, durability: Durability) -> None:
        """Record the durability that the store has reported."""


@runtime_checkable
class ExecutionObserver(Protocol):
    """An optional extension of ``Observer``, for the executions that the engine's commits end."""

    def execution_ended(self, kind: str, outcome: str, durations_ms: tuple[int, int] | None) -> None:
        """Record the end of an execution, with its waiting and running time if it was ever claimed."""


@runtime_checkable
class RepairObserver(Protocol):
    """An optional extension of ``Observer``, for the waits that the engine repairs."""

    def wait_repaired(self) -> None:
        """Record that a lost wake-up was sent again."""
