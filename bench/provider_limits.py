"""How well a backlog keeps and uses a provider's limits, with two worker processes of which one is killed."""

from __future__ import annotations

import time
from bisect import bisect_left, bisect_right
from itertools import accumulate
from statistics import mean
from typing import TYPE_CHECKING

from bench.rig import Process, Rig, StoreSetup, open_rig, order_all, require
from bench.scene import Figure

if TYPE_CHECKING:
    from bench.systems.marks import Mark

MODULE = "provider.flowfabric"
RUNS = 5_000
WINDOW_S = 60.0
CALL_SHARE = 1 / 30
"""The length of a call, as a part of the window."""
MEAN_TOKENS = 400
WORKERS, SLOTS = 2, 32


def measure(
    store: StoreSetup, *, jobs: int | None, window_s: float = WINDOW_S, **_comparison: int
) -> list[Figure]:
    """Let a backlog of ten windows' worth of calls run for three windows after all have begun to wait.

    It runs once, because its figures are counts.
    """
    runs = jobs or RUNS
    limits = {"requests": runs // 10, "tokens": runs // 10 * MEAN_TOKENS}
    with open_rig(MODULE, store) as rig:
        client, *workers = rig.start_processes(1 + WORKERS)
        order_all([client, *workers], "prepare", limits, window_s)
        client.order("submit", runs, 2 * MEAN_TOKENS, window_s * CALL_SHARE)
        order_all(workers, "background", "work", SLOTS)
        rig.wait_for("start", runs)
        while len({start.value for start in rig.marks.read("start")}) < runs:
            time.sleep(0.1)
        all_waiting_at = time.monotonic()
        time.sleep(window_s)
        starts, calls = (
            sum(one.at > all_waiting_at for one in rig.marks.read(name)) for name in ("start", "call")
        )
        require(calls > 0, "no call was made in a whole window")
        _replace_during_a_call(rig, workers[0], limits, window_s)
        time.sleep(2 * window_s)
        seen = sorted(rig.marks.read("call"), key=lambda call: call.at)
    name = f"a provider's limits, {store.kind}"
    most = _most_in_a_window(seen, window_s)
    return [
        *(
            Figure(name=f"{name}, most {unit} in a window", value=most[unit], unit="", ceiling=limit)
            for unit, limit in limits.items()
        ),
        Figure(name=f"{name}, share used", value=100 * _share(seen, limits, window_s), unit="%", floor=85),
        Figure(name=f"{name}, a handler's starts for each call", value=starts / calls, unit="", ceiling=2),
    ]


def _replace_during_a_call(rig: Rig, worker: Process, limits: dict[str, int], window_s: float) -> None:
    [successor] = rig.start_processes(1)
    successor.order("prepare", limits, window_s)
    made, end = len(rig.marks.read("call")), time.monotonic() + 2 * window_s
    while len(rig.marks.read("call")) < made + limits["requests"] // 10:
        require(time.monotonic() < end, "the calls have stopped")
        time.sleep(0.01)
    rig.kill(worker)
    successor.order("background", "work", SLOTS)


def _totals(calls: list[Mark]) -> dict[str, list[float]]:
    """Return, for each dimension, the sum of the calls before each call."""
    tokens = accumulate((call.value for call in calls), initial=0.0)
    return {"requests": list(map(float, range(len(calls) + 1))), "tokens": list(tokens)}


def _most_in_a_window(calls: list[Mark], window_s: float) -> dict[str, float]:
    times = [call.at for call in calls]
    ends = [bisect_left(times, at + window_s) for at in times]
    return {
        unit: max(sums[end] - sums[first] for first, end in enumerate(ends))
        for unit, sums in _totals(calls).items()
    }


def _share(calls: list[Mark], limits: dict[str, int], window_s: float) -> float:
    """Return the window's length divided by the mean time in which the calls use up one of the limits."""
    totals, spans = _totals(calls), []
    for first, call in enumerate(calls):
        beyond = min(bisect_right(sums, sums[first] + limits[unit]) - 1 for unit, sums in totals.items())
        if beyond < len(calls):
            spans.append(calls[beyond].at - call.at)
    return window_s / mean(spans)
