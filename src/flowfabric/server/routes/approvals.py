"""Approvals and signals in plain JSON, for web hooks and for pages of your own."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec
from starlette.responses import Response

from flowfabric.client.approvals import OpenApproval, open_approval
from flowfabric.contracts.limits import QUESTIONS_PAGE, QUESTIONS_PAGE_MAX
from flowfabric.contracts.packed import JSON, unpack
from flowfabric.contracts.questions import AnswerQuestionArgs, ListQuestionsArgs, RevokeAnswerArgs
from flowfabric.contracts.runs import FindRunArgs
from flowfabric.contracts.signals import SendSignalArgs
from flowfabric.engine.ids import new_signal_id
from flowfabric.server.permissions import as_principal
from flowfabric.server.problems import refused
from flowfabric.server.request import read_as
from flowfabric.server.routes.links import Received, received
from flowfabric.server.routing import CURSOR, SIGNAL_BODY_BYTES, plain_route, text, whole_number

if TYPE_CHECKING:
    from flowfabric.server.request import Call


class ApprovalsPage(msgspec.Struct):
    """Open approvals, the earliest deadline first."""

    approvals: list[OpenApproval]
    next_cursor: str | None


class AnswerDocument(msgspec.Struct):
    """An answer. The other fields of its type stand beside these."""

    approved: bool
    by: str = ""
    """Who answers; the name of the token when absent. Only operators may name somebody else."""


class Revocation(msgspec.Struct, forbid_unknown_fields=True):
    """Who has no more say, and why."""

    person: str
    reason: str = ""


@plain_route(
    "GET",
    "/v1/approvals",
    "list_questions",
    answers=ApprovalsPage,
    query={
        "of": text("only approvals that wait for this person"),
        "cursor": CURSOR,
        "limit": whole_number("maximum number of rows", 1, QUESTIONS_PAGE_MAX),
    },
)
async def list_approvals(call: Call) -> Response:
    """List open approvals; a token that only signals sees those that wait for its name."""
    limit = call.query_number("limit", QUESTIONS_PAGE, QUESTIONS_PAGE_MAX)
    asked = ListQuestionsArgs(
        of=call.query("of"), approvals_only=True, cursor=call.query("cursor"), limit=limit
    )
    page = await call.execute(asked)
    found = ApprovalsPage([open_approval(info) for info in page.questions], page.next_cursor)
    return call.answer(found)


@plain_route(
    "POST",
    "/v1/approvals/{execution_id}/{name}",
    "answer_question",
    body=AnswerDocument,
    answers=Received,
    ignores_members=True,
)
async def answer_approval(call: Call) -> Response:
    """Approve or refuse, in the name of the token."""
    execution_id, document = call.path_id("execution_id"), await call.json()
    answer = AnswerQuestionArgs(
        execution_id=execution_id,
        name=call.path("name"),
        by=read_as(AnswerDocument, document).by,
        payload=msgspec.json.encode({name: value for name, value in document.items() if name != "by"}),
    )
    return received(await call.execute(answer))


@plain_route(
    "POST",
    "/v1/approvals/{execution_id}/{name}/revoke",
    "revoke_answer",
    body=Revocation,
    statuses={204: None},
)
async def revoke_approver(call: Call) -> Response:
    """Take a person out of an open approval, with their answer and their link."""
    execution_id, given = call.path_id("execution_id"), await call.command(Revocation)
    await call.execute(
        RevokeAnswerArgs(
            execution_id=execution_id, name=call.path("name"), person=given.person, reason=given.reason
        )
    )
    return Response(status_code=204)


@plain_route(
    "POST",
    "/v1/runs/by-key/{key}/signals/{name}",
    "send_signal",
    body=Any,
    answers=Received,
    body_bytes_max=SIGNAL_BODY_BYTES,
)
async def signal_run_by_key(call: Call) -> Response:
    """Send the body as a signal to the run with this idempotency key; Idempotency-Key is the signal's own."""
    if call.content_type != JSON:
        raise refused(415, f"send Content-Type: {JSON}")
    payload = await call.body() or None
    if payload is not None:
        unpack(payload, Any, JSON)
    namespace = call.own_namespace
    signal = SendSignalArgs(
        execution_id=await call.execute(FindRunArgs(namespace=namespace, idempotency_key=call.path("key"))),
        signal_id=new_signal_id(),
        signal_name=call.path("name"),
        source_type="submitter",
        source_identity=call.principal.name,
        payload=payload,
        payload_encoding=None if payload is None else "json",
        idempotency_key=call.request_id,
    )
    # Not under the header as its request id: another body with the same key must be a conflict.
    signal = as_principal(call.principal, signal)
    return received(await call.engine.execute(signal, namespace=namespace, actor=call.principal.name))
