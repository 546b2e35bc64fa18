"""The fields of the page's forms, with the submitted values and their errors."""

import base64
import hashlib
from collections.abc import Mapping, Sequence
from types import EllipsisType
from typing import Final

from msgspec.structs import replace

from flowfabric.codec import BYTES, JSON
from flowfabric.server.forms import WHOLE, FormField, InvalidForm, field_errors, form_fields, form_payload
from flowfabric.server.forms.numbers import parse_limit
from flowfabric.server.problems import refused
from flowfabric.server.ui.request import PageRequest

FORMATS: Final = {"json": "JSON", "text": "Bytes, as UTF-8 text", "base64": "Bytes, as Base64"}
"""The formats in which a payload without a schema can be entered. A handler that takes bytes has none."""


class FieldSet:
    """Fields as the ``fields.html`` template renders them.

    Attributes:
        values: the submitted text of each field, or None if the form has not been submitted.
        errors: the message to show beside each invalid field.
    """

    def __init__(
        self, prefix: str, fields: Sequence[FormField], form: Mapping[str, str] | None = None
    ) -> None:
        self.prefix, self.fields = prefix, fields
        self.errors: dict[str, str] = {}
        self.values: dict[str, str] | None = None
        if form is not None:
            parts = ((*name.partition("."), text) for name, text in form.items())
            self.values = {
                name if dot else WHOLE: text for start, dot, name, text in parts if start == prefix
            }

    def name_of(self, field: FormField) -> str:
        """Return a field's name in the HTML form. The prefix prevents clashes with the form's own fields."""
        return self.prefix if field.name == WHOLE else f"{self.prefix}.{field.name}"

    def text_of(self, field: FormField) -> str:
        """Return the text to show in a field."""
        if self.values is None or field.read_only:
            return field.default
        return self.values.get(field.name, "" if field.kind == "boolean" else field.default)

    def reject(self, error: Exception) -> bool:
        """Show an error beside the fields that it concerns, and return whether there are any."""
        self.errors = field_errors(self.fields, error)
        return bool(self.errors)


class PayloadForm(FieldSet):
    """The fields for an input or a signal's payload.

    Args:
        request: the request that shows or submits the form.
        prefix: the name of the payload, such as ``input``.
        schema: the payload's JSON Schema, or an empty string if it has none.
        current: a stored JSON payload with which to fill the fields.
        is_optional: whether a form that is left empty stands for null.
    """

    def __init__(
        self,
        request: PageRequest,
        prefix: str,
        schema: str,
        *,
        current: bytes | None = None,
        is_optional: bool = False,
    ) -> None:
        self._schema, self._current, self._is_optional = schema or "{}", current, is_optional
        fields = [
            replace(field, label=prefix.capitalize()) if field.name == WHOLE else field
            for field in form_fields(self._schema, current=current, is_optional=is_optional)
        ]
        super().__init__(prefix, fields, request.form if request.http.method == "POST" else None)
        self.revision = hashlib.sha256(schema.encode()).hexdigest()[:16]
        self._is_outdated = request.form.get("schema", self.revision) != self.revision
        if self._is_outdated and self.values is not None:
            # A browser sends nothing for an unticked box, nor for one that the form did not have.
            ticked = [field.name for field in fields if field.kind == "boolean" and field.default == "true"]
            self.values = dict.fromkeys(ticked, "true") | self.values
        self.formats = FORMATS if not schema and current is None else {}
        self.format = request.form.get("format", "json")

    def read(self) -> tuple[bytes, str]:
        """Return the submitted payload and its encoding.

        Raises:
            InvalidInput: some fields are invalid.
            Refused: the schema has changed since the form was shown, or lacks some of its fields.
        """
        values = self.values or {}
        unknown = sorted(values.keys() - {field.name for field in self.fields})
        if unknown:
            raise refused(400, f"The form has no field {unknown[0][:64]!r} now. Check it, and send it again.")
        if self._is_outdated:
            raise refused(400, "The form's fields have changed. Check all of them, and send it again.")
        if self.format not in (formats := self.formats or ("json",)):
            raise refused(400, f"The format must be one of {', '.join(formats)}.")
        if self.format == "json":
            payload = form_payload(self._schema, values, current=self._current, is_optional=self._is_optional)
            return payload, JSON
        text = values.get(WHOLE, "").replace("\r\n", "\n")
        if self.format == "text":
            return text.encode(), BYTES
        try:
            return base64.b64decode("".join(text.split()), validate=True), BYTES
        except ValueError:
            InvalidForm({WHOLE: "expected Base64"}).report()


def edited_limit(
    request: PageRequest, name: str, label: str, current: int | None
) -> int | EllipsisType | None:
    """Return the limit in the form's field ``name``: None if it is empty, or ``...`` if it was not edited.

    The field is compared with the value that the form showed, which somebody else may have changed since.

    Raises:
        Refused: the text is not a valid limit. The message begins with ``label``.
    """
    if name not in request.form:
        return ...
    try:
        limit = parse_limit(request.form[name]) if request.form[name].strip() else None
    except ValueError as error:
        raise refused(400, f"{label}: {error}.") from None
    typed, present = ("" if number is None else str(number) for number in (limit, current))
    return ... if typed == request.form.get(f"shown.{name}", present) else limit
