"""The form that starts an execution, and the list of kinds that leads to it."""

from typing import Final

from msgspec.structs import replace
from starlette.responses import Response

from flowfabric import errors
from flowfabric.client.submissions import Submissions, SubmitOptions
from flowfabric.contracts.declarations import DeclarationInfo, HandlerDeclaration, ListDeclarationsArgs
from flowfabric.contracts.executions import ExecutionCreated
from flowfabric.core.indexes import DECLARATIONS
from flowfabric.engine.operations.lists import namespaces_in
from flowfabric.server.problems import refused
from flowfabric.server.ui.input_forms import ArgumentsForm
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Dialog, action

NAMESPACES_MAX: Final = 20
"""How many namespaces are searched for kinds if the user has not chosen one."""


@action(
    "start",
    "create_execution",
    query=("kind", "tenant", "cursor"),
    fields={"idempotency_key": (), "tenant": ()},
    payload="input",
    needs_reason=False,
)
async def start(request: PageRequest) -> Dialog:
    """Show the form for a kind's input or, unless the kind and its namespace are clear, a list of kinds."""
    kind = request.query("kind")
    published = await namespaces_in(request.engine, DECLARATIONS, request.namespace)
    declarations: list[DeclarationInfo] = []
    cursors: dict[str, str] = {}
    for namespace in sorted(published)[:NAMESPACES_MAX]:
        page = await request.read(
            ListDeclarationsArgs(namespace=namespace, kind=kind, cursor=request.query("cursor"))
        )
        declarations += [info for info in page.declarations if info.is_current]
        if page.next_cursor is not None:
            cursors[namespace] = page.next_cursor
    namespaces = [info.namespace for info in declarations] or list(published) or await request.namespaces()
    namespaces = [request.namespace] if request.namespace else sorted(set(namespaces))
    if len(published) > NAMESPACES_MAX:
        namespaces = sorted(published)
    if kind is not None and len(namespaces) <= 1:
        declaration = declarations[0].declaration if declarations else None
        return _start_dialog(request, next(iter(namespaces), request.own_namespace), kind, declaration)

    async def act(_: str) -> FlashMessage:
        raise refused(400, "Choose a handler and a namespace first.")

    context = {"kind": kind, "declarations": declarations, "cursors": cursors, "namespaces": namespaces}
    return Dialog(title="Start a run", button="", act=act, template="start_kinds", context=context)


def _start_dialog(
    request: PageRequest, namespace: str, kind: str, declaration: HandlerDeclaration | None
) -> Dialog:
    form = ArgumentsForm(request, declaration)
    context = {"namespace": namespace, "declaration": declaration, "target": request.here(ns=namespace)}

    async def act(_: str) -> Response:
        payload, encoding = form.read()
        own_key = request.form.get("idempotency_key", "").strip()
        options = SubmitOptions(
            idempotency_key=own_key or request.form_key,
            tenant=request.form.get("tenant", "").strip() or None,
            creator=request.principal.name,
        )
        try:
            [command] = await Submissions({}, namespace).creations(request.engine, kind, [None], options)
            outcome = await request.execute(
                replace(command, input_payload=payload, payload_encoding=encoding)
            )
        except errors.IdempotencyConflict:
            if own_key:
                context["key_error"] = "a run with another input or tenant already has this key"
                raise
            # With a new id, the form that is shown next counts as a new one.
            request.request_id = None
            message = "This form has already started a run with another input or tenant. Send it again to"
            raise refused(409, f"{message} start a second one.") from None
        except errors.InvalidInput as error:
            if error.field == "idempotency_key":
                context["key_error"] = error.rule
            elif error.field == "tenant":
                context["tenant_error"] = error.rule
            raise
        is_new = isinstance(outcome, ExecutionCreated)
        flash = FlashMessage(f"{kind} was started." if is_new else f"{kind} had already been started.")
        return request.go_back(flash, request.execution_url(outcome.execution_id))

    return Dialog(
        title=f"Start {kind}",
        text="" if declaration is None else declaration.description,
        button="Start",
        act=act,
        form=form,
        template="start",
        context=context,
    )
