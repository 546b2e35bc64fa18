"""The page that a waitpoint's link opens, and the two requests that it makes.

Whoever holds the token of a waitpoint may answer it, so these routes ask for no other. The token
comes in bodies only; opening the page says nothing to anybody and answers nothing.
"""

from __future__ import annotations

import hashlib
import hmac
from importlib.resources import files
from typing import TYPE_CHECKING, Any, Final

import msgspec
from starlette.responses import Response

from flowfabric import errors
from flowfabric.codec import encode_value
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
from flowfabric.core.tokens import personal_token
from flowfabric.engine.ids import new_signal_id
from flowfabric.server.forms import FormField, form_fields, form_payload
from flowfabric.server.problems import refused
from flowfabric.server.request import NO_STORE
from flowfabric.server.routing import PageText, plain_route, route
from flowfabric.server.verdicts import has_validators, send_answer

if TYPE_CHECKING:
    from flowfabric.server.request import Call

PAGE_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cache-Control": "no-cache",
    "Cross-Origin-Opener-Policy": "same-origin",
    "X-Frame-Options": "DENY",
}
KINDS: Final = {"html": "text/html", "js": "text/javascript", "css": "text/css"}
FILES: Final = {
    ending: (files("flowfabric.server") / "pages" / f"answer.{ending}").read_bytes() for ending in KINDS
}
CATEGORY: Final = "human"
BY_LINK_CHARS: Final = 32


class HeldLink(msgspec.Struct):
    """What the holder of a link presents."""

    execution_id: str
    waitpoint_id: str
    token: str
    who: str = ""
    """The person of a personal link."""


class LinkAnswer(HeldLink, kw_only=True):
    """An answer: the signal's name, what is chosen, and who says so."""

    name: str
    payload: Any = None
    who: str
    form: dict[str, str] | None = None
    """Instead of ``payload``: what was typed into the fields of the question."""
    approved: bool | None = None
    """With ``form``: the button of an approval."""


class Question(msgspec.Struct, omit_defaults=True):
    """What a waitpoint waits for."""

    waitpoint_key: str
    required_signal_names: list[str]
    expires_at: int | None
    question: str = ""
    choices: dict[str, Any] = {}
    fields: list[FormField] | None = None
    is_approval: bool = False
    is_answered: bool = False
    has_validators: bool = False
    """Whether the handler may still refuse an answer that fits the fields."""


class Received(msgspec.Struct):
    """What became of an answer."""

    duplicate: bool
    effect: str | None


@route("GET", "/w/", None, ignores_query=True, statuses={200: PageText})
async def read_answer_page(call: Call) -> Response:
    """Show the page that answers a waitpoint; it is the same for all of them."""
    return _file("html")


@route("GET", "/w/answer.js", None, ignores_query=True, statuses={200: PageText})
async def read_answer_script(call: Call) -> Response:
    """Fetch the script of that page."""
    return _file("js")


@route("GET", "/w/answer.css", None, ignores_query=True, statuses={200: PageText})
async def read_answer_style(call: Call) -> Response:
    """Fetch the style of that page."""
    return _file("css")


# Clients send it all that the link holds, and it changes nothing.
@plain_route("POST", "/w/question", None, body=HeldLink, answers=Question, ignores_members=True)
async def read_question(call: Call) -> Response:
    """Say what an open waitpoint waits for, to whoever holds its token."""
    held: HeldLink = await _held(call, HeldLink)
    entry, asked = await _open_waitpoint(call, held)
    names = list(entry.required_signal_names)
    question = Question(entry.waitpoint_key, names, entry.expires_at)
    if asked is not None:
        question.question, question.expires_at = asked.question, asked.deadline
        question.choices = {label: msgspec.Raw(payload) for label, payload in asked.choices.items()}
        question.is_approval = asked.quorum > 0
        question.fields = form_fields(asked.payload_schema, is_approval=question.is_approval)
        question.has_validators = has_validators(asked.payload_schema)
        question.is_answered = any(answer.by == held.who for answer in asked.answers)
    return call.answer(question, headers=NO_STORE)


@plain_route("POST", "/w/answer", None, body=LinkAnswer, answers=Received)
async def answer_waitpoint(call: Call) -> Response:
    """Answer a waitpoint with its token, once; who answers is recorded with the signal."""
    given: LinkAnswer = await _held(call, LinkAnswer)
    if not given.who.strip():
        raise errors.InvalidInput(field="who", rule="the name of the person answering")
    payload, encoding = encode_value(given.payload)
    schema = ""
    if given.form is not None:
        _, asked = await _open_waitpoint(call, given)
        if asked is None:
            raise _not_valid()
        schema = asked.payload_schema
        payload = form_payload(schema, given.form, approved=given.approved)
    signal = DeliverSignalArgs(
        execution_id=given.execution_id,
        waitpoint_id=given.waitpoint_id,
        signal_id=new_signal_id(),
        signal_name=given.name,
        signal_category=CATEGORY,
        source_type=LINK_SOURCE,
        source_identity=given.who,
        payload=payload,
        payload_encoding=encoding,
        idempotency_key=f"{LINK_SOURCE}:{hashlib.sha256(given.token.encode()).hexdigest()[:BY_LINK_CHARS]}",
        waitpoint_token=WaitpointToken(given.token),
    )
    try:
        return received(await send_answer(call, signal, schema))
    except (errors.NotFound, errors.MissingToken, errors.InvalidToken, errors.TokenExpired) as error:
        raise _not_valid() from error  # without a good token nobody learns what there is


def received(outcome: DeliverSignalResult) -> Response:
    """The response that says what became of a signal."""
    effect = None if isinstance(outcome, SignalDuplicate) else outcome.effect
    told = Received(duplicate=effect is None, effect=effect)
    return Response(msgspec.json.encode(told), media_type=JSON, headers=NO_STORE)


def _file(ending: str) -> Response:
    return Response(FILES[ending], media_type=KINDS[ending], headers=PAGE_HEADERS)


async def _held(call: Call, kind: type[Any]) -> Any:
    """What the body presents. Only JSON is taken, which no form of another site can send.

    Raises:
        Refused: it is no JSON, or names nothing that could be a waitpoint.
    """
    held = await call.document(kind)
    try:
        held.execution_id = parse_any_execution_id(held.execution_id)
        held.waitpoint_id = parse_uuid(held.waitpoint_id, "waitpoint_id")
    except errors.InvalidInput as error:
        raise _not_valid() from error
    return held


async def _open_waitpoint(call: Call, held: HeldLink) -> tuple[PendingWaitpointInfo, QuestionInfo | None]:
    """The waitpoint and its question, if the token opens it. All else looks the same from outside.

    Raises:
        Refused: there is no such waitpoint, it is closed, or the token is wrong.
    """
    where: dict[str, Any] = {"execution_id": held.execution_id, "waitpoint_id": held.waitpoint_id}
    try:
        token = await call.execute_unseen(ReadWaitpointTokenArgs(**where))
        page = await call.execute(
            ListPendingWaitpointsArgs(execution_id=held.execution_id, limit=PAGE_ROWS_MAX)
        )
    except (errors.NotFound, errors.StateRefusal, errors.InvalidInput) as error:
        raise _not_valid() from error
    valid = () if token is None else (token.value, personal_token(token.value, held.who))
    if not any(hmac.compare_digest(one.encode(), held.token.encode()) for one in valid):
        raise _not_valid()
    found = [entry for entry in page.entries if entry.waitpoint_id == held.waitpoint_id]
    asked = next(iter((await call.execute_unseen(ListQuestionsArgs(**where))).questions), None)
    if not found or (asked is not None and held.who in asked.revoked):
        raise _not_valid()
    return found[0], asked


def _not_valid() -> Exception:
    return refused(404, "this link is not valid any more")
