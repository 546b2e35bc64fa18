"""The form of a question or an approval, including the arguments of a call that is to be approved."""

import hashlib
import json
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.questions import QuestionInfo
from flowfabric.errors import InvalidInput
from flowfabric.server.forms.fields import NUMERIC, FormField
from flowfabric.server.forms.payloads import WHOLE, Form, InvalidForm, Member, members_of, object_of
from flowfabric.server.forms.schemas import NULL, Schema, parse_schema, resolve

SEEN: Final = "arguments_seen"
"""The name of the hidden field that identifies the arguments that a form has shown."""
RECORDED_CHARS_MAX: Final = 150


def question_fields(question: QuestionInfo) -> list[FormField]:
    """Return the form fields of a question, beginning with the arguments of its call, if it has one.

    The form of an approval has no ``approved`` field, because the form's buttons supply that value.
    """
    fields = [_as_answer(field) for field in _answer_form(question).fields()]
    if not question.arguments:
        return fields
    # A refusal needs no valid arguments, so the browser must not insist on them.
    arguments = [
        replace(field, required=False, read_only=not question.editable)
        for field in _arguments_form(question).fields(only_present=not question.editable)
    ]
    if question.editable:
        seen = FormField(name=SEEN, label="", kind="hidden", default=_revision(question))
        arguments.append(replace(seen, attributes={"type": "hidden"}))
    return [*arguments, *fields]


def question_payload(question: QuestionInfo, submitted: Mapping[str, str], *, approved: bool | None) -> bytes:
    """Return the JSON payload for the form of a question; see ``form_payload``.

    Raises:
        InvalidInput: some fields are invalid, or the form approves arguments that have been edited since it
            was shown.
    """
    forms = {"answer": _answer_form(question)}
    if question.arguments and question.editable and approved:
        if is_outdated(question, submitted):
            rule = "the arguments have been edited since this form was opened; reload it to see them"
            raise InvalidInput(field="payload", rule=rule, rule_is="problem")
        forms["arguments"] = _arguments_form(question)
    texts: dict[str, str] = {}
    problems: dict[str, str] = {}
    for name, form in forms.items():
        try:
            texts[name] = form.read(submitted, is_partial=approved is False)
        except InvalidForm as error:
            problems |= error.problems
    if problems:
        InvalidForm(problems).report()
    answer = texts.pop("answer")
    if approved is None or not (answer == NULL or answer.startswith("{")):
        return answer.encode()
    added = {"approved": json.dumps(approved), **texts}
    members = members_of(answer) | {name: Member(f'"{name}"', text) for name, text in added.items()}
    return object_of(members).encode()


def recorded_numbers(question: QuestionInfo, payload: bytes) -> str:
    """Return a sentence with the numbers in a result of ``question_payload``, or "" if it has none.

    Numbers are the only values that a form interprets, so the person is told how they were read.
    """
    values = {WHOLE: Member("", text := payload.decode()), **members_of(text)}
    if question.arguments and "arguments" in values:
        values |= {f"arguments.{name}": one for name, one in members_of(values["arguments"].value).items()}
    numbers = " · ".join(
        field.label + " " + values[field.name].value.strip('"')
        for field in question_fields(question)
        if field.kind in NUMERIC and field.name in values and values[field.name].value != NULL
    )
    if len(numbers) > RECORDED_CHARS_MAX:
        numbers = numbers[:RECORDED_CHARS_MAX] + "…"
    return numbers and f"Recorded: {numbers}"


def is_outdated(question: QuestionInfo, submitted: Mapping[str, str]) -> bool:
    """Return whether a call's arguments have been edited since the submitted form was shown."""
    return submitted.get(SEEN) not in (None, _revision(question))


def _answer_form(question: QuestionInfo) -> Form:
    if not (question.quorum or question.payload_schema):
        return Form(Schema(), Schema(type="string"))
    root = parse_schema(question.payload_schema)
    omitted = ["approved"] * bool(question.quorum) + ["arguments"] * bool(question.arguments)
    has_fields = resolve(root, root)[0].properties is not None
    return Form(root, root, omitted=omitted, is_optional=bool(question.quorum) and not has_fields)


def _arguments_form(question: QuestionInfo) -> Form:
    root = parse_schema(question.payload_schema)
    schema = (root.properties or {}).get("arguments") or Schema(properties={})
    # An approver must see every character of an argument, also those after a series of line breaks.
    return Form(root, schema, current=question.arguments.strip(), prefix="arguments.", shows_escapes=True)


def _as_answer(field: FormField) -> FormField:
    """Label an answer's only field, and give a free text several lines."""
    if field.name in (WHOLE, "comment") and field.attributes.get("type") == "text":
        field = replace(field, tag="textarea", attributes={})
    return replace(field, label="Your answer") if field.name == WHOLE else field


def _revision(question: QuestionInfo) -> str:
    return hashlib.sha256(question.arguments.encode()).hexdigest()[:16]
