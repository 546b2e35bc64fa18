"""Reading the options of a submission from JSON documents and from the command line."""

from collections.abc import Mapping
from typing import Any, cast

import msgspec

from flowfabric.contracts.durations import parse_duration_ms
from flowfabric.contracts.options import OPTIONS, Subject
from flowfabric.contracts.policy import policy_from_builtins
lazy from flowfabric.client.submissions import SubmitOptions


def document_values(document: msgspec.Struct, subject: Subject) -> dict[str, Any]:
    """Return the values of a document's options, by the options' names in Python."""
    return {
        option.name: getattr(document, option.spellings[subject])
        for option in OPTIONS
        if subject in option.spellings
    }


def submit_options(values: Mapping[str, Any]) -> SubmitOptions:
    """Convert plain values to options. A duration is a number of milliseconds, or text such as ``5m``.

    Raises:
        ValueError: a text is not a duration.
        InvalidPolicyJson, InvalidCapabilities: the policy cannot be honoured.
    """
    options = {}
    for option in OPTIONS:
        if (value := values.get(option.name)) is None:
            continue
        if option.form == "duration":
            value = (parse_duration_ms(value) if isinstance(value, str) else value) / 1_000
        elif option.form == "policy":
            value = policy_from_builtins(value)
        elif option.form in ("tags", "amounts"):
            value = dict(value)
        options[option.name] = value
    return cast("SubmitOptions", options)
