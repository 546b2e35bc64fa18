"""The inbox: open questions, each with the form that answers it."""

from __future__ import annotations

from typing import Final

from starlette.responses import Response

from flowfabric.contracts.questions import AnswerQuestionArgs, ListQuestionsArgs, QuestionInfo
from flowfabric.server.forms import FormField, form_fields, form_payload
from flowfabric.server.problems import refused
from flowfabric.server.ui.request import Said, Visit
from flowfabric.server.ui.routing import Context, page, route
from flowfabric.server.verdicts import send_answer

FIELD: Final = "answer."
"""What the names of an answer's inputs begin with, so that they cannot be taken for ours."""


@page("inbox", "inbox", "list_questions", query=("cursor",))
async def inbox(visit: Visit) -> Context:
    """Read the questions whose time ends first."""
    listed = await visit.read(ListQuestionsArgs(cursor=visit.query("cursor")))
    return {"listed": listed, "fields_of": fields_of}


def fields_of(asked: QuestionInfo) -> list[FormField]:
    """The inputs of a question's card. One with choices has only buttons."""
    return [] if asked.choices else form_fields(asked.payload_schema, is_approval=asked.quorum > 0)


@route(
    "POST",
    "inbox/{execution_id}/{waitpoint_id}",
    "answer_question",
    fields={"pressed": (), "by": (), f"{FIELD}*": ()},
)
async def answer(visit: Visit) -> Response:
    """Answer the question that the card showed, and never a later one of the same name."""
    wanted = ListQuestionsArgs(execution_id=visit.execution_id, waitpoint_id=visit.path_id("waitpoint_id"))
    asked = next(iter((await visit.read(wanted)).questions), None)
    if asked is None:
        raise refused(
            409, "This question is closed: it was answered, it timed out, or its execution has ended."
        )
    pressed = visit.form.get("pressed", "")
    typed = {name.removeprefix(FIELD): text for name, text in visit.form.items() if name.startswith(FIELD)}
    if pressed in asked.choices:
        done, payload = f"Answered “{pressed}”", asked.choices[pressed].encode()
    elif asked.quorum and pressed in ("Approve", "Decline"):
        done, payload = (
            f"{pressed}d",
            form_payload(asked.payload_schema, typed, approved=pressed == "Approve"),
        )
    elif not asked.quorum and not asked.choices:
        done, payload = "Answered", form_payload(asked.payload_schema, typed)
    else:
        raise refused(400, "Choose one of the question's buttons.")
    by = visit.form.get("by", "")
    given = AnswerQuestionArgs(
        execution_id=asked.execution_id, name=asked.waitpoint_id, by=by, payload=payload
    )
    await send_answer(visit, given, asked.payload_schema)
    return visit.go_back(Said(f"{done}: {asked.question or asked.name}"))
