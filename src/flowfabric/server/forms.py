"""Forms for answers: fields from a JSON Schema, and the payload from what was typed into them.

What cannot be converted is passed on as text, and the engine says what is wrong.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from flowfabric.errors import InvalidInput

if TYPE_CHECKING:
    from collections.abc import Mapping

WHOLE: Final = "$"
"""The name of the only field where an answer is no object with known fields."""

Kind = Literal["text", "integer", "number", "boolean", "choice", "json"]
_KINDS: Final[dict[str, Kind]] = {
    "string": "text",
    "integer": "integer",
    "number": "number",
    "boolean": "boolean",
}


class FormField(msgspec.Struct, frozen=True, kw_only=True):
    """One input. Values are text, as a browser sends them; a ticked box is ``true`` or ``on``."""

    name: str
    label: str
    kind: Kind
    required: bool = False
    default: str = ""
    options: tuple[str, ...] = ()


class _Schema(msgspec.Struct, rename={"ref": "$ref", "definitions": "$defs", "any_of": "anyOf"}):
    """The part of JSON Schema that forms are made of."""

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
    """What its options stand for."""
    is_null_if_empty: bool


def form_fields(schema: str, *, is_approval: bool = False) -> list[FormField]:
    """The inputs for an answer of this schema. In an approval, buttons take the place of ``approved``."""
    return [one.field for one in _inputs(schema, is_approval=is_approval)]


def form_payload(schema: str, typed: Mapping[str, str], *, approved: bool | None = None) -> bytes:
    """The JSON of a filled form. An input that was not sent, or was empty from the start, is left out.

    Raises:
        InvalidInput: an input was emptied of its default, and its type has no empty value.
    """
    values: dict[str, Any] = {}
    for one in _inputs(schema, is_approval=approved is not None):
        name, text = one.field.name, typed.get(one.field.name, "")
        if one.field.kind == "boolean":
            values[name] = text in ("true", "on")
        elif text in one.field.options:
            values[name] = one.values[one.field.options.index(text)]
        elif text:
            values[name] = text if one.field.kind in ("text", "choice") else _json_or_text(text)
        elif one.field.default and name not in typed:
            continue
        elif one.is_null_if_empty:
            values[name] = None
        elif one.field.default and one.field.kind == "text":
            values[name] = ""
        elif one.field.default:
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
        whole = _input(root, WHOLE, top, "Your answer", is_required=not is_approval)
        return [_Input(whole.field, whole.values, is_null_if_empty=True)]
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
    wanted = _resolved(root, not_null[0] if len(not_null) == 1 else schema)
    kind: Kind = "choice" if wanted.enum else _KINDS.get(str(wanted.type), "json")
    field = FormField(
        name=name,
        label=label,
        kind=kind,
        required=is_required and not is_nullable and kind != "boolean",
        default="" if schema.default is None else _as_text(schema.default),
        options=tuple(map(_as_text, wanted.enum)),
    )
    return _Input(field, wanted.enum, is_null_if_empty=is_nullable)


def _resolved(root: _Schema, schema: _Schema) -> _Schema:
    return root.definitions.get(schema.ref.rpartition("/")[2], schema)


def _as_text(value: Any) -> str:
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()


def _json_or_text(text: str) -> Any:
    try:
        return msgspec.json.decode(text)
    except (msgspec.DecodeError, RecursionError):
        return text
