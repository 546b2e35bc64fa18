"""The form that sends a signal to an execution."""

from typing import Final, NamedTuple

from starlette.responses import Response

from flowfabric.contracts.declarations import ListDeclarationsArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.contracts.signals import SendSignalArgs
from flowfabric.core.records import Dedup, Execution, Waitpoint
from flowfabric.core.rules.shared.mailbox import mailbox_identity
from flowfabric.core.rules.suspensions.payloads import sender_dedup_scope
from flowfabric.core.state import is_terminal
from flowfabric.engine.ids import new_signal_id
from flowfabric.engine.operations.lists import load_all, load_one
from flowfabric.server.problems import refused
from flowfabric.server.ui.forms import PayloadForm
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Dialog, action
from flowfabric.server.verdicts import send_answer

OPERATOR_SIGNAL: Final = "deliver_approval_signal"
"""The operation whose roles the form needs.

The role ``signal``, which suffices for ``send_signal``, may not read the execution that the form shows.
"""


class KnownSignal(NamedTuple):
    """A signal that an execution awaits or declares."""

    schema: str
    is_awaited: bool = False
    is_question: bool = False


async def sendable_signals(request: PageRequest) -> dict[str, KnownSignal]:
    """Return the signals for which an open execution's page has a button. Questions have their own forms."""
    if not request.may(OPERATOR_SIGNAL):
        return {}
    known = await _known_signals(request, await _load_execution(request))
    return {name: signal for name, signal in known.items() if not signal.is_question}


@action(
    "executions/{execution_id}/signal",
    OPERATOR_SIGNAL,
    query=("name",),
    payload="payload",
    needs_reason=False,
)
async def signal(request: PageRequest) -> Dialog:
    """Send a signal by name, under the user's name."""
    execution, name = await _load_execution(request), request.required("name")
    known = (await _known_signals(request, execution)).get(name, KnownSignal(""))
    form = PayloadForm(request, "payload", known.schema, is_optional=not known.schema)
    address = request.execution_url(execution.execution_id)

    async def act(_: str) -> Response:
        # A form that is sent again may no longer fit, because its first copy has ended the wait that had the
        # schema. So its key is looked up before its fields are read.
        scope = sender_dedup_scope(mailbox_identity(execution.execution_id, execution.mailbox_generation))
        if request.form_key and await load_one(request.engine.store, Dedup, f"{scope}/{request.form_key}"):
            return request.go_back(FlashMessage(f"This form has already sent the signal {name}."), address)
        if is_terminal(execution):
            raise refused(409, "The signal was not sent, because the run has ended.")
        payload, encoding = form.read()
        command = SendSignalArgs(
            execution_id=execution.execution_id,
            signal_id=new_signal_id(),
            signal_name=name,
            source_type="operator",
            source_identity=request.principal.name,
            payload=payload,
            payload_encoding=encoding,
            idempotency_key=request.form_key,
        )
        await send_answer(request, command, known.schema)
        return request.go_back(FlashMessage(f"The signal {name} was sent."), address)

    if is_terminal(execution):
        text = "has ended, and accepts no signals."
    elif known.is_awaited:
        text = "is waiting for this signal."
    else:
        text = "is not waiting for this signal now. The signal is kept until the handler asks for it."
    return Dialog(
        title=f"Send the signal {name}",
        text=f"{execution.execution_kind} {text}",
        button="Send",
        act=act,
        form=form,
        context={"back": address},
    )


async def _load_execution(request: PageRequest) -> Execution:
    """Load the execution's record, which has the signal schemas that no read command returns."""
    # The command refuses an execution in another namespace.
    run = await request.read(ReadRunArgs(execution_id=request.execution_id))
    execution = await load_one(request.engine.store, Execution, run.execution_id)
    if execution is None:
        raise refused(404, "This run has been deleted.")
    return execution


async def _known_signals(request: PageRequest, execution: Execution) -> dict[str, KnownSignal]:
    """Return the awaited signals, followed by the declared ones, with the schemas that the engine applies."""
    policy = execution.policy
    if execution.attempt_count == 0 and (policy is None or policy.signal_schemas is None):
        page = await request.read(
            ListDeclarationsArgs(namespace=execution.namespace, kind=execution.execution_kind)
        )
        policy = next((info.declaration.policy for info in page.declarations if info.is_current), None)
    declared = (policy.signal_schemas if policy else None) or {}
    identities = [f"{execution.identity}/{waitpoint_id}" for waitpoint_id in execution.open_waitpoint_ids]
    known: dict[str, KnownSignal] = {}
    for waitpoint in await load_all(request.engine.store, Waitpoint, identities):
        for name in waitpoint.required_signal_names:
            schema = waitpoint.payload_schema or declared.get(name, "")
            is_question = waitpoint.question is not None
            known.setdefault(name, KnownSignal(schema, is_awaited=True, is_question=is_question))
    return known | {name: KnownSignal(schema) for name, schema in declared.items() if name not in known}
