"""Schedules for code that blocks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from flowfabric.blocking.runs import Run

if TYPE_CHECKING:
    from datetime import datetime

    from flowfabric.blocking.portal import Portal
    from flowfabric.schedules import Schedule as AsyncSchedule
    from flowfabric.schedules import ScheduleView
    from flowfabric.timing import Cron, Every


class Schedule:
    """A schedule by its name; see ``flowfabric.Schedule``."""

    def __init__(self, portal: Portal, schedule: AsyncSchedule) -> None:
        self._portal = portal
        self._schedule = schedule
        self.name = schedule.name

    def __repr__(self) -> str:
        return repr(self._schedule)

    def view(self) -> ScheduleView[Run[Any]]:
        """When it runs next, its last run, and what was missed or skipped."""
        view: ScheduleView[Any] = self._portal.call(self._schedule.view)
        return view if view.last_run is None else replace(view, last_run=Run(self._portal, view.last_run))

    def pause(self, reason: str = "") -> None:
        """Submit nothing until ``resume``."""
        self._portal.call(lambda: self._schedule.pause(reason))

    def resume(self, reason: str = "") -> None:
        """Go on with the next time."""
        self._portal.call(lambda: self._schedule.resume(reason))

    def trigger(self, reason: str = "") -> Run[Any]:
        """Submit one run now."""
        return Run(self._portal, self._portal.call(lambda: self._schedule.trigger(reason)))

    def backfill(self, start: datetime, end: datetime, reason: str = "") -> int:
        """Run the past times from ``start`` to before ``end`` that have not run. Returns their number."""
        return self._portal.call(lambda: self._schedule.backfill(start, end, reason))

    def change(self, when: Cron | Every, reason: str = "") -> None:
        """Run at other times from now on."""
        self._portal.call(lambda: self._schedule.change(when, reason))

    def delete(self, reason: str = "") -> None:
        """Remove the schedule if it exists."""
        self._portal.call(lambda: self._schedule.delete(reason))
