"""The timeline of an execution: its journal and its attempts as bars on one axis."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import Counter
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Final

import msgspec

from flowfabric.contracts.journal import JournalEntry, JournalKind
from flowfabric.contracts.states import AttemptLifecycle
from flowfabric.server.ui.formats import payload
from flowfabric.task.waits import LEFT_AT_WORK

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.history import AttemptInfo

RESULT_CHARS_MAX: Final = 4_000
_ABOUT_A_PLACE: Final = re.compile(r"(.+)\[(\d+)\] ([a-z ]+)")


class Bar(msgspec.Struct, kw_only=True):
    """One line of the timeline: a step, a wait or a failure."""

    key: str
    name: str
    start: int
    end: int
    branch: str = ""
    """The branch or step that it is in."""
    place: str = ""
    """What the costs of a step are listed under."""
    detail: str = ""
    tone: str = ""
    is_wait: bool = False
    left: float = 0
    width: float = 0
    """In percent of the axis."""


def timeline(
    entries: Sequence[JournalEntry], attempts: Sequence[AttemptInfo], now: int, current: Bar | None
) -> list[tuple[AttemptInfo | None, list[Bar]]]:
    """The bars of each attempt. What is older than all of them comes first, without an attempt.

    Args:
        entries: some of the journal, in the order in which it was recorded.
        attempts: the latest ones.
        now: the present, or the end of the execution.
        current: what goes on now. It begins where the last bar ends, at the earliest.
    """
    groups: list[tuple[AttemptInfo | None, list[Bar]]] = [
        (None, []),
        *((attempt, []) for attempt in attempts),
    ]
    starts = [attempt.started_at for attempt in attempts]
    for entry in entries:
        attempt, bars = groups[bisect_left(starts, entry.recorded_at + 1)]
        # Only steps know when they began. The rest began when the bar before it in its branch ended.
        before = (bar.end for bar in reversed(bars) if entry.name.startswith(bar.branch))
        begun = next(before, entry.recorded_at if attempt is None else attempt.started_at)
        bars += _bars_of(entry, min(begun, entry.recorded_at), now)
    for attempt, (_, bars) in zip(attempts, groups[1:], strict=True):
        is_lost = attempt.attempt_state is AttemptLifecycle.INTERRUPTED_RECLAIMED
        if attempt.ended_at is not None and (attempt.failure_reason or is_lost):
            step = attempt.failure_step.rpartition(" > ")[2]
            bars.append(
                Bar(
                    key=f"failure-{attempt.attempt_index}",
                    name="the worker was lost" if is_lost else f"{step or 'handler'} failed",
                    start=min(attempt.ended_at, max((bar.end for bar in bars), default=attempt.started_at)),
                    end=attempt.ended_at,
                    detail=attempt.failure_reason,
                    tone="bad",
                )
            )
    if current is not None:
        last = groups[-1][1]
        current.start = max(current.start, *starts[-1:], *(bar.end for bar in last), 0)
        if current.start < current.end or current.tone or not last:
            last.append(current)
    lay_out([bar for _, bars in groups for bar in bars])
    return [(attempt, _in_lanes(bars)) for attempt, bars in groups if attempt or bars]


def lay_out(bars: Sequence[Bar]) -> None:
    """Place bars on an axis of which the times without any work take a third at most."""
    instants = sorted({instant for bar in bars for instant in (bar.start, bar.end)})
    begun = Counter(bar.start for bar in bars if not bar.is_wait)
    begun.subtract(bar.end for bar in bars if not bar.is_wait)
    at_work = accumulate(begun[instant] for instant in instants)
    spans = [
        (end - start, count > 0) for (start, end), count in zip(pairwise(instants), at_work, strict=False)
    ]
    room = sum(length for length, is_work in spans if is_work) / 2 or 1
    idle = sum(min(length, room) for length, is_work in spans if not is_work)
    widths = [length if is_work else min(length, room) * room / max(room, idle) for length, is_work in spans]
    offsets = dict(zip(instants, accumulate(widths, initial=0.0), strict=False))
    scale = 99 / (sum(widths) or 1)  # one percent is the least that a bar takes
    for bar in bars:
        bar.left = round(offsets[bar.start] * scale, 1)
        bar.width = max(1, round((offsets[bar.end] - offsets[bar.start]) * scale, 1))


def _in_lanes(bars: list[Bar]) -> list[Bar]:
    """The bars of each branch together, where the first of them was."""
    lanes: dict[object, list[Bar]] = {}
    for index, bar in enumerate(bars):
        lanes.setdefault(bar.branch or index, []).append(bar)
    return [bar for lane in lanes.values() for bar in lane]


def _bars_of(entry: JournalEntry, begun: int, now: int) -> list[Bar]:
    """What an entry shows. Most of what the journal notes about a place is bookkeeping, and shows nothing."""
    branch, _, name = entry.name.rpartition(" > ")
    place = f"{entry.name}[{entry.ordinal}]"
    bar = Bar(
        key=place,
        place=place,
        name=name,
        branch=branch,
        start=entry.started_at or begun,
        end=entry.recorded_at,
    )
    about = _ABOUT_A_PLACE.fullmatch(name)
    match about and about[3]:
        case "try" if about and entry.failed_try is not None:
            bar.name, bar.detail, bar.tone = (
                f"{about[1]}, try {entry.failed_try.number}",
                entry.failed_try.error,
                "bad",
            )
        case "failed" if about:
            bar.name, bar.detail, bar.tone = f"{about[1]} failed", _result(entry), "bad"
        case "result" if about:
            bar.name, bar.detail, bar.is_wait = f"result of {about[1]}", _result(entry), True
        case "done" if about:
            bar.name = f"{about[1]} done"
        case "begun anew" | "children cancelled" | "closed" | "not remembered" | "process" | "timeout":
            return []
        case "waits again" | "waitpoints":
            return []
        case _ if entry.name == LEFT_AT_WORK:
            return []
        case _ if entry.kind is JournalKind.SLEEP:
            bar.start, bar.is_wait = entry.recorded_at, True
            bar.end = max(bar.start, min(entry.wake_at or now, now))
        case _ if entry.kind is JournalKind.WAIT:
            bar.name, bar.is_wait = f"waited for {name}{', timed out' if entry.timed_out else ''}", True
            answers = (
                f"{one.source_identity or one.signal_name}: {payload(one.payload or b'', RESULT_CHARS_MAX)}"
                for one in entry.signals
            )
            bar.detail = "\n".join(answers)
        case _:
            bar.detail = _result(entry)
    return [bar]


def _result(entry: JournalEntry) -> str:
    try:
        data, _ = msgspec.msgpack.decode(entry.value or b"", type=tuple[bytes, str])
    except (msgspec.DecodeError, UnicodeDecodeError):  # workers in other languages record what they like
        data = entry.value or b""
    return "" if data == b"null" else payload(data, RESULT_CHARS_MAX)
