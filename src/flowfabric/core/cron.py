"""The times of a schedule, in milliseconds, and the record of which of them have run."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from datetime import UTC, datetime, timedelta, timezone
from itertools import count, islice, takewhile
from typing import TYPE_CHECKING, Final, TypeAlias

from flowfabric.contracts.cron import cron_fields

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from flowfabric.contracts.schedules import ScheduleTiming

Spans: TypeAlias = tuple[tuple[int, int], ...]
"""Stretches of times that have all run, as first and last time, in order. They outlive the executions."""

SPANS_MAX: Final = 256


def times_after(timing: ScheduleTiming, after: int) -> Iterator[int]:
    """The times that follow an instant, each later than the one before."""
    if not timing.cron:
        yield from count(after - after % timing.every_ms + timing.every_ms, timing.every_ms)
        return
    for at in _cron_times(timing, after):
        # A repeated hour gives times that have passed, and a gap may give one time twice.
        if at > after:
            yield at
            after = at


def _cron_times(timing: ScheduleTiming, after: int) -> Iterator[int]:
    """The times of an expression in order, from a little before an instant on."""
    from cronsim import CronSim  # noqa: PLC0415 - few programs need it

    fields, zone = cron_fields(timing.cron), timing.zone
    start = datetime.fromtimestamp(after // 1_000, zone)
    if zone is UTC or not (fields[0].startswith("*") or fields[1].startswith("*")):
        for moment in CronSim(" ".join(fields), start):
            yield round(moment.timestamp()) * 1_000
        return

    # Every instant at which the clocks show a matching time. Given the zone, cronsim steps by whole hours,
    # and loses times where clocks change by half an hour or not on the hour.
    repeated = (start.utcoffset() or timedelta()) - (start.replace(fold=1).utcoffset() or timedelta())
    second_passes: deque[int] = deque()
    for wall in CronSim(" ".join(fields), start.replace(tzinfo=None) - repeated):
        first, second = (round(wall.replace(tzinfo=zone, fold=fold).timestamp()) * 1_000 for fold in (0, 1))
        if first > second:  # the clocks leave this time out
            continue
        while second_passes and second_passes[0] < first:
            yield second_passes.popleft()
        yield first
        if second > first:
            second_passes.append(second)
    yield from second_passes


def time_after(timing: ScheduleTiming, after: int) -> int | None:
    """The first time after an instant; None if the expression matches no more."""
    return next(times_after(timing, after), None)


def times_between(timing: ScheduleTiming, first: int, last: int, limit: int) -> Sequence[int]:
    """The times from ``first`` to ``last``. The limit binds only cron times, which are found one by one."""
    if not timing.cron:
        return range(first + -first % timing.every_ms, last + 1, timing.every_ms)
    return list(islice(takewhile(lambda at: at <= last, times_after(timing, first - 1)), limit))


def local_time(timing: ScheduleTiming, at: int) -> datetime:
    """An instant as the clocks of the schedule's zone show it.

    It has a fixed offset: with a zone, Python takes both passes of a repeated hour for the same time.
    """
    moment = datetime.fromtimestamp(at / 1_000, timing.zone)
    return moment.astimezone(timezone(moment.utcoffset() or timedelta()))


def has_run(spans: Spans, at: int) -> bool:
    """Whether a time lies in one of the spans."""
    return any(first <= at <= last for first, last in spans)


def with_run(timing: ScheduleTiming, spans: Spans, at: int) -> Spans:
    """The spans with one more time.

    Beyond ``SPANS_MAX`` the narrowest gap is closed: a backfill then leaves it out, and nothing runs twice.
    """
    place = bisect_right(spans, (at, at))
    before, behind = list(spans[:place]), list(spans[place:])
    first = before.pop()[0] if before and time_after(timing, before[-1][1]) == at else at
    last = behind.pop(0)[1] if behind and time_after(timing, at) == behind[0][0] else at
    joined = [*before, (first, last), *behind]
    if len(joined) > SPANS_MAX:
        gap = min(range(SPANS_MAX), key=lambda place: joined[place + 1][0] - joined[place][1])
        joined[gap : gap + 2] = [(joined[gap][0], joined[gap + 1][1])]
    return tuple(joined)


def times_not_run(timing: ScheduleTiming, spans: Spans, start: int, end: int) -> Iterator[int]:
    """The times from ``start`` to before ``end`` that lie in no span."""
    for first, last in (*spans, (end, end)):
        gap_end = min(first, end)
        if start < gap_end:
            for at in times_after(timing, start - 1):
                if at >= gap_end:
                    break
                yield at
        start = max(start, last + 1)
