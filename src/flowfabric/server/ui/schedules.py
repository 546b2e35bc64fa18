"""The list of schedules, the page of one schedule, and their actions."""

from flowfabric.contracts.schedules import (
    DescribeScheduleArgs,
    ListSchedulesArgs,
    PauseScheduleArgs,
    RemoveScheduleOverridesArgs,
    ResumeScheduleArgs,
    ScheduleInfo,
    TriggerScheduleArgs,
)
from flowfabric.core.cron import for_display
from flowfabric.server.ui.held_back import read_states
from flowfabric.server.ui.overrides import removal_dialog
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Context, Dialog, action, page


@page("schedules", "schedules", "list_schedules", query=("cursor",))
async def schedules(request: PageRequest) -> Context:
    """Show a page of schedules, with their last and next runs."""
    return {"schedules": await request.read(ListSchedulesArgs(cursor=request.query("cursor")))}


@page("schedule", "schedule", "describe_schedule", query=("name",))
async def schedule(request: PageRequest) -> Context:
    """Show a schedule and the states of its recent runs."""
    info = await _read_schedule(request)
    states = await read_states(request, (run.execution_id for run in info.runs))
    runs = [(run, states.get(run.execution_id)) for run in info.runs]
    return {"schedule": info, "runs": runs, "zone": for_display(info.timing).tz}


@action("schedule/trigger", "trigger_schedule", query=("name",))
async def trigger(request: PageRequest) -> Dialog:
    """Submit one extra run of a schedule immediately."""
    info = await _read_schedule(request)
    command = TriggerScheduleArgs(namespace=info.namespace, name=info.name)
    message = f"{info.execution_kind} was submitted."
    act = request.act(
        command, lambda run: FlashMessage(message, link=request.execution_url(run.execution_id))
    )
    text = "This submits one extra run, even if the previous run has not ended. The schedule is unchanged."
    return Dialog(title=f"Run {info.name} now?", text=text, button="Run now", act=act)


@action("schedule/pause", "pause_schedule", query=("name",))
async def pause(request: PageRequest) -> Dialog:
    info = await _read_schedule(request)
    flash = FlashMessage(
        f"{info.name} is paused.", undo=request.url("schedule/resume", name=info.name, back=request.back)
    )
    act = request.act(PauseScheduleArgs(namespace=info.namespace, name=info.name), flash)
    text = "Runs that fall due during the pause are skipped, and are not made up later."
    return Dialog(title=f"Pause {info.name}?", text=text, button="Pause", act=act)


@action("schedule/resume", "resume_schedule", query=("name",))
async def resume(request: PageRequest) -> Dialog:
    info = await _read_schedule(request)
    flash = FlashMessage(
        f"{info.name} is resumed.", undo=request.url("schedule/pause", name=info.name, back=request.back)
    )
    act = request.act(ResumeScheduleArgs(namespace=info.namespace, name=info.name), flash)
    return Dialog(
        title=f"Resume {info.name}?",
        text="Runs resume at the next scheduled time.",
        button="Resume",
        act=act,
    )


@action("schedule/remove-overrides", "remove_schedule_overrides", query=("name", "setting"))
async def remove_schedule_overrides(request: PageRequest) -> Dialog:
    """Restore a schedule's declared settings."""
    info = await _read_schedule(request)
    command = RemoveScheduleOverridesArgs(namespace=info.namespace, name=info.name)
    return removal_dialog(request, info.name, info.overrides, command)


async def _read_schedule(request: PageRequest) -> ScheduleInfo:
    return await request.read(
        DescribeScheduleArgs(namespace=request.required("ns"), name=request.required("name"))
    )
