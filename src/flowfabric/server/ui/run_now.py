"""The action that ends the delay of one execution. ``bulk`` has the one for a filter."""

from typing import Final

from flowfabric.contracts.failing import RunNowArgs, RunNowResult
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Dialog, action

SKIP_SLEEP: Final = {"skip_sleep": ("yes",)}
RUN_NOW_EFFECT: Final = "No try is added, and a pause, a lock, a quota or a budget still applies."


@action("executions/{execution_id}/run-now", "run_now", fields=SKIP_SLEEP)
async def run_one_now(request: PageRequest) -> Dialog:
    """End the delay of one execution."""
    run = await request.read(ReadRunArgs(execution_id=request.execution_id))
    kind, skip_sleep = run.execution_kind, "skip_sleep" in request.form
    unchanged = (
        f"{kind} waits for no start{', try or sleep' if skip_sleep else ' and no try'}. Nothing has changed."
    )

    def outcome(result: RunNowResult) -> FlashMessage:
        text = f"The delay of {kind} has ended." if result.changed else unchanged
        return FlashMessage(
            f"{kind} is paused, and starts only once you unpause it. {text}" if result.paused else text
        )

    return Dialog(
        title=f"Run {kind} now?",
        text=f"The delay before its start or its next try ends. {RUN_NOW_EFFECT}",
        button="Run now",
        act=request.act(
            RunNowArgs(execution_id=run.execution_id, skip_sleep=skip_sleep),
            outcome,
        ),
        template="run_now_dialog",
        context={
            "may_skip_sleep": True,
            "filters": {},
            "preview": None,
            "bulk_act": "run_now",
            "choices": (),
        },
    )
