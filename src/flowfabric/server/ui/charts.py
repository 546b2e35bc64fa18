"""Bar charts over time.

Series of very different sizes, such as failures and completions, each get a panel with its own labelled
scale. The small charts in tables have no room for labels, so they draw both on one scale.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, NamedTuple

from flowfabric.contracts.limits import DAY_MS
from flowfabric.server.ui.formats import duration, number

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from flowfabric.contracts.tallies import TallyPoint, TallySeries

MINUTE_MS: Final = 60_000


class Bars(NamedTuple):
    """The numbers of failed and completed executions in each interval, earliest first."""

    failed: list[int]
    completed: list[int]

    @property
    def ended(self) -> list[int]:
        """The sums of both in each interval."""
        return list(map(sum, zip(self.failed, self.completed, strict=True)))


class Panel(NamedTuple):
    """One series of a chart, with its own scale."""

    label: str
    values: Sequence[int]
    tone: str = ""
    shown: Callable[[int], str] = number
    """The function that formats a value."""
    is_summed: bool = True
    """Whether the total is stated."""


class Chart(NamedTuple):
    """Panels that share a time axis, whose last interval is the current one."""

    since: int
    interval_ms: int
    panels: Sequence[Panel]

    @property
    def interval(self) -> str:
        """The length of one bar, in words."""
        words = {MINUTE_MS: "minute", 60 * MINUTE_MS: "hour", DAY_MS: "day"}
        return words.get(self.interval_ms) or duration(self.interval_ms)

    def start_of(self, position: int) -> str:
        """Format the start of a bar in UTC."""
        start = datetime.fromtimestamp((self.since + position * self.interval_ms) / 1_000, UTC)
        return f"{start.day} {start:%b}" if self.interval_ms == DAY_MS else f"{start.day} {start:%b %H:%M}"


def outcome_panels(bars: Bars, *, is_summed: bool = True) -> list[Panel]:
    """Return the panels of failures and of completions."""
    return [
        Panel("Failed", bars.failed, "bad", is_summed=is_summed),
        Panel("Completed", bars.completed, is_summed=is_summed),
    ]


def bars_of(series: TallySeries, minutes: int, points: Iterable[TallyPoint]) -> Bars:
    """Sum the counts in ``points`` into bars of ``minutes`` each, over the time range of ``series``."""
    width_ms = minutes * MINUTE_MS
    first = series.since // width_ms
    count = max(1, series.until // width_ms - first + 1)
    bars = Bars([0] * count, [0] * count)
    for point in points:
        index = min(count - 1, max(0, point.at // width_ms - first))
        bars.failed[index] += point.failed
        bars.completed[index] += point.completed
    return bars
