"""The limits at which a worker stops, so that its supervisor replaces it with a fresh process."""

from __future__ import annotations

import os
import resource
import sys
from pathlib import Path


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


def resident_bytes() -> int:
    """Return this process's resident size, or its peak on systems that do not report the present size."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1_024)
