"""Schedules: each says when an execution is submitted. Names are unique in a namespace."""

from __future__ import annotations

from datetime import UTC, datetime, tzinfo
from typing import Annotated, Final, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.cron import cron_fields, cron_warning
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.ids import (
    Amount,
    DurationMs,
    ExecutionId,
    LaneId,
    Name,
    Namespace,
    OptionalName,
    Text,
    TimestampMs,
    Version,
)
from flowfabric.contracts.limits import PAGE_ROWS_MAX, TAGS_MAX
from flowfabric.contracts.overrides import Declarer, Override, OverridesRemoved, SettingNames
from flowfabric.contracts.words import Word
from flowfabric.errors import InvalidInput

SCHEDULE_TAG: Final = "flowfabric.schedule"
"""The tag that names the schedule of an execution."""
SCHEDULED_AT_TAG: Final = "flowfabric.scheduled_at"
"""The tag with its time on the schedule: ISO 8601, in the schedule's zone."""

_CRON_FIELDS: Final = 5
_PERIOD_MS_MIN: Final = 1_000
_Span: TypeAlias = Annotated[int, Meta(ge=0, le=100 * 366 * 86_400_000)]


class Overlap(Word):
    """What happens at a scheduled time while the run before has not ended."""

    SKIP = "skip"
    QUEUE = "queue"
    CANCEL = "cancel"
    ALLOW = "allow"


class CatchUp(Word):
    """Which of the times that were missed are run after all."""

    LATEST = "latest"
    NONE = "none"
    ALL = "all"


class ScheduleTiming(Value):
    """When a schedule runs: by a cron expression in a zone, or at each multiple of a period since 1970."""

    cron: OptionalName = ""
    tz: Name = "UTC"
    every_ms: _Span = 0
    overlap: Overlap = Overlap.SKIP
    catch_up: CatchUp = CatchUp.LATEST
    jitter_ms: _Span = 0

    def __str__(self) -> str:
        if self.cron:
            return f"{self.cron} ({self.tz})"
        units = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
        unit = next(unit for unit, size in units.items() if self.every_ms % size == 0)
        return f"every {self.every_ms // units[unit]}{unit}"

    @property
    def warning(self) -> str:
        """A warning about a valid cron expression that is probably a mistake; empty if there is none."""
        return cron_warning(self.cron)

    @property
    def zone(self) -> tzinfo:
        """The time zone.

        Raises:
            InvalidInput: this machine does not know it.
        """
        from zoneinfo import ZoneInfo  # noqa: PLC0415 - few programs need it

        try:
            return UTC if self.tz == "UTC" else ZoneInfo(self.tz)
        except (KeyError, ValueError, OSError):
            rule = "an IANA zone such as 'Europe/Berlin'; install tzdata if this machine has no zones"
            raise InvalidInput(field="tz", value=repr(self.tz), rule=rule) from None

    def validate(self) -> None:
        """Check the zone, and the expression or the period.

        Raises:
            InvalidInput: one is wrong, or no day ever matches the expression.
        """
        start = datetime(2000, 1, 1, tzinfo=self.zone)
        if not self.cron:
            if self.every_ms < _PERIOD_MS_MIN:
                raise InvalidInput(field="period", value=f"{self.every_ms} ms", rule="a second or more")
            return
        if self.every_ms:
            raise InvalidInput(field="every_ms", rule="a cron expression or a period, not both")
        from cronsim import CronSim, CronSimError  # noqa: PLC0415 - few programs need it

        rule = "five fields (minute, hour, day of month, month, day of week), such as '30 2 * * MON-FRI'"
        rule += ", or one of @hourly, @daily, @weekly, @monthly and @yearly"
        if len(fields := cron_fields(self.cron)) == _CRON_FIELDS:
            try:
                if next(CronSim(" ".join(fields), start), None) is not None:
                    return
                rule = "an expression that some day matches"
            except CronSimError as error:
                rule = f"{str(error).lower()}; write {rule}"
        raise InvalidInput(field="cron", value=repr(self.cron), rule=rule)


class ScheduledRun(Value):
    """An execution that a schedule has submitted."""

    execution_id: ExecutionId
    scheduled_at: TimestampMs


class ScheduleOmission(Value):
    """Times in a row that did not run, and why. ``what`` is ``missed`` or ``skipped``."""

    what: str
    count: Amount
    first_at: TimestampMs
    last_at: TimestampMs
    reason: str


class ScheduleInfo(Value):
    """One schedule at one moment. ``runs`` and ``omissions`` are the latest ones, the newest first."""

    namespace: Namespace
    name: Name
    timing: ScheduleTiming
    execution_kind: Name
    lane_id: LaneId
    declared: bool
    """Whether a handler declares it in code."""
    paused: bool
    pause_reason: str
    next_at: TimestampMs | None
    """None while it is paused."""
    upcoming: tuple[TimestampMs, ...]
    missed: Amount
    skipped: Amount
    queued: Amount
    """How many times wait for an earlier run to end, those of a backfill included."""
    runs: tuple[ScheduledRun, ...]
    omissions: tuple[ScheduleOmission, ...]
    overrides: tuple[Override, ...] = ()
    warning: str = ""
    """A warning about a probable mistake in its cron expression."""


class ScheduleUpdated(Outcome, tag="Updated", omit_defaults=True):
    """The schedule is as was asked for. ``changed`` is false if it was so before."""

    changed: bool
    is_accepted: bool = True
    """False for a declaration if that of another release stays in force."""
    overrides: tuple[Override, ...] = ()
    """For a declaration: the overrides that stay in force."""


class CreateScheduleArgs(Command[ScheduleUpdated]):
    """Create a schedule, unless the same one exists."""

    namespace: Namespace
    name: Name
    timing: ScheduleTiming
    submission: CreateExecutionArgs
    """What is submitted each time. The schedule sets its id and its namespace."""
    delay_ms: DurationMs = 0
    """How long each execution waits after it was submitted."""
    existing_only: bool = False
    """Only confirm that the same one is there. The server sets it for who may not create any."""

    def validate(self) -> None:
        """Check the timing, and that the submission can be repeated."""
        _check_definition(self.timing, self.submission)


class DeclareScheduleArgs(Command[ScheduleUpdated]):
    """Declare a schedule, or that a handler has none. The highest version wins, and overrides stay."""

    namespace: Namespace
    name: Name
    version: Version = 1
    timing: ScheduleTiming | None = None
    submission: CreateExecutionArgs | None = None
    by_handler: bool = True
    """False for a schedule that an app creates when it starts. It has no version."""
    delay_ms: DurationMs = 0
    declarer: Declarer = Declarer()
    existing_only: bool = False
    """Change nothing. The server sets it for tokens that may not create schedules."""

    def validate(self) -> None:
        """Check the timing, and that the submission can be repeated."""
        if self.timing is not None and self.submission is not None:
            _check_definition(self.timing, self.submission)
        elif self.timing is not None or self.submission is not None or not self.by_handler:
            raise InvalidInput(field="submission", rule="given together with a timing")


class ChangeScheduleArgs(Command[ScheduleUpdated]):
    """Override the parts of a schedule's timing that differ, from now on."""

    namespace: Namespace
    name: Name
    timing: ScheduleTiming
    reason: Text = ""

    def validate(self) -> None:
        """Check the timing."""
        self.timing.validate()


class RemoveScheduleOverridesArgs(Command[OverridesRemoved]):
    """Return to the declared timing of a schedule. A pause stays."""

    namespace: Namespace
    name: Name
    settings: SettingNames = ()
    """Of ``when``, ``overlap``, ``catch_up`` and ``jitter_ms``; all overrides when empty."""
    reason: Text = ""


class PauseScheduleArgs(Command[ScheduleUpdated]):
    """Submit nothing until the schedule is resumed. Times that are queued are skipped."""

    namespace: Namespace
    name: Name
    reason: Text = ""


class ResumeScheduleArgs(Command[ScheduleUpdated]):
    """Go on with the next time. Those of the pause are not made up for."""

    namespace: Namespace
    name: Name
    reason: Text = ""


class DeleteScheduleArgs(Command[ScheduleUpdated]):
    """Remove a schedule. What it has submitted goes on."""

    namespace: Namespace
    name: Name
    reason: Text = ""


class TriggerScheduleArgs(Command[ScheduledRun]):
    """Submit one run now, also while the schedule is paused or another run has not ended."""

    namespace: Namespace
    name: Name
    reason: Text = ""


class BackfillQueued(Outcome, tag="Queued"):
    """So many times will run, one after another."""

    count: Amount


class BackfillScheduleArgs(Command[BackfillQueued]):
    """Run the past times from ``start`` to before ``end`` that have not run."""

    namespace: Namespace
    name: Name
    start: TimestampMs
    end: TimestampMs
    reason: Text = ""

    def validate(self) -> None:
        """Check the order of the two instants."""
        if self.end < self.start:
            raise InvalidInput(field="end", value=self.end, rule="not before start")


class DescribeScheduleArgs(Command[ScheduleInfo]):
    """Read one schedule."""

    namespace: Namespace
    name: Name


class SchedulesPage(Value):
    """Schedules in the order of their names."""

    schedules: tuple[ScheduleInfo, ...]
    next_cursor: str | None = None


class ListSchedulesArgs(Command[SchedulesPage]):
    """List the schedules of one namespace, or of all that the caller may see."""

    namespace: Namespace | None = None
    cursor: Text | None = None
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = 100


def _check_definition(timing: ScheduleTiming, submission: CreateExecutionArgs) -> None:
    timing.validate()
    submission.validate()
    for field in ("idempotency_key", "delay_until", "execution_deadline_at"):
        if getattr(submission, field):
            raise InvalidInput(field=field, rule="absent: it fits one execution, and a schedule submits many")
    if len({*submission.tags, SCHEDULE_TAG, SCHEDULED_AT_TAG}) > TAGS_MAX:
        raise InvalidInput(field="tags", rule=f"at most {TAGS_MAX - 2}: a schedule adds two of its own")
