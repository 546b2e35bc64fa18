"""The dialog that cancels one execution, and what every dialog for cancelling says about compensations."""

from typing import Final

from flowfabric.client.runs import ENDED
from flowfabric.contracts.executions import CancelExecutionArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.core.explain.commands import forced_cancel_command
from flowfabric.engine.operations.lists import require_execution
from flowfabric.server.ui.formats import number
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Dialog, action

UNDOES_STEPS: Final = "Steps that have a compensation are undone."


@action("executions/{execution_id}/cancel", "cancel_execution")
async def cancel(request: PageRequest) -> Dialog:
    """Cancel one execution."""
    run = await request.read(ReadRunArgs(execution_id=request.execution_id))
    execution = await require_execution(request.engine, run.execution_id, request.namespace)
    kind = run.execution_kind

    async def act(reason: str) -> FlashMessage:
        outcome = await request.execute(CancelExecutionArgs(execution_id=run.execution_id, reason=reason))
        ending = "rolling back" if execution.compensations else "being stopped"
        return FlashMessage(f"{kind} is {'cancelled' if outcome.public_state in ENDED else ending}.")

    if execution.is_ending and run.public_state not in ENDED:
        work = "running its clean-up functions" if execution.has_fixed_result else "being rolled back"
        text = f"{kind} is {work}, which cancelling does not interrupt. This command skips the rest:"
        context = {"command": forced_cancel_command(execution)}
        return Dialog(
            title="Nothing to cancel",
            text=text,
            button="",
            act=act,
            template="command_dialog",
            context=context,
        )
    text = f"The run stops, and its children are cancelled too. {UNDOES_STEPS}"
    if steps := execution.compensations - execution.on_end_count:
        text += f" So far, this run has {number(steps, 'such step')}."
    return Dialog(
        title=f"Cancel {kind}?", text=f"{text} You can replay it later.", button="Cancel the run", act=act
    )
