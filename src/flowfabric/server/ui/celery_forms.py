"""The form for correcting a Celery task's arguments."""

import json
from typing import Any, Final

from flowfabric.codec import JSON
from flowfabric.core.payloads.celery_messages import PARTS, TaskCall
from flowfabric.server.forms import FormField, InvalidForm
from flowfabric.server.problems import refused
from flowfabric.server.ui.forms import PayloadForm
from flowfabric.server.ui.request import PageRequest

LINE_CHARS_MAX: Final = 60
_LABELS: Final = {"args": "Positional arguments", "kwargs": "Keyword arguments"}
_EXPECTED: Final = {"args": 'a JSON array, such as [7, "a"]', "kwargs": 'a JSON object, such as {"to": "a"}'}


class TaskArgumentsForm(PayloadForm):
    """A field for ``args`` and one for ``kwargs``. That of a hidden part is empty, which keeps its values."""

    def __init__(self, request: PageRequest, call: TaskCall, stored: bytes) -> None:
        super().__init__(request, "input", "", current=b"{}")
        self._call, self._stored = call, stored
        self.fields = [
            FormField(
                name=part,
                label=_LABELS[part],
                kind="json",
                tag="textarea",
                attributes={"spellcheck": "false", "autocapitalize": "off"},
                required=part in call.values,
                default=_text(call.values[part]) if part in call.values else "",
                description=""
                if part in call.values
                else f"Hidden as {call.texts[part]}. Leave this empty to keep them, or enter all of them.",
            )
            for part in PARTS
        ]

    def read(self) -> tuple[bytes, str]:
        """Return an object with the changed parts, or else the stored input, and its encoding."""
        values, changed, problems = self.values or {}, dict[str, Any](), dict[str, str]()
        if unknown := sorted(values.keys() - PARTS.keys()):
            raise refused(400, f"The form has no field {unknown[0][:64]!r} now. Check it, and send it again.")
        for part, text in values.items():
            if part not in self._call.values and not text.strip():
                continue
            try:
                value = json.loads(text)
            except ValueError, RecursionError:
                value = None
            if not isinstance(value, PARTS[part]):
                problems[part] = f"expected {_EXPECTED[part]}"
            elif json.dumps(value) != json.dumps(self._call.values.get(part)):
                changed[part] = value
        if problems:
            InvalidForm(problems).report()
        return json.dumps(changed).encode() if changed else self._stored, JSON


def _text(value: Any) -> str:
    """Return a value's JSON, with escapes for the characters that a browser would alter or not show."""
    text = json.dumps(value, ensure_ascii=False)
    is_plain = text.isprintable()
    return json.dumps(value, ensure_ascii=not is_plain, indent=2 if len(text) > LINE_CHARS_MAX else None)
