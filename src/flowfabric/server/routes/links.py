"""The answer page that a waitpoint link opens, and the two requests that the page makes.

A waitpoint's token is enough to answer it, so these routes need no API token. The waitpoint token is sent
only in request bodies. Opening the page reveals nothing and submits no answer.
"""

import hashlib
import hmac
from importlib.resources import files
from typing import Any, Final

import msgspec
from starlette.responses import Response

from flowfabric import errors
from flowfabric.client.documents import NO_VALUE, given_json
from flowfabric.contracts.ids import parse_any_execution_id, parse_uuid
from flowfabric.contracts.keyring import WaitpointToken
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.packed import JSON
from flowfabric.contracts.questions import ListQuestionsArgs, QuestionInfo
from flowfabric.contracts.signals import LINK_SOURCE, DeliverSignalArgs, DeliverSignalResult, SignalDuplicate
from flowfabric.contracts.suspensions import (
    ListPendingWaitpointsArgs,
    PendingWaitpointInfo,
    ReadWaitpointTokenArgs,
)
from flowfabric.core.call_secrets import without_call_secrets
from flowfabric.core.tokens import personal_token
from flowfabric.engine.ids import new_signal_id
from flowfabric.server.forms import (
    FormField,
    field_errors,
    question_fields,
    question_payload,
    recorded_numbers,
)
from flowfabric.server.problems import Problem, Refused, refused
from flowfabric.server.request import NO_STORE, ApiRequest
from flowfabric.server.routing import PageText, plain_route, route
from flowfabric.server.verdicts import has_validators, send_answer

PAGE_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cache-Control": "no-cache",
    "Cross-Origin-Opener-Policy": "same-origin",
    "X-Frame-Options": "DENY",
}
MEDIA_TYPES: Final = {"html": "text/html", "js": "text/javascript", "css": "text/css"}
FILES: Final = {
    extension: (files("flowfabric.server") / "pages" / f"answer.{extension}").read_bytes()
    for extension in MEDIA_TYPES
}
CATEGORY: Final = "human"
TOKEN_DIGEST_CHARS: Final = 32


class HeldLink(msgspec.Struct):
    """The credentials contained in a waitpoint link."""

    execution_id: str
    waitpoint_id: str
    token: str
    who: str = ""
    """For a personal link, the name of the person that it was issued to."""


class LinkAnswer(HeldLink, kw_only=True):
    """An answer sent through a link: the signal name, the payload and the person answering."""

    name: str
    payload: msgspec.Raw = NO_VALUE
    who: str
    form: dict[str, str] | None = None
    """The submitted values of the question's form fields, used instead of ``payload``."""
    approved: bool | None = None
    """Whether the person approved. Used with ``form`` when the question is an approval."""


class Question(msgspec.Struct, omit_defaults=True):
    """The question that a waitpoint asks, and the answers that it accepts."""

    waitpoint_key: str
    required_signal_names: list[str]
    expires_at: int | None
    question: str = ""
    choices: dict[str, Any] = {}
    fields: list[FormField] | None = None
    is_approval: bool = False
    is_answered: bool = False
    has_validators: bool = False
    """Whether the handler may reject an answer even though its fields are valid."""


class Received(msgspec.Struct, omit_defaults=True):
    """The outcome of delivering an answer or a signal."""

    duplicate: bool
    effect: str | None
    recorded: str = ""
    """For a link's form, a sentence that tells the person how its numbers were read."""


@route("GET", "/w/", None, ignores_query=True, statuses={200: PageText})
async def read_answer_page(request: ApiRequest) -> Response:
    """Serve the answer page, which is the same for all waitpoints."""
    return _file("html")


@route("GET", "/w/answer.js", None, ignores_query=True, statuses={200: PageText})
async def read_answer_script(request: ApiRequest) -> Response:
    """Serve the answer page's script."""
    return _file("js")


@route("GET", "/w/answer.css", None, ignores_query=True, statuses={200: PageText})
async def read_answer_style(request: ApiRequest) -> Response:
    """Serve the answer page's style sheet."""
    return _file("css")


# Unknown JSON fields are ignored, because clients send every field of the link and this route only reads.
@plain_route("POST", "/w/question", None, body=HeldLink, returns=Question, ignores_members=True)
async def read_question(request: ApiRequest) -> Response:
    """Read the question of an open waitpoint, using the waitpoint's token."""
    link: HeldLink = await _read_link(request, HeldLink)
    entry, info = await _open_waitpoint(request, link)
    names = list(entry.required_signal_names)
    question = Question(entry.waitpoint_key, names, entry.expires_at)
    if info is not None:
        question.question, question.expires_at = info.question, info.deadline
        question.choices = {label: msgspec.Raw(payload) for label, payload in info.choices.items()}
        question.is_approval = info.quorum > 0
        question.fields = question_fields(info)
        question.has_validators = has_validators(info.payload_schema)
        question.is_answered = any(answer.by == link.who for answer in info.answers)
    return request.respond(question, headers=NO_STORE)


@plain_route("POST", "/w/answer", None, body=LinkAnswer, returns=Received)
async def answer_waitpoint(request: ApiRequest) -> Response:
    """Answer a waitpoint once, using its token. The person's name is recorded with the signal."""
    answer: LinkAnswer = await _read_link(request, LinkAnswer)
    if not answer.who.strip():
        raise errors.InvalidInput(field="who", rule="the name of the person answering")
    if answer.form is None:
        payload = bytes(given_json(answer.payload, "payload") or NO_VALUE)
        return await _deliver(request, answer, payload)
    _, question = await _open_waitpoint(request, answer)
    if question is None:
        raise _invalid_link()
    try:
        payload = question_payload(question, answer.form, approved=answer.approved)
        recorded = recorded_numbers(question, payload)
        return await _deliver(request, answer, payload, schema=question.payload_schema, recorded=recorded)
    except errors.InvalidInput as error:
        problem = request.report(error, "an answer")
        body = {**problem.body, "field_errors": field_errors(question_fields(question), error)}
        raise Refused(Problem(problem.status, body)) from error


async def _deliver(
    request: ApiRequest, answer: LinkAnswer, payload: bytes, *, schema: str = "", recorded: str = ""
) -> Response:
    signal = DeliverSignalArgs(
        execution_id=answer.execution_id,
        waitpoint_id=answer.waitpoint_id,
        signal_id=new_signal_id(),
        signal_name=answer.name,
        signal_category=CATEGORY,
        source_type=LINK_SOURCE,
        source_identity=answer.who,
        payload=payload,
        payload_encoding="json",
        idempotency_key=f"{LINK_SOURCE}:{hashlib.sha256(answer.token.encode()).hexdigest()[:TOKEN_DIGEST_CHARS]}",
        waitpoint_token=WaitpointToken(answer.token),
    )
    try:
        return received(await send_answer(request, signal, schema), recorded)
    except (errors.NotFound, errors.MissingToken, errors.InvalidToken, errors.TokenExpired) as error:
        # Raise the same error for every invalid link, so that a caller without a valid token learns nothing.
        raise _invalid_link() from error


def received(outcome: DeliverSignalResult, recorded: str = "") -> Response:
    """Return the response that reports the outcome of a signal delivery."""
    effect = None if isinstance(outcome, SignalDuplicate) else outcome.effect
    body = Received(duplicate=effect is None, effect=effect, recorded=recorded)
    return Response(msgspec.json.encode(body), media_type=JSON, headers=NO_STORE)


def _file(extension: str) -> Response:
    return Response(FILES[extension], media_type=MEDIA_TYPES[extension], headers=PAGE_HEADERS)


async def _read_link(request: ApiRequest, kind: type[Any]) -> Any:
    """Decode the credentials of a waitpoint link from the request body.

    Only JSON is accepted, because a form on another site cannot send JSON.

    Raises:
        Refused: the body is not JSON, or its ids are malformed.
    """
    link = await request.document(kind)
    try:
        link.execution_id = parse_any_execution_id(link.execution_id)
        link.waitpoint_id = parse_uuid(link.waitpoint_id, "waitpoint_id")
    except errors.InvalidInput as error:
        raise _invalid_link() from error
    return link


async def _open_waitpoint(
    request: ApiRequest, link: HeldLink
) -> tuple[PendingWaitpointInfo, QuestionInfo | None]:
    """Return the open waitpoint that a link refers to, and the waitpoint's question, if it has one.

    Every failure raises the same error, so that the caller cannot learn which waitpoints exist.

    Raises:
        Refused: the waitpoint does not exist or is closed, or the token is wrong.
    """
    ids: dict[str, Any] = {"execution_id": link.execution_id, "waitpoint_id": link.waitpoint_id}
    try:
        token = await request.execute_internal(ReadWaitpointTokenArgs(**ids))
        page = await request.execute(
            ListPendingWaitpointsArgs(execution_id=link.execution_id, limit=PAGE_ROWS_MAX)
        )
    except (errors.NotFound, errors.StateRefusal, errors.InvalidInput) as error:
        raise _invalid_link() from error
    valid = () if token is None else (token.value, personal_token(token.value, link.who))
    if not any(hmac.compare_digest(candidate.encode(), link.token.encode()) for candidate in valid):
        raise _invalid_link()
    entries = [entry for entry in page.entries if entry.waitpoint_id == link.waitpoint_id]
    question = next(iter((await request.execute_internal(ListQuestionsArgs(**ids))).questions), None)
    if not entries or (question is not None and link.who in question.revoked):
        raise _invalid_link()
    return entries[0], question and without_call_secrets(question)


def _invalid_link() -> Exception:
    return refused(404, "this link is not valid any more")
