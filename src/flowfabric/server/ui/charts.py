"""Bar charts of the numbers of failed and completed executions over time.

Failures are drawn upwards and completions downwards, each on its own scale.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.contracts.tallies import TallyPoint, TallySeries

MINUTE_MS: Final = 60_000


class Bars(NamedTuple):
    """The numbers of failed and completed executions in each interval, earliest first."""

    failed: list[int]
    completed: list[int]
    minutes: int


def bars_of(series: TallySeries, minutes: int, points: Iterable[TallyPoint]) -> Bars:
    """Sum the counts in ``points`` into bars of ``minutes`` each, over the time range of ``series``."""
    width_ms = minutes * MINUTE_MS
    first = series.since // width_ms
    count = max(1, series.until // width_ms - first + 1)
    bars = Bars([0] * count, [0] * count, minutes)
    for point in points:
        index = min(count - 1, max(0, point.at // width_ms - first))
        bars.failed[index] += point.failed
        bars.completed[index] += point.completed
    return bars
