"""Computing a schedule's run times, in milliseconds since 1970, and tracking which of them have run."""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta, timezone
from itertools import count, islice, takewhile
from typing import Final, TypeAlias

lazy from cronsim import CronSim

from flowfabric.contracts.cron import cron_fields
from flowfabric.contracts.schedules import SCHEDULED_AT_TAG, SCHEDULED_ZONE_TAG, ScheduleTiming
from flowfabric.core.instants import moment_of
from flowfabric.errors import InvalidInput

Spans: TypeAlias = tuple[tuple[int, int], ...]
"""The scheduled times that have already run, as sorted ``(first, last)`` ranges.

The ranges remain stored after the executions for those times have been deleted.
"""

SPANS_MAX: Final = 256


def times_after(timing: ScheduleTiming, after: int) -> Iterator[int]:
    """Yield the scheduled times later than ``after``, in strictly increasing order."""
    if not timing.cron:
        yield from count(after - after % timing.every_ms + timing.every_ms, timing.every_ms)
        return
    for at in _cron_times(timing, after):
        # A clock change can produce times in the past (a repeated hour) or duplicates (a skipped hour).
        if at > after:
            yield at
            after = at


def _cron_times(timing: ScheduleTiming, after: int) -> Iterator[int]:
    """Yield a cron expression's times in order, starting at or slightly before ``after``."""
    fields, zone = cron_fields(timing.cron), timing.zone
    start = moment_of(after // 1_000, zone)
    if zone is UTC or timing.is_wall_clock:
        for moment in CronSim(" ".join(fields), start):
            yield round(moment.timestamp()) * 1_000
        return

    # Yield every instant whose wall-clock time matches. cronsim is given no time zone, because with a zone it
    # steps by whole hours and misses times around clock changes that are half an hour long or do not happen
    # on the hour.
    repeated = (start.utcoffset() or timedelta()) - (start.replace(fold=1).utcoffset() or timedelta())
    second_passes: deque[int] = deque()
    for wall in CronSim(" ".join(fields), start.replace(tzinfo=None) - repeated):
        first, second = (round(wall.replace(tzinfo=zone, fold=fold).timestamp()) * 1_000 for fold in (0, 1))
        # This wall-clock time does not exist, because a clock change skips it.
        if first > second:
            continue
        while second_passes and second_passes[0] < first:
            yield second_passes.popleft()
        yield first
        if second > first:
            second_passes.append(second)
    yield from second_passes


def time_after(timing: ScheduleTiming, after: int) -> int | None:
    """Return the first scheduled time later than ``after``, or None if there are no more."""
    return next(times_after(timing, after), None)


def times_between(timing: ScheduleTiming, first: int, last: int, limit: int) -> Sequence[int]:
    """Return the scheduled times from ``first`` to ``last`` inclusive.

    ``limit`` applies only to cron schedules, whose times must be computed one by one.
    """
    if not timing.cron:
        return range(first + -first % timing.every_ms, last + 1, timing.every_ms)
    return list(islice(takewhile(lambda at: at <= last, times_after(timing, first - 1)), limit))


def local_time(timing: ScheduleTiming, at: int) -> datetime:
    """Convert a timestamp to local time in the schedule's zone.

    The result has a fixed UTC offset, because Python compares both occurrences of a repeated hour as equal
    within one zone.
    """
    moment = moment_of(at / 1_000, timing.zone)
    return moment.astimezone(timezone(moment.utcoffset() or timedelta()))


def zone_warning(timing: ScheduleTiming) -> str:
    """Return a warning if this machine lacks the schedule's time zone, or an empty string."""
    try:
        _ = timing.zone
    except InvalidInput:
        return (
            f"The time zone {timing.tz!r} is unknown here, so only processes that know it run this schedule. "
            "Install tzdata."
        )
    return ""


def for_display(timing: ScheduleTiming) -> ScheduleTiming:
    """Return a timing in whose zone stored times can be shown: UTC if this machine lacks the schedule's."""
    return ScheduleTiming() if zone_warning(timing) else timing


def scheduled_time(tags: Mapping[str, str]) -> datetime | None:
    """Return the scheduled time in an execution's tags, or None if there is none.

    A wall-clock time has its zone, so that subtracting a day gives the same time of day. Any other time has a
    fixed UTC offset, so that subtracting an hour gives 60 minutes.
    """
    if (text := tags.get(SCHEDULED_AT_TAG)) is None:
        return None
    moment, zone = datetime.fromisoformat(text), tags.get(SCHEDULED_ZONE_TAG)
    return moment if zone is None else moment.astimezone(ScheduleTiming(tz=zone).zone)


def has_run(spans: Spans, at: int) -> bool:
    """Return whether a scheduled time lies in one of the ranges of times that have already run."""
    return any(first <= at <= last for first, last in spans)


def with_run(timing: ScheduleTiming, spans: Spans, at: int) -> Spans:
    """Return the ranges of scheduled times that have run, with the time ``at`` added.

    If there would be more than ``SPANS_MAX`` ranges, the two closest ranges are merged. The times between
    them then count as having run, so a backfill skips them. No time can run twice.
    """
    place = bisect_right(spans, (at, at))
    before, after = list(spans[:place]), list(spans[place:])
    first = before.pop()[0] if before and time_after(timing, before[-1][1]) == at else at
    last = after.pop(0)[1] if after and time_after(timing, at) == after[0][0] else at
    return _bounded([*before, (first, last), *after])


def without_run(timing: ScheduleTiming, spans: Spans, at: int) -> Spans:
    """Return the ranges of scheduled times that have run, with the time ``at`` removed."""
    parts: list[tuple[int, int]] = []
    for first, last in spans:
        if first <= at <= last:
            parts += [(first, at - 1), (time_after(timing, at) or at + 1, last)]
        else:
            parts.append((first, last))
    return _bounded([(first, last) for first, last in parts if first <= last])


def _bounded(joined: list[tuple[int, int]]) -> Spans:
    if len(joined) > SPANS_MAX:
        gap = min(range(SPANS_MAX), key=lambda i: joined[i + 1][0] - joined[i][1])
        joined[gap : gap + 2] = [(joined[gap][0], joined[gap + 1][1])]
    return tuple(joined)


def times_not_run(timing: ScheduleTiming, spans: Spans, start: int, end: int) -> Iterator[int]:
    """Yield the scheduled times from ``start`` up to ``end`` (exclusive) that have not run yet."""
    for first, last in (*spans, (end, end)):
        gap_end = min(first, end)
        if start < gap_end:
            for at in times_after(timing, start - 1):
                if at >= gap_end:
                    break
                yield at
        start = max(start, last + 1)
