"""The synchronous wrapper of schedules."""

from typing import Any

from msgspec.structs import replace

from flowfabric.client.schedules import Schedule as AsyncSchedule
from flowfabric.client.schedules import ScheduleView
from flowfabric.client.sync.portal import Portal, Twin, journalled
from flowfabric.client.sync.runs import Run


class Schedule(Twin[AsyncSchedule]):
    """A synchronous handle to a schedule; see ``flowfabric.Schedule``."""

    def __init__(self, portal: Portal, schedule: AsyncSchedule) -> None:
        super().__init__(portal, schedule)
        self.name = schedule.name

    pause = journalled(AsyncSchedule.pause)
    """Stop submitting runs until ``resume`` is called."""
    resume = journalled(AsyncSchedule.resume)
    """Resume the schedule from its next scheduled time."""
    backfill = journalled(AsyncSchedule.backfill)
    """Submit the past runs that were due between ``start`` and ``end`` (exclusive) but never ran."""
    change = journalled(AsyncSchedule.change)
    """Change the schedule's timing to ``when``."""
    remove_overrides = journalled(AsyncSchedule.remove_overrides)
    """Restore the declared timing, and return the removed overrides."""
    delete = journalled(AsyncSchedule.delete)
    """Delete the schedule if it exists."""

    def view(self) -> ScheduleView[Run[Any]]:
        """Return a snapshot of the schedule: its next times, its last run, and missed or skipped times."""
        view: ScheduleView[Any] = self._portal.call_journalled(self._inner.view)
        return view if view.last_run is None else replace(view, last_run=Run(self._portal, view.last_run))

    def trigger(self, reason: str = "") -> Run[Any]:
        """Submit one run now, even if the schedule is paused or its previous run has not ended."""
        return Run(self._portal, self._portal.call_journalled(lambda: self._inner.trigger(reason)))
