"""The CPU time of an item of each feature, through each interface, at one size and at ten times that size.

An item may cost at most half more at the larger size. Each measurement has its own store, and counts this
process and the store's server, without the seeding. ``FF_BENCH_CASES`` selects cases by a regular expression.
"""

import asyncio
import os
import re

from bench.breadth.cases import CASES
from bench.breadth.meter import Case, cpu_s_of
from bench.scene import Figure

GROWTH_MAX = 1.5


async def measure(url: str) -> list[Figure]:
    """Measure the chosen cases on the kind of store that the URL names."""
    chosen = [case for case in CASES if re.search(os.environ.get("FF_BENCH_CASES", ""), case.name)]
    return [await asyncio.to_thread(_growth_of, case, url) for case in chosen]


def _growth_of(case: Case, url: str) -> Figure:
    cpu_s_of(case, url, 2)  # imports, and fills the caches
    small_ms, large_ms = (cpu_s_of(case, url, size) / size * 1_000 for size in (case.size, 10 * case.size))
    return Figure(
        name=case.name,
        value=large_ms / small_ms,
        unit="x",
        ceiling=GROWTH_MAX,
        note=f"{small_ms:.3g} ms an item of {case.size:,}, {large_ms:.3g} of {10 * case.size:,}",
    )
