"""Plain JSON routes for approvals and signals, for use by webhooks and custom pages."""

from typing import Any

import msgspec
from starlette.responses import Response

from flowfabric.client.approvals import OpenApproval, open_approval
from flowfabric.contracts.limits import QUESTIONS_PAGE, QUESTIONS_PAGE_MAX
from flowfabric.contracts.packed import JSON, unpack
from flowfabric.contracts.questions import AnswerQuestionArgs, ListQuestionsArgs, RevokeAnswerArgs
from flowfabric.contracts.runs import FindRunArgs
from flowfabric.contracts.signals import DeliverSignalResult, SendSignalArgs
from flowfabric.engine.ids import new_signal_id
from flowfabric.server.permissions import as_principal
from flowfabric.server.problems import refused
from flowfabric.server.request import ApiRequest, read_as
from flowfabric.server.routes.links import Received, received
from flowfabric.server.routing import CURSOR, SIGNAL_BODY_BYTES, plain_route, text, whole_number


class ApprovalsPage(msgspec.Struct):
    """A page of open approvals, earliest deadline first."""

    approvals: list[OpenApproval]
    next_cursor: str | None


class AnswerDocument(msgspec.Struct):
    """An answer to an approval. Other fields of the approval's payload type go in the same object."""

    approved: bool
    by: str = ""
    """The name of the person answering.

    Defaults to the token's name; only operators may give another name.
    """


class Revocation(msgspec.Struct, forbid_unknown_fields=True):
    """The person to remove from an approval, and the reason."""

    person: str
    reason: str = ""


@plain_route(
    "GET",
    "/v1/approvals",
    "list_questions",
    returns=ApprovalsPage,
    query={
        "of": text("only approvals that are waiting for this person's answer"),
        "cursor": CURSOR,
        "limit": whole_number("maximum number of rows", 1, QUESTIONS_PAGE_MAX),
    },
)
async def list_approvals(request: ApiRequest) -> Response:
    """List open approvals. A token with only the signal role sees only those awaiting its owner's answer."""
    limit = request.query_number("limit", QUESTIONS_PAGE, QUESTIONS_PAGE_MAX)
    command = ListQuestionsArgs(
        of=request.query("of"), approvals_only=True, cursor=request.query("cursor"), limit=limit
    )
    page = await request.execute(command)
    approvals = [open_approval(info, is_exact=True) for info in page.questions]
    return request.respond(ApprovalsPage(approvals, page.next_cursor))


@plain_route(
    "POST",
    "/v1/approvals/{execution_id}/{name}",
    "answer_question",
    body=AnswerDocument,
    returns=Received,
    ignores_members=True,
)
async def answer_approval(request: ApiRequest) -> Response:
    """Approve or refuse an open approval. By default, the answer is recorded under the token's name."""
    execution_id, document = request.path_id("execution_id"), await request.json(is_exact=True)
    answer = AnswerQuestionArgs(
        execution_id=execution_id,
        name=request.path("name"),
        by=read_as(AnswerDocument, document).by,
        payload=msgspec.json.encode({name: value for name, value in document.items() if name != "by"}),
    )
    return received(await request.execute(answer))


@plain_route(
    "POST",
    "/v1/approvals/{execution_id}/{name}/revoke",
    "revoke_answer",
    body=Revocation,
    statuses={204: None},
)
async def revoke_approver(request: ApiRequest) -> Response:
    """Remove a person from an open approval, discarding their answer and invalidating their link."""
    execution_id, revocation = request.path_id("execution_id"), await request.command(Revocation)
    await request.execute(
        RevokeAnswerArgs(
            execution_id=execution_id,
            name=request.path("name"),
            person=revocation.person,
            reason=revocation.reason,
        )
    )
    return Response(status_code=204)


@plain_route(
    "POST",
    "/v1/runs/by-key/{key}/signals/{name}",
    "send_signal",
    body=Any,
    returns=Received,
    body_bytes_max=SIGNAL_BODY_BYTES,
)
async def signal_run_by_key(request: ApiRequest) -> Response:
    """Send the body as a signal to the run that was submitted with the idempotency key in the path.

    The ``Idempotency-Key`` header deduplicates the signal.
    """
    payload, namespace = await signal_payload(request), request.own_namespace
    execution_id = await request.execute(
        FindRunArgs(namespace=namespace, idempotency_key=request.path("key"))
    )
    return received(await send_signal(request, execution_id, payload, namespace))


@plain_route(
    "POST",
    "/v1/runs/{execution_id}/signals/{name}",
    "send_signal",
    body=Any,
    returns=Received,
    body_bytes_max=SIGNAL_BODY_BYTES,
)
async def signal_run(request: ApiRequest) -> Response:
    """Send the body as a signal to a run.

    The ``Idempotency-Key`` header deduplicates the signal.
    """
    payload = await signal_payload(request)
    return received(await send_signal(request, request.path_id("execution_id"), payload, request.namespace))


async def signal_payload(request: ApiRequest) -> bytes | None:
    """Return the body, which must be JSON or empty."""
    if request.content_type != JSON:
        raise refused(415, f"send Content-Type: {JSON}")
    payload = await request.body() or None
    if payload is not None:
        unpack(payload, Any, JSON)
    return payload


async def send_signal(
    request: ApiRequest, execution_id: str, payload: bytes | None, namespace: str | None, category: str = ""
) -> DeliverSignalResult:
    """Send the signal that the path names, in the caller's name."""
    signal = SendSignalArgs(
        execution_id=execution_id,
        signal_id=new_signal_id(),
        signal_name=request.path("name"),
        signal_category=category,
        source_type="submitter",
        source_identity=request.principal.name,
        payload=payload,
        payload_encoding=None if payload is None else "json",
        idempotency_key=request.request_id,
    )
    # The Idempotency-Key header is deliberately not passed as the command's request id: sending a different
    # body with the same key must be reported as a conflict.
    signal = as_principal(request.principal, signal)
    return await request.engine.execute(signal, namespace=namespace, actor=request.principal.name)
