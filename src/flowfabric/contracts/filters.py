"""Filters that select executions for lists, counts and bulk actions."""

import re
from typing import Annotated, Any, Final, TypeAlias

import msgspec

from flowfabric.contracts.base import Value
from flowfabric.contracts.durations import parse_duration_ms, parse_time
from flowfabric.contracts.ids import (
    Amount,
    BudgetId,
    ExecutionId,
    FlowId,
    LaneId,
    Name,
    QuotaPolicyId,
    Tags,
    Text,
    TimestampMs,
)
from flowfabric.contracts.keyring import Secret
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.schedules import SCHEDULE_TAG
from flowfabric.contracts.states import PublicState, normal_word, state_word
from flowfabric.errors import InvalidInput

Since: TypeAlias = TimestampMs | Name
"""A point in time.

It is given as milliseconds since 1970, as an ISO 8601 string with a time zone, as a date, which means the
start of that day in UTC, or as a duration such as ``6h``, which means that long ago.
"""

STATE_GROUPS: Final = ("open", "retrying")
"""The words that are typed like a state, but are conditions of their own in a filter."""

TIME_CONDITIONS: Final = ("since", "until", "changed_after")
"""The fields of a filter that hold a time."""

_TIMESTAMP: Final = re.compile(r"0|[1-9][0-9]{12}")
"""Milliseconds as text. Other numbers are more likely seconds, a date such as 20261226, or lack a unit."""


class ExecutionFilter(Value, forbid_unknown_fields=True, omit_defaults=True, repr_omit_defaults=True):
    """The conditions that a run must meet to be selected. All of them must hold.

    Unknown fields are rejected, because ignoring a condition would select too many runs.
    """

    kind: Name | None = None
    state: PublicState | None = None
    lane: LaneId | None = None
    reason: Text | None = None
    """A case-insensitive substring of the failure, retry or cancellation reason, or of a failing try's error.

    Each ``…`` separates parts that must all occur, so the label of a group finds its runs.
    """
    reason_id: Name | None = None
    """The id of a failure group, as returned by ``list_failure_reasons``."""
    tags: Tags = msgspec.field(default_factory=dict)
    since: Since | None = None
    """If set, match only executions that ended at or after this time.

    For an unfinished execution, the submission time is compared instead.
    """
    changed_after: Since | None = None
    """If set, match only executions whose state last changed after this time."""
    open: bool = False
    """If true, match only unfinished executions."""
    retrying: bool = False
    """If true, match only executions that are waiting to be retried or are being retried."""
    flow_id: FlowId | None = None
    parent_id: ExecutionId | None = None
    schedule: Name | None = None
    idempotency_key: Name | None = None
    """The key that the execution was submitted with, even if the key is no longer in effect."""
    version: Amount | None = None
    """The handler version that the execution started with. 0 matches executions that have not started."""
    held_back: bool = False
    """If true, match only executions that a worker could not continue, and that wait for their next try."""
    until: Since | None = None
    """If set, match only executions that ended (or, if unfinished, were submitted) before this time."""
    contains: Annotated[Text, Secret] | None = None
    """A case-insensitive substring of the input or the result. Only lists and exports accept it."""
    failing: bool = False
    """If true, match only executions with a step, a compensation or a handler that will be tried again.

    ``reason_id`` then names a group of failing executions.
    """
    budget: BudgetId | None = None
    """If set, match only executions that wait for this budget."""
    quota: QuotaPolicyId | None = None
    """If set, match only executions that wait for this quota policy, under any of its keys."""

    @property
    def unfinished_only(self) -> list[str]:
        """The conditions in use that only unfinished runs can meet."""
        return [name for name in ("failing", "budget", "quota") if getattr(self, name)]

    @property
    def required_tags(self) -> dict[str, str]:
        """The tags that an execution must have: ``tags``, plus the schedule tag if ``schedule`` is set."""
        return self.tags if self.schedule is None else {**self.tags, SCHEDULE_TAG: self.schedule}

    def at(self, now: int) -> ExecutionFilter:
        """Return a copy with relative times resolved against ``now``, so that its meaning stays fixed.

        Raises:
            InvalidInput: a time cannot be parsed, or ``reason`` or ``contains`` is blank.
        """
        for name, text in (("reason", self.reason), ("contains", self.contains)):
            if text is not None and not text.strip():
                raise InvalidInput(field=name, value=repr(text[:64]), rule="some text, or absent")
        times = {name: getattr(self, name) for name in TIME_CONDITIONS}
        resolved = {name: parse_since(value, now, name) for name, value in times.items() if value is not None}
        return msgspec.structs.replace(self, **resolved)


def refuse_contains(criteria: ExecutionFilter | None) -> None:
    """Raise ``InvalidInput`` if a filter has ``contains``, for a command that cannot apply it."""
    if criteria is not None and criteria.contains is not None:
        raise InvalidInput(
            "Only lists and exports take contains, because a search may be unable to read some runs. "
            "List the runs, then count them or act on each.",
            field="contains",
            rule="absent, except in lists and exports",
        )


def parse_state(text: str) -> str:
    """Return the ``PublicState``, or the word of ``STATE_GROUPS``, that a typed state names.

    Raises:
        InvalidInput: the text names no state.

    >>> print(parse_state("Running"), parse_state("rate limited"), parse_state("retrying"))
    active rate_limited retrying
    """
    if (word := normal_word(text)) in STATE_GROUPS:
        return word
    try:
        return PublicState(text)
    except ValueError:
        words = [state_word(state) for state in PublicState if state is not PublicState.RESUMABLE]
        rule = f"one of {', '.join((*words, *STATE_GROUPS))}"
        raise InvalidInput(field="state", value=repr(str(text)[:64]), rule=rule) from None


def state_condition(text: str) -> dict[str, Any]:
    """Return the field of an ``ExecutionFilter`` that selects a typed state.

    Raises:
        InvalidInput: the text names no state.

    >>> state_condition("retrying")
    {'retrying': True}
    """
    state = parse_state(text)
    return {state: True} if state in STATE_GROUPS else {"state": state}


def parse_since(since: Since, now: int, field: str = "since") -> int:
    """Convert a timestamp, a date, an ISO 8601 time or a duration before ``now`` to milliseconds since 1970.

    >>> parse_since("1m", 100_000), parse_since("1970-01-01T00:00:01Z", 0), parse_since("1970-01-02", 0)
    (40000, 1000, 86400000)

    Raises:
        InvalidInput: the value has none of these forms, or is ambiguous.
    """
    since = since.strip() if isinstance(since, str) else since
    if isinstance(since, int) or _TIMESTAMP.fullmatch(since):
        return min(int(since), SAFE_INTEGER_MAX)
    try:
        if "-" in since:
            return max(0, round(parse_time(since).timestamp() * 1_000))
        return max(0, now - parse_duration_ms(since.removesuffix(" ago")))
    except ValueError as error:
        rule = "a duration such as 3d, or a time with its zone such as 2027-03-01T08:00+01:00"
        other_form = (
            "A duration such as 3d works too" if "-" in since else "A date such as 2026-12-26 works too"
        )
        message = f"{field}: {error}. {other_form}."
        raise InvalidInput(message, field=field, value=repr(since[:64]), rule=rule) from None
