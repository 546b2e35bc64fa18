"""Schedules for code that blocks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from flowfabric.client.schedules import Schedule as AsyncSchedule
from flowfabric.client.sync.portal import Twin, journalled
from flowfabric.client.sync.runs import Run

if TYPE_CHECKING:
    from flowfabric.client.schedules import ScheduleView
    from flowfabric.client.sync.portal import Portal


class Schedule(Twin[AsyncSchedule]):
    """A schedule by its name; see ``flowfabric.Schedule``."""

    def __init__(self, portal: Portal, schedule: AsyncSchedule) -> None:
        super().__init__(portal, schedule)
        self.name = schedule.name

    pause = journalled(AsyncSchedule.pause)
    resume = journalled(AsyncSchedule.resume)
    backfill = journalled(AsyncSchedule.backfill)
    change = journalled(AsyncSchedule.change)
    remove_overrides = journalled(AsyncSchedule.remove_overrides)
    delete = journalled(AsyncSchedule.delete)

    def view(self) -> ScheduleView[Run[Any]]:
        """When it runs next, its last run, and what was missed or skipped."""
        view: ScheduleView[Any] = self._portal.call_journalled(self._inner.view)
        return view if view.last_run is None else replace(view, last_run=Run(self._portal, view.last_run))

    def trigger(self, reason: str = "") -> Run[Any]:
        """Submit one run now."""
        return Run(self._portal, self._portal.call_journalled(lambda: self._inner.trigger(reason)))
