"""Marks that Python senders add to a JSON payload, for facts that JSON cannot express.

A marked payload is valid JSON, so other languages and earlier releases read it. Digests ignore the marks:
an idempotency key that an earlier release stored still finds its run.
"""

from __future__ import annotations

import re
from typing import Final

UNSET: Final = b"\t \t"
"""Whitespace between a key and its colon: this field of a Pydantic model was left to its default.

Omitting the field instead would change digests, hide defaults from readers without the model, and run its
``default_factory`` a second time. JSON strings contain no raw tabs, so no value can look like this mark.
"""

UNVALIDATED: Final = b"\t\t "
"""Whitespace at the end of a result: validating it again would refuse or change it."""

FIELDWISE: Final = b"\t" + UNVALIDATED
"""The same for a result that Pydantic could not write, so that its models were written like dataclasses."""

CLASS_KEY: Final = b'"__flowfabric_class__"'
"""The first key of an object whose class cannot be told from its fields. Its value is the class's name."""

CLASS_TAG: Final = re.compile(rb"\{" + CLASS_KEY + rb':("(?:[^"\\]|\\.)*"),?')


def without_class_tags(data: bytes) -> bytes:
    """Return a JSON document without the keys that name classes."""
    return CLASS_TAG.sub(b"{", data) if CLASS_KEY in data else data


def without_marks(data: bytes, encoding: str | None) -> bytes:
    """Return an input or a signal's payload as digests and comparisons see it."""
    return without_class_tags(data.replace(UNSET + b":", b":")) if encoding == "json" else data
