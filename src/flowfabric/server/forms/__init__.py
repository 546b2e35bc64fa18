"""Forms built from a JSON Schema: for inputs, signals, and answers in the inbox or through a link.

A field that is submitted as it was shown keeps its exact JSON text, so a form never alters a value by
displaying it.
"""

from flowfabric.server.forms.fields import FormField
from flowfabric.server.forms.payloads import WHOLE, InvalidForm, field_errors, form_fields, form_payload
from flowfabric.server.forms.questions import is_outdated, question_fields, question_payload, recorded_numbers

__all__ = [
    "WHOLE",
    "FormField",
    "InvalidForm",
    "field_errors",
    "form_fields",
    "form_payload",
    "is_outdated",
    "question_fields",
    "question_payload",
    "recorded_numbers",
]
