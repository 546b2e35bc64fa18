"""What became of an answer, for a person who did not get the response to it, or whose question has closed.

An answer's signal has an id that derives from its request id, so the store itself tells whether it arrived.
"""

from typing import Final

import msgspec
from starlette.responses import Response

from flowfabric.contracts.ids import parse_uuid
from flowfabric.core.call_secrets import masked_question
from flowfabric.core.question_texts import current_text
from flowfabric.core.questions import is_for_anybody, is_overdue, open_question, people_asked
from flowfabric.core.records import Dedup, Question, Waitpoint
from flowfabric.core.rules.signals.deliver import receipt_identity
from flowfabric.core.rules.signals.questions import answer_id
from flowfabric.core.rules.suspensions.resume import RESUMED
from flowfabric.core.state import is_terminal
from flowfabric.engine.operations.lists import load_one, require_execution
from flowfabric.server.permissions import may_answer_for_others
from flowfabric.server.problems import refused
from flowfabric.server.request import JSON
from flowfabric.server.ui.request import MISSING, PageRequest
from flowfabric.server.ui.routing import route
from flowfabric.server.ui.timeline.waits import CAUSES
from flowfabric.server.verdicts import VERDICT_S, has_validators
from flowfabric.util.redaction import mask

SUBJECT_CHARS_MAX: Final = 120


class Receipt(msgspec.Struct, kw_only=True):
    """The outcome of an answer, with a message that names its question."""

    message: str
    counts: bool
    is_final: bool = True
    """False while the answer may still be on its way, or the handler may be about to reject it."""

    def response(self, status: int = 200) -> Response:
        """Return the receipt as JSON, for the page's script."""
        return Response(msgspec.json.encode(self), status, media_type=JSON)


def short_subject(text: str) -> str:
    """Shorten a question for a message."""
    return text if len(text) <= SUBJECT_CHARS_MAX else text[:SUBJECT_CHARS_MAX] + "…"


@route("GET", "inbox/{execution_id}/{waitpoint_id}/receipt", "answer_question", query=("receipt", "by"))
async def show_receipt(request: PageRequest) -> Response:
    """Report what became of the answer that was sent with this ``receipt``."""
    request_id = parse_uuid(request.required("receipt"), "receipt")
    return (await read_receipt(request, request_id, request.query("by") or "")).response()


async def read_receipt(request: PageRequest, request_id: str | None, by: str) -> Receipt:
    """Return the outcome of an answer to the question in the path."""
    store, principal = request.engine.store, request.principal
    person = by if by and may_answer_for_others(principal) else principal.name
    execution = await require_execution(request.engine, request.execution_id, request.namespace)
    waitpoint = await load_one(store, Waitpoint, f"{execution.identity}/{request.path_id('waitpoint_id')}")
    if waitpoint is None or (question := waitpoint.question) is None:
        raise refused(404, MISSING)
    # This is read after the waitpoint, so that "closed and not recorded" cannot be an answer in flight.
    is_recorded = request_id is not None and bool(
        await load_one(
            store,
            Dedup,
            receipt_identity(execution.identity, answer_id(execution.identity, request_id, person)),
        )
    )
    is_asked = is_for_anybody(question) or person in people_asked(question, request.now)
    subject = "Your answer"
    if is_asked or request.may("describe_execution"):
        shown = masked_question(question, waitpoint.payload_schema)
        text = await request.masked_value(current_text(shown) or question.name, str)
        subject += f" to “{short_subject(text)}”"
    is_open = open_question(waitpoint) is not None and not is_overdue(question, request.now)

    if is_recorded:
        if (cause := _why_discarded(question, person, is_open=is_open)) is not None:
            return Receipt(message=f"{subject} does not count: {cause}", counts=False)
        is_recent = request.now < (waitpoint.last_signal_at or 0) + VERDICT_S * 1_000
        is_unchecked = is_recent and not is_open and has_validators(waitpoint.payload_schema)
        return Receipt(message=f"{subject} was recorded.", counts=True, is_final=not is_unchecked)
    if is_open and is_asked and person not in question.revoked:
        message = f"{subject} has not been recorded. The question is still open."
        return Receipt(message=message, counts=False, is_final=False)
    if is_open:
        reason = f"{person} is not among the people who may answer it."
    elif is_overdue(question, waitpoint.closed_at or request.now):
        reason = "The question is closed: it has timed out."
    elif waitpoint.close_reason == RESUMED or waitpoint.buffered:
        reason = "The question is closed: it has already been answered."
    elif is_terminal(execution):
        reason = "The question is closed: its run has ended."
    else:
        reason = "The question is closed: the run no longer waits for it."
    return Receipt(message=f"{subject} was not recorded. {reason}", counts=False)


def _why_discarded(question: Question, person: str, *, is_open: bool) -> str | None:
    """Return why a person's recorded answer does not count, or None if it does."""
    if question.terms is None:
        # The first valid answer closes such a question.
        return f"{CAUSES['invalid'][1]}. The question is still open." if is_open else None
    if any(vote.by == person for vote in question.votes):
        return None
    last = next((one for one in reversed(question.discarded) if one.vote.by == person), None)
    return f"{CAUSES[last.cause if last else 'unknown'][1]}. {mask(last.reason) if last else ''}".strip()
