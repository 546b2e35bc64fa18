"""The dialog that replays one execution, with fields to correct its input."""

import hashlib
from typing import Final

from flowfabric.client.runs import ENDED
from flowfabric.contracts.declarations import ListDeclarationsArgs
from flowfabric.contracts.executions import INPUT_MISFIT, JOURNAL_MISFIT, ReplayExecutionArgs
from flowfabric.contracts.explaining import ExplainExecutionArgs, Explanation
from flowfabric.contracts.reads import DescribeExecutionArgs
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.core.payloads.celery_messages import ID_TAG, task_call
from flowfabric.core.payloads.payload_marks import ARGUMENTS
from flowfabric.server.problems import refused
from flowfabric.server.ui.celery_forms import TaskArgumentsForm
from flowfabric.server.ui.forms import PayloadForm
from flowfabric.server.ui.input_forms import ArgumentsForm
from flowfabric.server.ui.replay_choices import keep_journal_of, with_replay_choices
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import JOURNAL, Dialog, action

INPUT_BYTES_MAX: Final = 256 * 1024
"""The size of the largest input that gets fields."""


def has_unfit_input(explanation: Explanation) -> bool:
    """Return whether an execution is held back because its input does not fit its handler or its journal."""
    is_misfit = INPUT_MISFIT in explanation.sentence or JOURNAL_MISFIT in explanation.sentence
    return "held_back" in explanation.details and is_misfit


@action(
    "executions/{execution_id}/replay",
    "replay_execution",
    fields={**JOURNAL, "seen": (), "lock": ()},
    payload="input",
)
async def replay(request: PageRequest) -> Dialog:
    """Replay an execution, or let one that is held back continue with a corrected input.

    The hidden field ``seen`` identifies the outcome and the input that the form showed. A form that is sent
    again, or after another operator's replay, no longer matches them and changes nothing.
    """
    run = await request.read(ReadRunArgs(execution_id=request.execution_id, with_input=True))
    explanation = await request.read(ExplainExecutionArgs(execution_id=run.execution_id))
    kind, is_held, form = run.execution_kind, has_unfit_input(explanation), await _input_form(request, run)
    current = f"{run.generation}-{run.public_state in ENDED:d}-{hashlib.sha256(run.input or b'').hexdigest()}"
    seen = request.form.get("seen")

    async def act(reason: str) -> FlashMessage:
        if seen not in (None, current):
            return FlashMessage(f"{kind} has already been replayed or has moved on. Nothing more was done.")
        payload, encoding = _changed_input(request, form, run)
        is_trusted = request.form.get("journal") == "trust"
        if is_held and payload is None and not is_trusted:
            raise refused(400, "Change the input first. The run cannot continue with the stored one.")
        await request.execute(
            ReplayExecutionArgs(
                execution_id=run.execution_id,
                keep_journal=is_held or keep_journal_of(request.form.get("journal")),
                reason=reason,
                generation=None if seen is None else run.generation,
                input_payload=payload,
                payload_encoding=encoding,
                input_name=run.input_name,
                lock=request.form.get("lock", "").strip() or None,
                trust_journal=is_trusted,
            )
        )
        changed = "" if payload is None else " with the new input"
        return FlashMessage(f"{kind} will {'continue' if is_held else 'run again'}{changed}.")

    dialog = Dialog(
        title=f"Correct the input of {kind}" if is_held else f"Replay {kind}?",
        button="Continue with this input" if is_held else "Replay",
        act=act,
        form=form,
        template="replay_execution",
        context={
            "is_held": is_held,
            "task_call": task_call(run.input) if ID_TAG in run.tags else None,
            "explanation": explanation,
            "has_completed": run.public_state == "completed",
            "misfits_journal": JOURNAL_MISFIT in explanation.sentence,
            "seen": seen or current,
        },
    )
    return await with_replay_choices(
        request, dialog, [run.execution_id], is_held=is_held, may_change_lock=run.public_state == "completed"
    )


async def _input_form(request: PageRequest, run: RunView) -> PayloadForm | None:
    """Return the fields for the stored input, or None if it is large, coded or not JSON."""
    if (
        not run.input
        or len(run.input) > INPUT_BYTES_MAX
        or "json" not in (run.input_encoding or "json").lower()
    ):
        return None
    if ID_TAG in run.tags and (call := task_call(run.input)) is not None:
        return (
            TaskArgumentsForm(request, call, run.input) if call.is_readable and not call.is_report else None
        )
    snapshot = await request.read(DescribeExecutionArgs(execution_id=run.execution_id))
    page = await request.read(ListDeclarationsArgs(namespace=snapshot.namespace, kind=run.execution_kind))
    declaration = next((info.declaration for info in page.declarations if info.is_current), None)
    form = ArgumentsForm(request, declaration, run)
    return form if form.fields else None


def _changed_input(
    request: PageRequest, form: PayloadForm | None, run: RunView
) -> tuple[bytes | None, str | None]:
    """Return the submitted input and its encoding, or two Nones if the form has no changed input field."""
    has_fields = any(name.partition(".")[0] == "input" for name in request.form)
    if form is None and has_fields:
        raise refused(400, "This input cannot be edited in a form.")
    # Browsers omit unticked boxes, so the dialog's own form may be changed although it sends no field.
    if form is None or not (has_fields or "seen" in request.form):
        return None, None
    payload, encoding = form.read()
    if payload == run.input:
        return None, None
    return payload, encoding if encoding == ARGUMENTS else run.input_encoding
