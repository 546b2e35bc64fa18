"""Long loops: sync code against async code, the commits of reports and groups, and a simulation's growth."""

import asyncio
from collections.abc import Callable
from statistics import median
from unittest import mock

from bench.breadth import cases
from bench.breadth.meter import Case, cpu_s_of, in_python
from bench.scene import Figure
from flowfabric.stores.urls import store_for

ROUNDS, REPORTS, MEMBERS = 500, 2_000, 1_000
SAMPLES = 3


async def measure(url: str, *, scale: float = 1) -> list[Figure]:
    """Measure on new stores of the URL's kind. ``scale`` multiplies the sizes."""
    return await asyncio.to_thread(_measure, url, *(int(size * scale) for size in (ROUNDS, REPORTS, MEMBERS)))


def _measure(url: str, rounds: int, reports: int, members: int) -> list[Figure]:
    def cost_s(act: Callable[..., object], size: int) -> float:
        return cpu_s_of(Case("", size, act), url, size) / size

    def ratio(name: str, first: tuple, second: tuple, ceiling: float) -> Figure:
        cost_s(second[0], 2)  # imports, and fills the caches
        pairs = [(cost_s(*first), cost_s(*second)) for _ in range(SAMPLES)]
        note = "{:.2f} against {:.2f} ms".format(*(median(side) * 1_000 for side in zip(*pairs, strict=True)))
        return Figure(name=name, value=median(a / b for a, b in pairs), unit="x", ceiling=ceiling, note=note)

    def commits(name: str, act: Callable[..., object], size: int, ceiling: int) -> Figure:
        kind = type(store_for(url))
        with mock.patch.object(kind, "commit", autospec=True, side_effect=kind.commit) as commit:
            cost_s(act, size)
        return Figure(name=f"commits for {size:,} {name}", value=commit.call_count, unit="", ceiling=ceiling)

    def loop(kind: str) -> tuple:
        return in_python(cases.long_run(kind)), rounds

    simulated = cases.simulated("sleeps")
    return [
        *(
            ratio(f"CPU time of {rounds} {kind}, sync against async", loop(f"sync_{kind}"), loop(kind), 1.5)
            for kind in ("children", "sleeps", "signals")
        ),
        commits("reports", in_python(cases.long_run("progress")), reports, 50),
        commits("sync reports", in_python(cases.long_run("sync_progress")), reports, 50),
        commits("members of a group", cases.celery_group, members, 20),
        ratio(
            f"a simulated round of {rounds} against {rounds // 10}",
            (simulated, rounds),
            (simulated, rounds // 10),
            1.3,
        ),
    ]
