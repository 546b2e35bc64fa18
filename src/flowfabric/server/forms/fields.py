"""One form field: the control that shows a JSON value, and the conversion of its text back to JSON."""

import json
import re
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from flowfabric.core.payloads.payload_marks import without_class_tags
from flowfabric.core.payloads.payload_schemas import input_misfit
from flowfabric.server.forms.numbers import parse_number, require_unambiguous
from flowfabric.server.forms.schemas import NULL, Limits, Schema, resolve
from flowfabric.util.json_members import repeated_member
from flowfabric.util.json_text import indented, require_shallow

Kind = Literal["text", "integer", "number", "decimal", "date", "boolean", "choice", "json", "hidden"]

EMPTY: Final = "must not be empty"
LINE_CHARS_MAX: Final = 200
"""The length above which a text gets a control with several lines."""
_KINDS: Final[dict[str, Kind]] = {
    "string": "text",
    "integer": "integer",
    "number": "number",
    "boolean": "boolean",
}
_STRING_KINDS: Final[dict[str, Kind]] = {"decimal": "decimal", "date": "date"}
NUMERIC: Final = ("integer", "number", "decimal")
_EXAMPLES: Final = {
    # A datetime-local control is not used, because it has neither a time zone nor microseconds.
    "date-time": "2027-01-31T09:30:00+01:00",
    "time": "09:30:00",
    "duration": "PT1H30M",
    "uuid": "123e4567-e89b-42d3-a456-426614174000",
}
_MASK: Final = '"**********"'
"""What Pydantic publishes in place of a secret inside a default."""
_LINE_BREAK: Final = re.compile(r"\r\n?")
_UNSAFE: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
"""Characters that browsers alter or hide. A text that contains one is shown as JSON, with escapes."""


class FormField(msgspec.Struct, frozen=True, kw_only=True):
    """One control of a form. Values are strings, as browsers send them; a tick is ``true`` or ``on``."""

    name: str
    label: str
    kind: Kind
    required: bool = False
    default: str = ""
    """The text that the control shows at first."""
    options: tuple[str, ...] = ()
    read_only: bool = False
    description: str = ""
    tag: Literal["input", "select", "textarea"] = "input"
    attributes: dict[str, str] = {}
    """The HTML attributes that follow from the schema, such as ``type`` and ``inputmode``."""


class Control:
    """A form field with the schema and the initial value that are needed to read it back.

    Args:
        root: the schema in which references are looked up.
        schema: the field's schema.
        name: the field's name in the form.
        label: the field's label, unless the schema has a title.
        current: the JSON text of the value to edit. Without one, the field shows the schema's default.
        is_required: whether the value must be present.
        is_nullable: whether null is allowed even if the schema does not say so.
        shows_escapes: whether a text with any unprintable character, such as a line break, is shown as JSON.

    Attributes:
        initial: the JSON text of the value that the field shows, or None if it shows none.
        is_required: whether the value must be present.
    """

    def __init__(
        self,
        root: Schema,
        schema: Schema,
        name: str,
        label: str,
        *,
        current: str | None,
        is_required: bool,
        is_nullable: bool = False,
        shows_escapes: bool = False,
    ) -> None:
        self._schema, allows_null = resolve(root, schema)
        self._is_nullable, self.is_required = is_nullable or allows_null, is_required
        kind = _kind_of(self._schema)
        choices = ["true", "false"] if kind == "boolean" else self._schema.choices
        # The published default of a secret is a mask, not its value.
        default = "" if self._schema.write_only else bytes(schema.default).decode()
        if not default and is_required and not self._is_nullable:
            default = "false" if kind == "boolean" else choices[0] if len(choices) == 1 else ""
        self.initial = current or (default if default != NULL or self._is_nullable else "") or None
        self._shows_default = not current and not is_required
        shown = NULL if self.initial is None else self.initial
        # A tick box has no state for null, or for an absent value whose default is not published.
        if kind == "boolean" and (self._is_nullable or shown not in choices):
            kind = "choice"
        needs_escapes = not _plain(shown).isprintable() if shows_escapes else _UNSAFE.search(_plain(shown))
        if kind != "choice" and (shown[0] in "[{" or needs_escapes):
            kind = "json"
        self._options = _options(choices, shown) if kind == "choice" else {}
        if shown == NULL:
            text = NULL if kind == "json" and current and not self._is_nullable else ""
        elif kind == "choice":
            text = next(option for option, value in self._options.items() if _is_same(value, shown))
        else:
            text = _indented(shown) if kind == "json" else _plain(shown)
        needs_text = is_required and not self._is_nullable and (bool(text) or self.initial is None)
        field = FormField(
            name=name,
            label=schema.title or label,
            kind=kind,
            required=needs_text and kind != "boolean",
            default=text,
            options=tuple(self._options),
            description=_description(self._schema, kind),
        )
        self.field = _with_markup(field, self._schema)

    def is_unchanged(self, text: str | None) -> bool:
        """Return whether submitted text keeps the initial value. None stands for a field that was not sent.

        A stored value of the wrong type is not kept, so that ``7`` can be corrected to ``"7"``.
        """
        field = self.field
        if field.kind == "boolean":
            return _is_ticked(text) == (field.default == "true")
        if text is None:
            return True
        if _LINE_BREAK.sub("\n", text) != field.default:
            return False
        if self._shows_default:
            return True
        is_checked = text and field.kind not in ("json", "choice") and not self._schema.is_unchecked
        return not (is_checked and _misfit(self._schema, self.initial or NULL))

    def read(self, text: str | None) -> str | None:
        """Return the JSON text of the submitted value, or None if the value is absent.

        Raises:
            ValueError: the text is invalid. The message says what is expected.
        """
        kind = self.field.kind
        if self.is_unchanged(text):
            if self.initial is None and self.is_required:
                return self._empty()
            return self.initial
        if kind == "boolean":
            return json.dumps(_is_ticked(text))
        text = _LINE_BREAK.sub("\n", text or "")
        if kind != "choice" and (kind != "text" or self._schema.format in _EXAMPLES):
            text = text.strip()
        if not text:
            return self._empty()
        if kind == "json":
            require_unambiguous(text)
            if self._shows_default and _MASK in self.field.default and _MASK in text:
                raise ValueError(f"{_MASK} only stands for a secret; enter the secret, or undo your changes")
            return _compact(text)
        if kind == "choice":
            if text not in self._options:
                raise ValueError(f"expected one of {', '.join(self._options)}")
            return self._options[text]
        if kind in NUMERIC:
            number = parse_number(text, is_whole=kind == "integer")
            problem = _misfit(replace(self._schema, type="number", format=""), number)
            value = json.dumps(number) if kind == "decimal" else number
        else:
            value = msgspec.json.encode(text).decode()
            # The formats are checked strictly: a lenient check would let a mistyped time reach the worker.
            problem = _misfit(replace(self._schema, is_coercing=False), value)
        if problem:
            raise ValueError(problem)
        return value

    def _empty(self) -> str:
        if self._is_nullable:
            return NULL
        if self.field.kind == "text" and not self.is_required and not _misfit(self._schema, '""'):
            return '""'
        raise ValueError(EMPTY)


def _kind_of(schema: Schema) -> Kind:
    if schema.choices:
        return "choice"
    kind = _KINDS.get(str(schema.type), "json")
    return _STRING_KINDS.get(schema.format, kind) if kind == "text" else kind


def _options(choices: list[str], shown: str) -> dict[str, str]:
    """Map the text of each option to its JSON value. A current value that is no choice is an option too."""
    values = list(dict.fromkeys(choices))
    if shown != NULL and not any(_is_same(value, shown) for value in values):
        values.append(shown)
    options = {_plain(value): value for value in values}
    is_clear = len(options) == len(values) and all(text and text.isprintable() for text in options)
    return options if is_clear else {value: value for value in values}


def _is_same(one: str, other: str) -> bool:
    """Return whether two JSON texts are the same value, apart from escapes and whitespace."""
    return json.dumps(json.loads(one)) == json.dumps(json.loads(other))


def _description(schema: Schema, kind: Kind) -> str:
    hints = [schema.description]
    if kind == "text" and schema.content_encoding:
        hints.append(f"Encoding: {schema.content_encoding}")
    if kind == "text" and schema.pattern:
        hints.append(f"Pattern: {schema.pattern}")
    if kind == "text" and schema.format in _EXAMPLES:
        hints.append(f"Example: {_EXAMPLES[schema.format]}")
    return "\n".join(filter(None, hints))


def _with_markup(field: FormField, schema: Schema) -> FormField:
    """Choose a field's HTML element. A typed control is used only if it can hold the initial text."""
    kind, text = field.kind, field.default
    if kind == "choice":
        return replace(field, tag="select")
    if kind == "boolean":
        return replace(field, attributes={"type": "checkbox"})
    if kind == "json":
        return replace(field, tag="textarea", attributes={"spellcheck": "false", "autocapitalize": "off"})
    if "\n" in text or max(len(text), schema.max_length or 0) > LINE_CHARS_MAX:
        return replace(field, tag="textarea")
    if kind == "date" and not (text and _misfit(Schema(format="date"), json.dumps(text))):
        return replace(field, attributes={"type": "date"})
    if kind in NUMERIC:
        # A browser's number control drops the keys that it does not expect: Chromium sends 4,50 as 450.
        # A phone's keypads have no minus sign, and in many regions a comma in place of the point.
        bounds = (schema.minimum, schema.exclusive_minimum)
        is_count = kind == "integer" and any(bound is not None and bound >= 0 for bound in bounds)
        attributes = {"type": "text", "inputmode": "numeric" if is_count else "text", "autocomplete": "off"}
        return replace(field, attributes=attributes)
    if schema.format == "password":
        # Otherwise, the browser may fill in the API token that it saved at the sign-in.
        return replace(field, attributes={"type": "password", "autocomplete": "new-password"})
    return replace(field, attributes={"type": "text"})


def _is_ticked(text: str | None) -> bool:
    return text in ("true", "on")


def _misfit(schema: Schema, value: str) -> str | None:
    limits = Limits(**{name: getattr(schema, name) for name in Limits.__struct_fields__})
    if limits.format == "decimal" and not value.startswith('"'):
        limits = replace(limits, type="number")
    problem = input_misfit(msgspec.json.encode(limits).decode(), value.encode(), "json")
    return problem and problem.removeprefix("$: ").removesuffix(".0")


def _plain(value: str) -> str:
    """Return the content of a JSON string, or any other JSON text as it is."""
    return str(json.loads(value)) if value.startswith('"') else value


def _indented(value: str) -> str:
    text = indented(without_class_tags(value.encode()).decode())
    return _UNSAFE.sub(lambda match: f"\\u{ord(match[0]):04x}", _LINE_BREAK.sub("\n", text))


def _compact(text: str) -> str:
    """Validate JSON text, and return it without whitespace. Its numbers keep all their digits."""
    try:
        require_shallow(text.encode())
        name = repeated_member(text.encode(), msgspec.json.decode(text))
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"expected JSON, with text in double quotes; {error}") from None
    if name is not None:
        raise ValueError(f"the name {name[:64]!r} appears twice")
    return msgspec.json.format(text, indent=-1)
