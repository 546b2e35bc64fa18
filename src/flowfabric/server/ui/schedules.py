"""One schedule: its next times, its last runs, and what it has left out."""

from __future__ import annotations

from flowfabric.contracts.reads import ReadExecutionStateArgs
from flowfabric.contracts.schedules import (
    DescribeScheduleArgs,
    PauseScheduleArgs,
    RemoveScheduleOverridesArgs,
    ResumeScheduleArgs,
    ScheduleInfo,
    TriggerScheduleArgs,
)
from flowfabric.server.ui.overrides import removal_dialog
from flowfabric.server.ui.request import Said, Visit
from flowfabric.server.ui.routing import Context, Dialog, action, page


@page("schedule", "schedule", "describe_schedule", query=("name",))
async def schedule(visit: Visit) -> Context:
    """Read a schedule, and what became of its runs."""
    found = await _named(visit)
    runs = [
        (run, await visit.execute(ReadExecutionStateArgs(execution_id=run.execution_id)))
        for run in found.runs
    ]
    return {"schedule": found, "runs": runs}


@action("schedule/trigger", "trigger_schedule", query=("name",))
async def trigger(visit: Visit) -> Dialog:
    """Run a schedule once, now."""
    found = await _named(visit)
    command = TriggerScheduleArgs(namespace=found.namespace, name=found.name)
    done = f"{found.execution_kind} was submitted."
    act = visit.act(command, lambda run: Said(done, link=visit.execution_url(run.execution_id)))
    text = "This submits one extra run, even if the previous run has not ended. The schedule is unchanged."
    return Dialog(title=f"Run {found.name} now?", text=text, button="Run now", act=act)


@action("schedule/pause", "pause_schedule", query=("name",))
async def pause(visit: Visit) -> Dialog:
    """Pause a schedule."""
    found = await _named(visit)
    said = Said(
        f"{found.name} is paused.", undo=visit.url("schedule/resume", name=found.name, back=visit.back)
    )
    act = visit.act(PauseScheduleArgs(namespace=found.namespace, name=found.name), said)
    text = "Runs that fall due during the pause are not caught up afterwards."
    return Dialog(title=f"Pause {found.name}?", text=text, button="Pause", act=act)


@action("schedule/resume", "resume_schedule", query=("name",))
async def resume(visit: Visit) -> Dialog:
    """End the pause of a schedule."""
    found = await _named(visit)
    said = Said(
        f"{found.name} is resumed.", undo=visit.url("schedule/pause", name=found.name, back=visit.back)
    )
    act = visit.act(ResumeScheduleArgs(namespace=found.namespace, name=found.name), said)
    return Dialog(
        title=f"Resume {found.name}?",
        text="Runs resume at the next scheduled time.",
        button="Resume",
        act=act,
    )


@action("schedule/remove-overrides", "remove_schedule_overrides", query=("name", "setting"))
async def remove_schedule_overrides(visit: Visit) -> Dialog:
    """Return to a declared setting."""
    found = await _named(visit)
    command = RemoveScheduleOverridesArgs(namespace=found.namespace, name=found.name)
    return removal_dialog(visit, found.name, found.overrides, command)


async def _named(visit: Visit) -> ScheduleInfo:
    return await visit.read(DescribeScheduleArgs(namespace=visit.required("ns"), name=visit.required("name")))
