"""The inbox page, which lists open questions with their answer forms."""

from __future__ import annotations

from typing import Final

from starlette.responses import Response

from flowfabric.contracts.questions import AnswerQuestionArgs, ListQuestionsArgs, QuestionInfo
from flowfabric.server.forms import FormField, form_payload, question_fields, question_payload
from flowfabric.server.problems import refused
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Context, page, route
from flowfabric.server.verdicts import send_answer

FIELD_PREFIX: Final = "answer."
"""The prefix of the HTML input names that hold the fields of an answer.

The prefix prevents clashes with the form's other inputs, such as ``by``.
"""


@page("inbox", "inbox", "list_questions", query=("cursor",))
async def inbox(request: PageRequest) -> Context:
    """Show a page of open questions, earliest deadline first."""
    listed = await request.read(ListQuestionsArgs(cursor=request.query("cursor")))
    return {"listed": listed, "fields_of": fields_of}


def fields_of(question: QuestionInfo) -> list[FormField]:
    """Return the form fields for a question. A question with fixed choices has only buttons."""
    return [] if question.choices else question_fields(question)


@route(
    "POST",
    "inbox/{execution_id}/{waitpoint_id}",
    "answer_question",
    fields={"pressed": (), "by": (), f"{FIELD_PREFIX}*": ()},
)
async def answer(request: PageRequest) -> Response:
    """Submit the user's answer to an open question.

    The question is identified by its waitpoint id, so that the answer can never go to a later question with
    the same name.
    """
    lookup = ListQuestionsArgs(
        execution_id=request.execution_id, waitpoint_id=request.path_id("waitpoint_id")
    )
    question = next(iter((await request.read(lookup)).questions), None)
    if question is None:
        raise refused(
            409, "This question is closed: it was answered, it timed out, or its execution has ended."
        )
    pressed = request.form.get("pressed", "")
    submitted = {
        name.removeprefix(FIELD_PREFIX): text
        for name, text in request.form.items()
        if name.startswith(FIELD_PREFIX)
    }
    if pressed in question.choices:
        summary, payload = f"Answered “{pressed}”", question.choices[pressed].encode()
    elif question.quorum and pressed in ("Approve", "Decline"):
        summary, payload = (
            f"{pressed}d",
            question_payload(question, submitted, approved=pressed == "Approve"),
        )
    elif not question.quorum and not question.choices:
        summary, payload = "Answered", form_payload(question.payload_schema, submitted)
    else:
        raise refused(400, "Choose one of the question's buttons.")
    by = request.form.get("by", "")
    command = AnswerQuestionArgs(
        execution_id=question.execution_id, name=question.waitpoint_id, by=by, payload=payload
    )
    await send_answer(request, command, question.payload_schema)
    return request.go_back(FlashMessage(f"{summary}: {question.question or question.name}"))
