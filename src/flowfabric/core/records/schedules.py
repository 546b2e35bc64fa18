"""Records of schedules and their submission templates."""

import hashlib

import msgspec

from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.ids import hyphenate
from flowfabric.contracts.overrides import Override
from flowfabric.contracts.partitions import (
    partition_index,
)
from flowfabric.contracts.schedules import ScheduledRun, ScheduleOmission, ScheduleTiming
from flowfabric.core.records.base import Record
from flowfabric.core.records.overrides import Settings


class RunQueue(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A schedule's queue of times waiting to run, and the running executions that must end first."""

    times: tuple[int, ...] = ()
    running: tuple[str, ...] = ()


class ServedTimes(msgspec.Struct, frozen=True, gc=False):
    """The times of one timing that have run. See ``core.cron.Spans``."""

    timing: ScheduleTiming
    spans: tuple[tuple[int, int], ...]


class UnattendedTime(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A time that came due without a worker, and whose run has not started."""

    at: int
    execution_id: str = ""
    """The id of its run, or an empty string while the time is queued."""
    is_missed: bool = False
    """Whether a worker can no longer return in time, so that ``catch_up`` decides."""
    delay_ms: int = 0
    """The delay of its run, during which it needs no worker."""


class Schedule(Record):
    """A schedule's timing and progress.

    The schedule's executions are stored in the same partition as this record.
    """

    KIND = "schedule"

    namespace: str
    name: str
    timing: ScheduleTiming = ScheduleTiming()
    execution_kind: str = ""
    lane_id: str = ""
    version: int = 0
    """The version of the handler that declares the schedule, or 0 if a command created the schedule."""
    ended: bool = False
    """Whether the handler has stopped declaring this schedule.

    The record of an ended schedule still stores its version, its paused state and its overrides.
    """
    ended_at: int | None = None
    pause_reason: str | None = None
    next_at: int | None = None
    """The first scheduled time that has not been queued, missed or skipped."""
    due_at: int | None = None
    """The time at which the schedule next needs to be processed."""
    clock_mark: int = 0
    """The clock's reading on which ``next_at`` and ``due_at`` rest. It is 0 before store format 5."""
    queue: RunQueue = RunQueue()
    backfill: RunQueue = RunQueue()
    waiting_replays: tuple[str, ...] = ()
    """The replayed runs that wait for ``queue.running`` to end, in order. They precede the queued times."""
    served: tuple[tuple[int, int], ...] = ()
    """The ranges that have run under an unknown timing, so that every time in them counts as having run.

    They come from store formats 1 to 3, or from timings that ``served_by_timing`` has no room for.
    """
    served_by_timing: tuple[ServedTimes, ...] = ()
    """The ranges that have run under each timing, most recently used first."""
    unattended: tuple[UnattendedTime, ...] = ()
    """The times that ``catch_up`` may still drop, oldest first. Empty before store format 5."""
    caught_up_to: int | None = None
    """The last missed time that ``catch_up="all"`` has queued."""
    undeclared_up_to: int | None = None
    """The last time that came due while the handler had no declaration. None before store format 6."""
    spared_id: str = ""
    """The run for a missed time that ``overlap="cancel"`` has spared once."""
    missed: int = 0
    skipped: int = 0
    runs: tuple[ScheduledRun, ...] = ()
    omissions: tuple[ScheduleOmission, ...] = ()
    settings: Settings | None = None
    """The schedule's declared values and operator overrides.

    None in a record from store format 1 or 2, until the schedule is next declared or changed.
    """
    was_declared: bool = False
    """Whether code has ever declared a schedule of this name, so that a worker may be renewing it.

    Such a record outlives a deletion. Without it, a renewal could not tell a deletion from a lost commit.
    """

    @property
    def is_deleted(self) -> bool:
        """Whether the record only lists the open runs of a deleted schedule, for a successor's ``overlap``.

        The record is removed when the last of these runs ends, unless ``was_declared`` is set.
        """
        return self.ended and not self.version

    @property
    def overrides(self) -> tuple[Override, ...]:
        """The operator overrides of the schedule's timing."""
        return () if self.settings is None else self.settings.overrides

    @property
    def identity(self) -> str:
        return schedule_identity(self.namespace, self.name)


class ScheduleTemplate(Record):
    """The submission that a schedule makes at each scheduled time.

    It is stored apart from the ``Schedule`` record, so that advancing the schedule does not rewrite the
    input.
    """

    KIND = "schedule_template"
    LARGE = True

    namespace: str
    name: str
    submission: CreateExecutionArgs
    delay_ms: int = 0
    inherited: tuple[str, ...] = ()
    """The parts of the submission that follow the handler's declaration; see ``CreateScheduleArgs``.

    Their stored values apply only while the kind has no declaration. Empty in store formats 1 to 3, and for a
    handler's own schedule, which its workers keep current.
    """
    has_lock_function: bool = False
    """Whether the handler computed its lock from the input when the template was made."""

    @property
    def identity(self) -> str:
        return schedule_identity(self.namespace, self.name)


def schedule_identity(namespace: str, name: str) -> str:
    """Return the identity shared by a schedule and its template."""
    digest = hashlib.sha256(f"schedule/{len(namespace)}/{namespace}/{name}".encode()).digest()[:16]
    return f"{{fp:{partition_index(digest)}}}:{hyphenate(digest.hex())}"
