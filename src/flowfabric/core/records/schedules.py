"""Schedules."""

from __future__ import annotations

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
    """Times of a schedule that wait, and the executions that have to end before the first of them begins."""

    times: tuple[int, ...] = ()
    running: tuple[str, ...] = ()


class Schedule(Record):
    """When executions are submitted, and how far that has come. They are in its partition."""

    KIND = "schedule"

    namespace: str
    name: str
    timing: ScheduleTiming = ScheduleTiming()
    execution_kind: str = ""
    lane_id: str = ""
    version: int = 0
    """Of the handler that declares it; 0 if it was created by a command."""
    ended: bool = False
    """Whether that version has no schedule. The record stays for its version, pause and overrides."""
    ended_at: int | None = None
    pause_reason: str | None = None
    next_at: int | None = None
    """The first time that has been neither queued, missed nor skipped."""
    due_at: int | None = None
    """When there is something to do next."""
    queue: RunQueue = RunQueue()
    backfill: RunQueue = RunQueue()
    served: tuple[tuple[int, int], ...] = ()
    """The times that have run; see ``timetable.Spans``."""
    missed: int = 0
    skipped: int = 0
    runs: tuple[ScheduledRun, ...] = ()
    omissions: tuple[ScheduleOmission, ...] = ()
    settings: Settings | None = None
    """None in a record of format 1 or 2, until it is declared or changed."""

    @property
    def overrides(self) -> tuple[Override, ...]:
        """The operators' overrides."""
        return () if self.settings is None else self.settings.overrides

    @property
    def identity(self) -> str:
        return schedule_identity(self.namespace, self.name)


class ScheduleTemplate(Record):
    """What a schedule submits. It holds the input, so it is kept apart from what each tick writes."""

    KIND = "schedule_template"
    LARGE = True

    namespace: str
    name: str
    submission: CreateExecutionArgs
    delay_ms: int = 0

    @property
    def identity(self) -> str:
        return schedule_identity(self.namespace, self.name)


def schedule_identity(namespace: str, name: str) -> str:
    """The identity of a schedule and of its template."""
    digest = hashlib.sha256(f"schedule/{len(namespace)}/{namespace}/{name}".encode()).digest()[:16]
    return f"{{fp:{partition_index(digest)}}}:{hyphenate(digest.hex())}"
