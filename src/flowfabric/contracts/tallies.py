"""Tallies: how many executions completed and failed in each minute."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.filters import Since
from flowfabric.contracts.ids import Amount, TimestampMs
from flowfabric.contracts.words import Word


class TallyGrouping(Word):
    """The field by which the counts of completed and failed executions are grouped."""

    LANE = "lane"


class TallyPoint(Value):
    """The numbers of executions that completed and failed in the interval that starts at ``at``.

    Expired executions are counted as failed.
    """

    at: TimestampMs
    completed: Amount
    failed: Amount
    namespace: str = ""
    lane_id: str = ""
    """The lane that was counted. Like ``namespace``, it is empty unless tallies are grouped by lane."""


class TallySeries(Value):
    """A time series of the intervals in which any execution ended, earliest first."""

    points: tuple[TallyPoint, ...]
    since: TimestampMs
    until: TimestampMs


class ReadTalliesArgs(Command[TallySeries]):
    """Read the numbers of completed and failed executions over time.

    Executions that other processes finished in the last ten seconds may not be counted yet.
    """

    since: Since = "1h"
    by: TallyGrouping | None = None
    minutes: Annotated[int, Meta(ge=1, le=1_440)] = 1
    """The length of each interval, in minutes."""
