"""The limits at which a worker stops, so that its supervisor replaces it with a fresh process."""

import sys

from flowfabric.util.platform import resident_bytes


class Limits:
    """The number of claims and the amount of memory that one worker may use. None means no limit.

    Attributes:
        runs_left: how many more executions the worker may claim.
    """

    def __init__(self, max_runs: int | None, max_memory_bytes: int | None) -> None:
        self._max_runs, self._max_memory_bytes = max_runs, max_memory_bytes
        self.runs_left = sys.maxsize if max_runs is None else max_runs
        self.is_set = max_runs is not None or max_memory_bytes is not None

    def reached(self) -> str | None:
        """Describe the limit that has been reached, or return None."""
        if self.runs_left <= 0:
            return f"it has claimed its limit of {self._max_runs} runs"
        if self._max_memory_bytes is not None and (size := resident_bytes()) > self._max_memory_bytes:
            limit_mib = self._max_memory_bytes / 2**20
            return f"its resident size of {size / 2**20:.1f} MiB is above its limit of {limit_mib:.1f} MiB"
        return None
