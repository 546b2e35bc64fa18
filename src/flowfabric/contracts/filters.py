"""Filters: which executions a list, a count or a bulk action means."""

from __future__ import annotations

from datetime import datetime
from typing import TypeAlias

import msgspec

from flowfabric.contracts.base import Value
from flowfabric.contracts.durations import parse_duration_ms
from flowfabric.contracts.ids import Amount, ExecutionId, FlowId, LaneId, Name, Tags, Text, TimestampMs
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.schedules import SCHEDULE_TAG
from flowfabric.contracts.states import PublicState
from flowfabric.errors import InvalidInput

Since: TypeAlias = TimestampMs | Name
"""An instant: milliseconds since 1970, ISO 8601 with a zone, or a duration before now, such as ``6h``."""


class ExecutionFilter(Value, forbid_unknown_fields=True, omit_defaults=True, repr_omit_defaults=True):
    """Conditions that must all hold. An unknown one is refused: ignoring it would select too much."""

    kind: Name | None = None
    state: PublicState | None = None
    lane: LaneId | None = None
    reason: Text | None = None
    """A part of the reason why it failed, is retried or was cancelled, in upper or lower case."""
    reason_id: Name | None = None
    """One group of failures, as ``list_failure_reasons`` names it."""
    tags: Tags = msgspec.field(default_factory=dict)
    since: Since | None = None
    """It ended at this instant or later; or, if it has not ended, it was submitted then."""
    changed_after: Since | None = None
    """Its state last changed after this instant."""
    open: bool = False
    """Only what has not ended."""
    retrying: bool = False
    """Only what has failed an attempt, and waits for the next one or runs it."""
    flow_id: FlowId | None = None
    parent_id: ExecutionId | None = None
    schedule: Name | None = None
    version: Amount | None = None
    """The version of the handler that began it; 0 for what has not begun."""

    @property
    def required_tags(self) -> dict[str, str]:
        """The tags, with the one that a schedule gives to what it submits."""
        return self.tags if self.schedule is None else {**self.tags, SCHEDULE_TAG: self.schedule}

    def at(self, now: int) -> ExecutionFilter:
        """The same filter with its instants in milliseconds, so that it means the same later.

        Raises:
            InvalidInput: an instant cannot be read, or the reason is empty.
        """
        if self.reason is not None and not self.reason.strip():
            raise InvalidInput(field="reason", value=repr(self.reason[:64]), rule="some text, or absent")
        given = {"since": self.since, "changed_after": self.changed_after}
        fixed = {name: parse_since(value, now, name) for name, value in given.items() if value is not None}
        return msgspec.structs.replace(self, **fixed)


def parse_since(since: Since, now: int, field: str = "since") -> int:
    """The instant in milliseconds since 1970.

    >>> parse_since("1m", 100_000), parse_since("1970-01-01T00:00:01Z", 0), parse_since("7", 0)
    (40000, 1000, 7)

    Raises:
        InvalidInput: it is no instant and no duration, or has no zone.
    """
    if isinstance(since, int) or (since.isascii() and since.isdigit()):
        return min(int(since), SAFE_INTEGER_MAX)
    rule = "a duration such as 3d, or a time with its zone such as 2027-03-01T08:00+01:00"
    refusal = InvalidInput(field=field, value=repr(since[:64]), rule=rule)
    try:
        if "-" not in since:
            return max(0, now - parse_duration_ms(since))
        instant = datetime.fromisoformat(since)
    except ValueError:
        raise refusal from None
    if instant.tzinfo is None:
        raise refusal
    return max(0, round(instant.timestamp() * 1_000))
