"""Bar charts over time.

Series of very different sizes, such as failures and completions, each get a panel with its own labelled
scale. The small charts in tables have no room for labels, so they draw both on one scale.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from html import escape
from typing import Final, NamedTuple

from flowfabric.contracts.limits import DAY_MS
from flowfabric.core.instants import moment_of, shown_duration
from flowfabric.server.ui.formats import number
lazy from flowfabric.contracts.tallies import TallyPoint, TallySeries

MINUTE_MS: Final = 60_000


class Bars(NamedTuple):
    """The numbers of failed and completed executions in each interval, earliest first."""

    failed: list[int]
    completed: list[int]

    @property
    def ended(self) -> list[int]:
        """The sums of both in each interval."""
        return list(map(sum, zip(self.failed, self.completed, strict=True)))

    def merged(self, count_max: int) -> Bars:
        """Return at most ``count_max`` bars, by adding up neighbours."""
        step = -(-len(self.failed) // count_max)
        starts = range(0, len(self.failed), step)
        return self if step == 1 else Bars(*([sum(one[at : at + step]) for at in starts] for one in self))

    def paths(self) -> tuple[str, str]:
        """Return the SVG paths of all ends and of the failures, on one scale. No bar is too low to see."""
        most = max(ended := self.ended)

        def path(values: list[int]) -> str:
            bars = ((index, 6 + 94 * value // most) for index, value in enumerate(values) if value)
            return "".join([f"M{10 * index + 1} 100v-{height}h8V100z" for index, height in bars])

        return path(ended), path(self.failed)


class Panel(NamedTuple):
    """One series of a chart, with its own scale."""

    label: str
    values: Sequence[int]
    tone: str = ""
    shown: Callable[[int], str] = number
    """The function that formats a value."""
    is_summed: bool = True
    """Whether the total is stated."""
    state: str = ""
    """The state of the runs to which the bars link, if they do."""


class Chart(NamedTuple):
    """Panels that share a time axis, whose last interval is the current one."""

    since: int
    interval_ms: int
    panels: Sequence[Panel]

    @property
    def interval(self) -> str:
        """The length of one bar, in words."""
        words = {MINUTE_MS: "minute", 60 * MINUTE_MS: "hour", DAY_MS: "day"}
        return words.get(self.interval_ms) or shown_duration(self.interval_ms)

    def time_of(self, position: int) -> int:
        """Return the start of a bar, which its labels have in ``data-bar`` for ``zone.js``."""
        return self.since + position * self.interval_ms

    def start_of(self, position: int) -> str:
        """Format the start of a bar in UTC."""
        return _label(self.time_of(position), is_day=self.interval_ms == DAY_MS)

    def rectangles(self, panel: Panel, list_url: str = "") -> str:
        """Return a panel's bars as SVG, each with a link to its interval of the list at ``list_url``.

        A page has thousands of bars, which a template would render too slowly.
        """
        most, parts = max(panel.values), []
        for index, value in enumerate(panel.values):
            if value:
                height = max(3, 100 * value // most)
                bar = (
                    f'<rect x="{10 * index + 1}" y="{100 - height}" width="8" height="{height}">'
                    f'<title data-bar="{self.time_of(index)}">'
                    f"{self.start_of(index)}: {panel.shown(value)}</title></rect>"
                )
                parts.append(self._linked(bar, index, f"{list_url}&counted={value}") if list_url else bar)
        return "".join(parts)

    def _linked(self, bar: str, index: int, list_url: str) -> str:
        start = self.time_of(index)
        url = escape(f"{list_url}&since={_typed(start)}&until={_typed(start + self.interval_ms)}")
        # The path makes a low bar easy to hit. Tab skips the bars, since the list has fields for times.
        return f'<a href="{url}" tabindex="-1"><path d="M{10 * index} 0h10v100h-10z"/>{bar}</a>'


def outcome_panels(bars: Bars, *, is_summed: bool = True) -> list[Panel]:
    """Return the panels of failures and of completions."""
    return [
        Panel("Failed", bars.failed, "bad", is_summed=is_summed, state="failed"),
        Panel("Completed", bars.completed, is_summed=is_summed, state="completed"),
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


def _typed(at: int) -> str:
    return f"{moment_of(at / 1_000):%Y-%m-%dT%H:%MZ}"


@lru_cache(1_024)
def _label(at: int, *, is_day: bool) -> str:
    start = moment_of(at / 1_000)
    return f"{start.day} {start:%b} UTC" if is_day else f"{start.day} {start:%b %H:%M} UTC"
