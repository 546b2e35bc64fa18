"""The time axis. Lengths are proportional, except that a few long waits are cut by a break.

A break is drawn wider than any bar that is not cut, so a longer call never looks shorter than another.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from flowfabric.core.instants import shown_duration
from flowfabric.server.ui.timeline.spans import Activity, Span

BREAKS_MAX: Final = 6
BREAK_MS_MIN: Final = 100
"""The least time whose width a break takes, so that a step of a millisecond stays thin beside it."""
CUT_MS_MIN: Final = 1_000
CUT_FACTOR: Final = 3
"""A wait is cut only if that shortens it by this factor."""
CHILD_MS_MAX: Final = 600_000
"""The length above which a child may be cut like a wait. Its parent does not know when it has worked."""
LABEL_GAPS: Final = 10.0, 25.0
"""The least distance between two labels, in percent of a wide and of a narrow axis."""

_SECOND, _MINUTE, _HOUR, _DAY = 1_000, 60_000, 3_600_000, 86_400_000
_TICKS_MS: Final = (
    *(1, 2, 5, 10, 20, 50, 100, 200, 500),
    *(count * unit for unit in (_SECOND, _MINUTE) for count in (1, 2, 5, 10, 15, 30)),
    *(count * _HOUR for count in (1, 2, 3, 6, 12)),
    *(count * _DAY for count in (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 10_000)),
)


class Break(NamedTuple):
    """A wait that is cut. Positions are percentages of the axis."""

    left: float
    width: float
    length_ms: int


class Tick(NamedTuple):
    """A labelled position. An ``is_origin`` tick is an offset from the start; later ticks count from it."""

    left: float
    label: str
    is_origin: bool
    is_wide_only: bool = False


class Bar(NamedTuple):
    """A span as it is drawn. Positions are percentages of the axis."""

    left: float
    width: float
    activity: Activity


class Axis:
    """The positions of the times from ``start`` to ``end``.

    Args:
        origin: the time that the labels count from.
        start: the first time that is shown.
        end: the last time that is shown.
        spans: the spans of all rows.
    """

    def __init__(self, origin: int, start: int, end: int, spans: Sequence[Span]) -> None:
        self.origin, self.start, self.end = origin, start, max(end, start + 1)
        clipped = [
            Span(max(span.start, start), min(span.end, self.end), span.activity)
            for span in spans
            if span.end >= start and span.start <= self.end
        ]
        cuts, break_ms = _cuts(start, self.end, clipped)
        self._scale = 100 / (self.end - start + sum(break_ms - (last - first) for first, last in cuts))
        self.times = [start, *(at for cut in cuts for at in cut), self.end]
        """The times at which the scale changes. The parts between them are alternately kept and cut."""
        widths = (
            (break_ms if index % 2 else last - first) * self._scale
            for index, (first, last) in enumerate(pairwise(self.times))
        )
        self.positions = [round(left, 3) for left in accumulate(widths, initial=0.0)]
        self.breaks = [
            Break(self.positions[2 * index + 1], round(break_ms * self._scale, 3), last - first)
            for index, (first, last) in enumerate(cuts)
        ]

    def position(self, at: int) -> float:
        """Return a time's position as a percentage. Times outside the axis are at its edges."""
        at = min(max(at, self.start), self.end)
        index = min(bisect_right(self.times, at), len(self.times) - 1)
        (first, last), (left, right) = (
            self.times[index - 1 : index + 1],
            self.positions[index - 1 : index + 1],
        )
        return left + (right - left) * (at - first) / (last - first) if last > first else right

    def bars(self, spans: Sequence[Span]) -> list[Bar]:
        """Return the bars of one row. Those of one activity that touch are merged, and failures come last."""
        bars: list[Bar] = []
        order = list(Activity)[::-1]
        for span in sorted(
            spans, key=lambda span: (span.activity is Activity.FAILED, order.index(span.activity), span)
        ):
            is_empty_wait = span.start == span.end and span.activity is Activity.WAIT and len(spans) > 1
            if span.end < self.start or span.start > self.end or is_empty_wait:
                continue
            left, right = self.position(span.start), self.position(span.end)
            if bars and bars[-1].activity is span.activity and left <= bars[-1].left + bars[-1].width + 0.2:
                last = bars.pop()
                left, right = last.left, max(right, last.left + last.width)
            bars.append(Bar(round(left, 2), round(right - left, 2), span.activity))
        return bars

    def cuts_through(self, bars: Sequence[Bar]) -> list[float]:
        """Return the middle of each break that one of a row's bars runs through."""
        middles = (round(cut.left + cut.width / 2, 2) for cut in self.breaks)
        return [middle for middle in middles if any(0 < middle - bar.left < bar.width for bar in bars)]

    def ticks(self) -> list[Tick]:
        """Return the labelled positions, far enough apart to be read."""
        candidates = sorted(self._all_ticks(), key=lambda tick: not tick.is_origin)
        wide, narrow = (_spaced(candidates, gap) for gap in LABEL_GAPS)
        return sorted(tick._replace(is_wide_only=tick not in narrow) for tick in wide)

    def _all_ticks(self) -> Iterator[Tick]:
        step = next((one for one in _TICKS_MS if one * self._scale >= LABEL_GAPS[0]), _TICKS_MS[-1])
        for first, last in zip(self.times[::2], self.times[1::2], strict=True):
            offset = first - self.origin
            yield Tick(
                round(self.position(first), 2),
                f"at {shown_duration(offset)}" if offset else "0",
                is_origin=True,
            )
            for at in range(first + step, last + 1, step):
                label = f"{'+' if offset else ''}{shown_duration(at - first)}"
                yield Tick(round(self.position(at), 2), label, is_origin=False)


def _spaced(ticks: Sequence[Tick], gap: float) -> list[Tick]:
    """Keep each tick whose label fits. That of an origin at the end of the axis is written to its left."""
    kept: dict[Tick, float] = {}
    for tick in ticks:
        left = min(tick.left, 100 - gap * 0.7) if tick.is_origin else tick.left
        if left <= 100 - gap * 0.7 and all(abs(left - other) >= gap for other in kept.values()):
            kept[tick] = left
    return list(kept)


def _cuts(start: int, end: int, spans: Sequence[Span]) -> tuple[list[tuple[int, int]], float]:
    """Return the idle periods to cut, in order, and the time whose width each of them takes."""
    busy = [span for span in spans if _is_busy(span)]
    changes = Counter(span.start for span in busy)
    changes.subtract(span.end for span in busy)
    instants = sorted({start, end, *(at for span in spans for at in span[:2])})
    at_work = accumulate(changes[instant] for instant in instants)
    idle = [period for period, count in zip(pairwise(instants), at_work, strict=False) if not count]
    idle.sort(key=lambda period: period[0] - period[1])
    for number in range(min(BREAKS_MAX, len(idle)), 0, -1):
        cuts, shortest = idle[:number], idle[number - 1][1] - idle[number - 1][0]
        uncut = [span[:2] for span in spans if not any(span.start <= a and b <= span.end for a, b in cuts)]
        longest = max((last - first for first, last in (*uncut, *idle[number : number + 1])), default=0)
        kept_ms = end - start - sum(last - first for first, last in cuts)
        break_ms = max(BREAK_MS_MIN, 1.2 * longest, kept_ms / 6)
        if shortest >= max(CUT_MS_MIN, CUT_FACTOR * break_ms):
            return sorted(cuts), break_ms
    return [], 0


def _is_busy(span: Span) -> bool:
    if span.activity is Activity.CHILD:
        return span.end - span.start <= CHILD_MS_MAX
    return span.activity not in (Activity.WAIT, Activity.AWAITED)
