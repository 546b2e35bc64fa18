"""Tallies: how many executions completed and failed in each minute."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.filters import Since
from flowfabric.contracts.ids import Amount, TimestampMs
from flowfabric.contracts.words import Word


class TallyGrouping(Word):
    """What is counted apart."""

    LANE = "lane"


class TallyPoint(Value):
    """What ended in the interval that begins at ``at``. What expired counts as failed."""

    at: TimestampMs
    completed: Amount
    failed: Amount
    namespace: str = ""
    lane_id: str = ""
    """Empty, like the namespace, unless lanes are counted apart."""


class TallySeries(Value):
    """The intervals in which anything ended, the earliest first."""

    points: tuple[TallyPoint, ...]
    since: TimestampMs
    until: TimestampMs


class ReadTalliesArgs(Command[TallySeries]):
    """Read completions and failures over time. Other processes' last ten seconds may be missing."""

    since: Since = "1h"
    by: TallyGrouping | None = None
    minutes: Annotated[int, Meta(ge=1, le=1_440)] = 1
    """The length of an interval."""
