"""The timeline of an execution: its journal and its attempts as bars on one axis."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Final

import msgspec

from flowfabric.contracts.journal import JournalEntry, JournalKind
from flowfabric.contracts.states import AttemptLifecycle
from flowfabric.core.roles import Role, owner_of, role_of, shown_parts
from flowfabric.server.ui.formats import payload

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.history import AttemptInfo
    from flowfabric.contracts.steps import RunningStep

RESULT_CHARS_MAX: Final = 4_000
_WITHOUT_BAR: Final = frozenset(
    {Role.RETRY, Role.RESTART, Role.CLEANUP, Role.LOSERS_CANCELLED, Role.UNSTORED_FAILURE, Role.VARIANT}
    | {Role.PROCESS, Role.DEADLINE, Role.WAITPOINT_IDS, Role.INTERRUPTION, Role.DECODED, Role.FAILED_CLEANUP}
)


class Bar(msgspec.Struct, kw_only=True):
    """One line of the timeline: a step, a wait or a failure."""

    key: str
    name: str
    start: int
    end: int
    branch: str = ""
    """The name of the branch or step that contains the journal entry that this bar shows."""
    journal_key: str = ""
    """The step's journal key, under which its costs are listed."""
    detail: str = ""
    tone: str = ""
    is_wait: bool = False
    left: float = 0
    width: float = 0
    """The bar's width as a percentage of the axis. ``left`` uses the same unit."""


def timeline(
    entries: Sequence[JournalEntry],
    attempts: Sequence[AttemptInfo],
    now: int,
    current: Bar | None,
    running: Sequence[RunningStep],
) -> list[tuple[AttemptInfo | None, list[Bar]]]:
    """Return the bars of an execution's timeline, grouped by attempt.

    Journal entries that are older than all of ``attempts`` form a first group, whose attempt is None.

    Args:
        entries: a slice of the journal, in recorded order.
        attempts: the most recent attempts.
        now: the current time, or the time at which the execution ended.
        current: a bar for the activity in progress. It starts no earlier than the end of the last bar.
        running: the steps that are running. If there are any, their bars replace ``current``.
    """
    groups: list[tuple[AttemptInfo | None, list[Bar]]] = [
        (None, []),
        *((attempt, []) for attempt in attempts),
    ]
    starts = [attempt.started_at for attempt in attempts]
    for entry in entries:
        attempt, bars = groups[bisect_left(starts, entry.recorded_at + 1)]
        # Only steps record a start time. Other entries start where the previous bar in their branch ended.
        previous_ends = (bar.end for bar in reversed(bars) if entry.name.startswith(bar.branch))
        start = next(previous_ends, entry.recorded_at if attempt is None else attempt.started_at)
        bars += _bars_of(entry, min(start, entry.recorded_at), now)
    for attempt, (_, bars) in zip(attempts, groups[1:], strict=True):
        is_lost = attempt.attempt_state is AttemptLifecycle.INTERRUPTED_RECLAIMED
        if attempt.ended_at is not None and (attempt.failure_reason or is_lost):
            step = shown_parts(attempt.failure_step)[1]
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
    if current is not None and running:
        groups[-1][1].extend(
            Bar(
                key=f"now-{index}",
                name=step.name,
                branch=step.branch,
                start=min(step.started_at, now),
                end=now,
                tone="run",
            )
            for index, step in enumerate(running)
        )
    elif current is not None:
        last = groups[-1][1]
        current.start = max(current.start, *starts[-1:], *(bar.end for bar in last), 0)
        if current.start < current.end or current.tone or not last:
            last.append(current)
    lay_out([bar for _, bars in groups for bar in bars])
    return [(attempt, _group_by_branch(bars)) for attempt, bars in groups if attempt or bars]


def lay_out(bars: Sequence[Bar]) -> None:
    """Set each bar's position and width, compressing idle time to at most a third of the axis."""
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
    # Scale to 99 % of the axis, which leaves room for a final bar with the minimum width of 1 %.
    scale = 99 / (sum(widths) or 1)
    for bar in bars:
        bar.left = round(offsets[bar.start] * scale, 1)
        bar.width = max(1, round((offsets[bar.end] - offsets[bar.start]) * scale, 1))


def _group_by_branch(bars: list[Bar]) -> list[Bar]:
    """Group the bars of each branch together, at the position of the branch's first bar."""
    lanes: dict[object, list[Bar]] = {}
    for index, bar in enumerate(bars):
        lanes.setdefault(bar.branch or index, []).append(bar)
    return [bar for lane in lanes.values() for bar in lane]


def _bars_of(entry: JournalEntry, default_start: int, now: int) -> list[Bar]:
    """Return the timeline bars for a journal entry.

    Most of the entries that the engine records for its own bookkeeping produce no bar.
    """
    role = role_of(entry)
    if role in _WITHOUT_BAR:
        return []
    branch, name = shown_parts(entry.full_name or entry.name)
    journal_key = f"{entry.name}[{entry.ordinal}]"
    bar = Bar(
        key=journal_key,
        journal_key=journal_key,
        name=name,
        branch=branch,
        start=entry.started_at or default_start,
        end=entry.recorded_at,
    )
    call = name if (owner := owner_of(entry.name)) is None else shown_parts(owner[0])[1]
    match role:
        case Role.TRY if entry.failed_try is not None:
            bar.name, bar.detail, bar.tone = (
                f"{call}, try {entry.failed_try.number}",
                entry.failed_try.error,
                "bad",
            )
        case Role.FAILURE:
            bar.name, bar.detail, bar.tone = f"{call} failed", _result(entry), "bad"
        case Role.CHILD_RESULT:
            bar.name, bar.detail, bar.is_wait = f"result of {call}", _result(entry), True
        case Role.UNDO:
            bar.name = f"{call} done"
        case Role.TAGS:
            # The time since the previous entry was spent in the handler's own code, not on the tags.
            bar.name, bar.detail, bar.start = "set tags", _result(entry), entry.recorded_at
        case _ if entry.kind is JournalKind.SLEEP:
            bar.start, bar.is_wait = entry.recorded_at, True
            bar.end = max(bar.start, min(entry.wake_at or now, now))
        case _ if entry.kind is JournalKind.WAIT:
            bar.name, bar.is_wait = f"waited for {name}{', timed out' if entry.timed_out else ''}", True
            answers = (
                f"{signal.source_identity or signal.signal_name}: "
                + payload(signal.payload or b"", RESULT_CHARS_MAX)
                for signal in entry.signals
            )
            bar.detail = "\n".join(answers)
        case _:
            bar.detail = _result(entry)
    return [bar]


def _result(entry: JournalEntry) -> str:
    try:
        data, _ = msgspec.msgpack.decode(entry.value or b"", type=tuple[bytes, str])
    except (msgspec.DecodeError, UnicodeDecodeError):
        # A worker written in another language may record arbitrary bytes, so use the value undecoded.
        data = entry.value or b""
    return "" if data == b"null" else payload(data, RESULT_CHARS_MAX)
