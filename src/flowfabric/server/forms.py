"""Answer forms: building form fields from a JSON Schema, and a payload from the submitted values.

A submitted value that cannot be converted to its field's type is put into the payload as text, so that the
engine reports the validation error.
"""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec
from msgspec.structs import replace

from flowfabric.errors import InvalidInput

if TYPE_CHECKING:
    from collections.abc import Mapping

    from flowfabric.contracts.questions import QuestionInfo

WHOLE: Final = "$"
"""The name of the form's only field when the answer is not an object with known properties."""
ARGUMENT: Final = "arguments."
"""The prefix of the fields for the arguments of a call that is to be approved."""
SEEN: Final = "arguments_seen"
"""The name of the hidden field that identifies the arguments that a form has shown."""

Kind = Literal["text", "integer", "number", "boolean", "choice", "json", "hidden"]
_KINDS: Final[dict[str, Kind]] = {
    "string": "text",
    "integer": "integer",
    "number": "number",
    "boolean": "boolean",
}


class FormField(msgspec.Struct, frozen=True, kw_only=True):
    """One input of a form. Values are strings, as browsers send them; a ticked box is ``true`` or ``on``."""

    name: str
    label: str
    kind: Kind
    required: bool = False
    default: str = ""
    options: tuple[str, ...] = ()
    read_only: bool = False


class _Schema(msgspec.Struct, rename={"ref": "$ref", "definitions": "$defs", "any_of": "anyOf"}):
    """The subset of JSON Schema that forms support."""

    type: str | list[str] = ""
    ref: str = ""
    definitions: dict[str, _Schema] = {}
    any_of: list[_Schema] = []
    properties: dict[str, _Schema] | None = None
    required: list[str] = []
    enum: list[Any] = []
    default: Any = None
    title: str = ""


class _Input(msgspec.Struct):
    field: FormField
    values: list[Any]
    """The JSON values that correspond to the field's options."""
    is_null_if_empty: bool


def question_fields(question: QuestionInfo) -> list[FormField]:
    """Return the form fields of a question, beginning with the arguments of its call, if it has one."""
    fields = form_fields(question.payload_schema, is_approval=question.quorum > 0)
    if not question.arguments:
        return fields
    arguments = [form_input.field for form_input in _argument_inputs(question)]
    if question.editable:
        arguments.append(FormField(name=SEEN, label="", kind="hidden", default=arguments_revision(question)))
    return [*arguments, *(field for field in fields if field.name != "arguments")]


def arguments_revision(question: QuestionInfo) -> str:
    """Return the value of the field ``SEEN``, or an empty string if the arguments cannot change."""
    return hashlib.sha256(question.arguments.encode()).hexdigest()[:16] if question.editable else ""


def question_payload(question: QuestionInfo, submitted: Mapping[str, str], *, approved: bool | None) -> bytes:
    """Return the JSON payload for the form of a question; see ``form_payload``.

    An argument whose field was left as it was shown keeps its exact value, or stays absent.

    Raises:
        InvalidInput: the form approves arguments that someone has edited since it was shown.
    """
    payload = form_payload(question.payload_schema, submitted, approved=approved)
    if not (question.arguments and question.editable and approved):
        return payload
    if submitted.get(SEEN) not in (None, arguments_revision(question)):
        rule = "the arguments have been edited since this form was opened; reload it to see them"
        raise InvalidInput(field="payload", rule=rule)
    arguments = json.loads(question.arguments)
    for form_input in _argument_inputs(question):
        field, name = form_input.field, form_input.field.name.removeprefix(ARGUMENT)
        text = submitted.get(field.name, "" if field.kind == "boolean" else field.default)
        if field.kind == "boolean":
            if (is_ticked := text in ("true", "on")) is not (field.default == "true"):
                arguments[name] = is_ticked
        elif text != field.default:
            arguments[name] = _edited(form_input, text)
    return msgspec.json.encode({**json.loads(payload), "arguments": arguments})


def _edited(form_input: _Input, text: str) -> Any:
    field = form_input.field
    if text in field.options:
        return form_input.values[field.options.index(text)]
    if not text and form_input.is_null_if_empty:
        return None
    return text if field.kind in ("text", "choice") else _json_or_text(text)


def _argument_inputs(question: QuestionInfo) -> list[_Input]:
    """Return an input for each parameter and each argument of a call, filled with the current value."""
    try:
        root = msgspec.json.decode(question.payload_schema, type=_Schema)
    except (msgspec.DecodeError, RecursionError):
        root = _Schema()
    arguments, inputs = _json_or_text(question.arguments), []
    arguments = arguments if isinstance(arguments, dict) else {}
    parameters = (root.properties or {}).get("arguments", _Schema()).properties or {}
    for name in dict.fromkeys((*parameters, *arguments)):
        schema = parameters.get(name, _Schema())
        value = arguments.get(name, schema.default)
        one = _input(root, ARGUMENT + name, replace(schema, default=value), name, is_required=False)
        # A text input would drop line breaks, and a tick box cannot show null.
        needs_json = (isinstance(value, str) and not value.isprintable()) or (
            one.field.kind == "boolean" and not isinstance(value, bool)
        )
        if needs_json or (one.field.kind == "json" and name in arguments):
            one.field = replace(one.field, kind="json", default=json.dumps(value, ensure_ascii=False))
        one.field = replace(one.field, read_only=not question.editable)
        if question.editable or name in arguments:
            inputs.append(one)
    return inputs


def form_fields(schema: str, *, is_approval: bool = False) -> list[FormField]:
    """Return the form fields for a JSON Schema.

    The form of an approval has no ``approved`` field, because the form's buttons supply that value.
    """
    return [form_input.field for form_input in _inputs(schema, is_approval=is_approval)]


def form_payload(schema: str, submitted: Mapping[str, str], *, approved: bool | None = None) -> bytes:
    """Return the JSON payload for a submitted form.

    An input that is missing or empty is usually omitted from the payload. However, an unticked box becomes
    false, an empty nullable input becomes null, and a text input whose default was cleared becomes an empty
    string.

    Raises:
        InvalidInput: the user cleared an input's default, and the input's type has no empty value.
    """
    values: dict[str, Any] = {}
    for form_input in _inputs(schema, is_approval=approved is not None):
        name, text = form_input.field.name, submitted.get(form_input.field.name, "")
        if form_input.field.kind == "boolean":
            values[name] = text in ("true", "on")
        elif text in form_input.field.options:
            values[name] = form_input.values[form_input.field.options.index(text)]
        elif text:
            values[name] = text if form_input.field.kind in ("text", "choice") else _json_or_text(text)
        elif form_input.field.default and name not in submitted:
            continue
        elif form_input.is_null_if_empty:
            values[name] = None
        elif form_input.field.default and form_input.field.kind == "text":
            values[name] = ""
        elif form_input.field.default:
            raise InvalidInput(field="payload", rule=f"$.{name}: must not be empty")
    payload = values.get(WHOLE, values)
    if approved is not None and isinstance(payload, dict | None):
        payload = {**(payload or {}), "approved": approved}
    return msgspec.json.encode(payload)


def _inputs(schema: str, *, is_approval: bool) -> list[_Input]:
    try:
        root = msgspec.json.decode(schema, type=_Schema)
    except (msgspec.DecodeError, RecursionError):
        root = _Schema(type="" if schema or is_approval else "string")
    top = _resolved(root, root)
    if top.properties is None:
        only_input = _input(root, WHOLE, top, "Your answer", is_required=not is_approval)
        return [_Input(only_input.field, only_input.values, is_null_if_empty=True)]
    return [
        _input(
            root,
            name,
            part,
            part.title or name.replace("_", " ").capitalize(),
            is_required=name in top.required,
        )
        for name, part in top.properties.items()
        if not (is_approval and name == "approved")
    ]


def _input(root: _Schema, name: str, schema: _Schema, label: str, *, is_required: bool) -> _Input:
    not_null = [option for option in schema.any_of if option.type != "null"]
    is_nullable = len(not_null) < len(schema.any_of)
    resolved = _resolved(root, not_null[0] if len(not_null) == 1 else schema)
    kind: Kind = "choice" if resolved.enum else _KINDS.get(str(resolved.type), "json")
    field = FormField(
        name=name,
        label=label,
        kind=kind,
        required=is_required and not is_nullable and kind != "boolean",
        default="" if schema.default is None else _as_text(schema.default),
        options=tuple(map(_as_text, resolved.enum)),
    )
    return _Input(field, resolved.enum, is_null_if_empty=is_nullable)


def _resolved(root: _Schema, schema: _Schema) -> _Schema:
    return root.definitions.get(schema.ref.rpartition("/")[2], schema)


def _as_text(value: Any) -> str:
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()


def _json_or_text(text: str) -> Any:
    try:
        return msgspec.json.decode(text)
    except (msgspec.DecodeError, RecursionError):
        return text
