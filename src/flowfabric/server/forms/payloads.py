"""A whole form: the fields for a schema, the payload for submitted values, and the errors by field."""

import json
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple, NoReturn

import msgspec
from msgspec.structs import replace

from flowfabric.core.payloads.payload_edits import with_marks_of
from flowfabric.core.payloads.payload_marks import CLASS_KEY, split_labels
from flowfabric.errors import InvalidInput
from flowfabric.server.forms.fields import Control, FormField
from flowfabric.server.forms.schemas import NULL, Schema, parse_schema, resolve

WHOLE: Final = "$"
"""The name of the form's only field when the value is not shown as a field for each property."""
FIELDS_MAX: Final = 50
"""The number of properties above which an object is shown as one JSON field."""

_MEMBER_NAME: Final = re.compile(r'\s*[{,]\s*(("(?:[^"\\]|\\.)*")\s*):\s*')
_DECODER: Final = json.JSONDecoder()
_PATH: Final = re.compile(r"\$((?:\.\w+|\[[^\]]*\])*)(?:: '([^']*)' is missing)?(?:: )?")


class InvalidForm(Exception):
    """Fields of a form are invalid. ``problems`` has a message for each of them, by name."""

    def __init__(self, problems: Mapping[str, str]) -> None:
        super().__init__(problems)
        self.problems = dict(problems)

    def report(self) -> NoReturn:
        """Raise the ``InvalidInput`` that the sender gets, with this exception as its cause."""
        paths = {name: name if name == WHOLE else f"$.{name}" for name in self.problems}
        rule = "; ".join(f"{paths[name]}: {problem}" for name, problem in self.problems.items())
        raise InvalidInput(field="payload", rule=rule, rule_is="problem") from self


class Member(NamedTuple):
    """A member of a JSON object, as JSON text. The key includes the marks that follow it."""

    key: str
    value: str


class Form:
    """The controls for one JSON value.

    Args:
        root: the schema in which references are looked up.
        schema: the value's schema.
        current: the JSON text of the value to edit, or None for a new value.
        is_optional: whether a form that is left empty stands for null.
        omitted: the properties that get no field.
        prefix: the prefix of the fields' names.
        shows_escapes: see ``Control``.
    """

    def __init__(
        self,
        root: Schema,
        schema: Schema,
        *,
        current: str | None = None,
        is_optional: bool = False,
        omitted: Collection[str] = (),
        prefix: str = "",
        shows_escapes: bool = False,
    ) -> None:
        top, is_nullable = resolve(root, schema)
        self._current, self._is_optional = current, is_optional or is_nullable
        self._members = members_of(current or "")
        self._controls: dict[str, Control] = {}
        self._whole: Control | None = None
        known = {name: part for name, part in (top.properties or {}).items() if name not in omitted}
        keys = {name: top.aliases[name] if top.aliases.get(name) in self._members else name for name in known}
        self._unknown = [
            key
            for key, member in self._members.items()
            if key not in keys.values() and member.key != CLASS_KEY.decode()
        ]
        names = [*known, *self._unknown]
        is_object = top.properties is not None and (current in (None, NULL) or current[0] == "{")
        if not is_object or len(names) > FIELDS_MAX or not all(_is_name(name) for name in names):
            self._whole = Control(
                root,
                replace(schema, title=""),
                prefix + WHOLE,
                "Value",
                current=current,
                is_required=True,
                is_nullable=self._is_optional,
            )
            return
        for name in names:
            member = self._members.get(key := keys.get(name, name))
            self._controls[key] = Control(
                root,
                known.get(name, Schema()),
                prefix + name,
                label_of(name),
                current=member.value if member else None,
                is_required=name in top.required,
                shows_escapes=shows_escapes,
            )

    def fields(self, *, only_present: bool = False) -> list[FormField]:
        """Return the fields, optionally only those that the current value has."""
        if self._whole is not None:
            return [self._whole.field]
        fields = [
            one.field for key, one in self._controls.items() if key in self._members or not only_present
        ]
        return [replace(field, required=False) for field in fields] if self._is_optional else fields

    def read(self, submitted: Mapping[str, str], *, is_partial: bool = False) -> str:
        """Return the JSON text for the submitted values. With ``is_partial``, any field may be left empty.

        Raises:
            InvalidForm: some fields are invalid.
        """
        members, problems, is_edited = dict(self._members), {}, False
        for key, control in ({WHOLE: self._whole} if self._whole else self._controls).items():
            text = submitted.get(control.field.name)
            is_unchanged = control.is_unchanged(text)
            is_edited = is_edited or not is_unchanged
            # A published default only describes the real one, so it is never sent for an optional field.
            if is_unchanged and (key in members or not control.is_required):
                continue
            try:
                is_removed = key in self._unknown and not (text or "").strip()
                value = None if is_removed else control.read(text)
            except ValueError as error:
                if text or not is_partial:
                    problems[control.field.name] = str(error)
                continue
            if control is self._whole:
                return value or NULL
            if value is None:
                members.pop(key, None)
            else:
                members[key] = Member(msgspec.json.encode(key).decode(), value)
        is_blank = not is_edited and (self._current == NULL or (self._current is None and problems))
        if is_blank and self._is_optional:
            return NULL
        if problems:
            raise InvalidForm(problems)
        return self._current if self._current is not None and members == self._members else object_of(members)


def form_fields(schema: str, *, current: bytes | None = None, is_optional: bool = False) -> list[FormField]:
    """Return the form fields for a JSON Schema. Without a schema, the only field takes a text.

    Args:
        schema: the schema's JSON text.
        current: a stored payload with which to fill the fields. If it is not JSON, there are no fields.
        is_optional: whether a form that is left empty stands for null.
    """
    form = _form(schema, current, is_optional=is_optional)
    return [] if form is None else form.fields()


def form_payload(
    schema: str, submitted: Mapping[str, str], *, current: bytes | None = None, is_optional: bool = False
) -> bytes:
    """Return the JSON payload for a form that ``form_fields`` built from the same arguments.

    An unchanged field keeps its value in ``current``, or stays absent. An emptied field
    becomes null if it is nullable, and an empty string if it is an optional text. If nothing was changed, the
    result is ``current``.

    Raises:
        InvalidInput: some fields are invalid; see ``field_errors``.
    """
    form = _form(schema, current, is_optional=is_optional)
    try:
        text = None if form is None else form.read(submitted)
    except InvalidForm as error:
        error.report()
    if current is None:
        return (text or NULL).encode()
    if text is None or text == _document(current):
        return current
    try:
        return with_marks_of(current, text.encode())
    except ValueError as error:
        raise InvalidInput(field="payload", rule=str(error), rule_is="problem") from None


def field_errors(fields: Iterable[FormField], error: Exception) -> dict[str, str]:
    """Return the messages to show beside fields, by name, for an error of a form, the engine or a handler."""
    if isinstance(error.__cause__, InvalidForm):
        return error.__cause__.problems
    if not isinstance(error, InvalidInput) or error.field not in ("input", "payload"):
        return {}
    names = [field.name for field in fields]
    if names == [WHOLE]:
        return {WHOLE: error.rule}
    if (match := _PATH.search(error.rule)) is None:
        return {}
    path = re.sub(r'\["(.*?)"\]', r".\1", match[1]) + (f".{match[2]}" if match[2] else "")
    for name in names:
        if path == f".{name}" and not match[2]:
            return {name: error.rule[match.end() :] if error.rule[match.end() - 1] == " " else error.rule}
        if re.match(rf"\.{re.escape(name.removesuffix('.' + WHOLE))}($|[.\[])", path):
            return {name: error.rule[match.start() :] if match[0].endswith((" ", "missing")) else error.rule}
    return {}


def label_of(name: str) -> str:
    """Return the label of the field for a property or a parameter."""
    return name.replace("_", " ").strip().capitalize() or name


def members_of(text: str) -> dict[str, Member]:
    """Split the valid JSON text of an object into its members, by name. Any other value has none."""
    members, position = {}, 0
    while match := _MEMBER_NAME.match(text, position):
        position = _DECODER.raw_decode(text, match.end())[1]
        members[json.loads(match[2])] = Member(match[1], text[match.end() : position])
    return members


def object_of(members: Mapping[str, Member]) -> str:
    """Join members into the JSON text of an object."""
    return "{" + ",".join(f"{key}:{value}" for key, value in members.values()) + "}"


def _form(schema: str, current: bytes | None, *, is_optional: bool) -> Form | None:
    text = None if current is None else _document(current)
    if current is not None and text is None:
        return None
    root = parse_schema(schema) if schema else Schema(type="string")
    return Form(root, root, current=text, is_optional=is_optional)


def _document(payload: bytes) -> str | None:
    """Return a stored payload's JSON text, or None if it is binary or a codec has transformed it."""
    try:
        text = split_labels(payload)[0].decode().strip()
        json.loads(text)
    except ValueError, RecursionError:
        return None
    return text


def _is_name(name: str) -> bool:
    """Return whether a property's name can be a field's name. Browsers alter line breaks in names."""
    return name.isprintable() and name != WHOLE
