"""Marks that Python senders add to a JSON payload to record information that JSON cannot express.

A marked payload is still valid JSON, so other languages and earlier releases can read it. Digests ignore the
marks, so an idempotency key stored by an earlier release still matches.
"""

from __future__ import annotations

import re
import zlib
from typing import Final

UNSET: Final = b"\t \t"
"""Whitespace between a key and its colon: this field of a Pydantic model was left to its default.

Omitting the field instead would change digests, hide defaults from readers without the model, and run its
``default_factory`` a second time. JSON strings contain no raw tabs, so no value can look like this mark.
"""

UNVALIDATED: Final = b"\t\t "
"""Trailing whitespace that marks a result which a second validation would reject or alter."""

FIELDWISE: Final = b"\t" + UNVALIDATED
"""Like ``UNVALIDATED``, for a result that Pydantic could not serialise and that was written by field."""

CLASS_KEY: Final = b'"__flowfabric_class__"\t\t'
"""The first key of an object whose class cannot be inferred from its fields. Its value is the class name.

The trailing whitespace distinguishes it from the same key in user data.
"""

CLASS_TAG: Final = re.compile(rb"\{" + CLASS_KEY + rb':("(?:[^"\\]|\\.)*"),?')

LABELLED: Final = b"\t\t\t  "
"""The whitespace that ends a document's labels, which record the Python types of its values.

There is one label per value and key, in document order. A label holds a class name, ``@`` and a time zone,
both, or neither. The labels are joined with commas, deflated, and appended to the document with a space for
each 0 bit and a tab for each 1 bit. ``UNVALIDATED`` and ``FIELDWISE`` come after the labels.
"""

LABELLED_ENDS: Final = (LABELLED, LABELLED + UNVALIDATED, LABELLED + FIELDWISE)
LABELS_BYTES_MAX: Final = 16 * 1024 * 1024
"""The maximum decompressed size of the labels. Longer labels are ignored."""

_TO_WHITESPACE: Final = bytes.maketrans(b"01", b" \t")
_TO_BITS: Final = bytes.maketrans(b" \t", b"01")


def with_labels(data: bytes, labels: list[str]) -> bytes:
    """Return a JSON document with the given labels appended."""
    document = data.rstrip(b" \t")
    packed = zlib.compress(",".join(labels).encode(), wbits=-15)
    bits = f"{int.from_bytes(packed):0{8 * len(packed)}b}".encode()
    return document + bits.translate(_TO_WHITESPACE) + LABELLED + data[len(document) :]


def split_labels(data: bytes) -> tuple[bytes, list[str]]:
    """Split a JSON document from its labels. The label list is empty if it is absent or unreadable."""
    if not data.endswith(LABELLED_ENDS):
        return data, []
    document = data.rstrip(b" \t")
    bits, _, end = data[len(document) :].rpartition(LABELLED)
    try:
        packed = int(bits.translate(_TO_BITS), 2).to_bytes(len(bits) // 8)
        labels = zlib.decompressobj(wbits=-15).decompress(packed, LABELS_BYTES_MAX).decode()
    except (ValueError, OverflowError, zlib.error):
        return data, []
    return document + end, labels.split(",")


def without_class_tags(data: bytes) -> bytes:
    """Return a JSON document with the class name keys removed."""
    return CLASS_TAG.sub(b"{", data) if CLASS_KEY in data else data


def without_marks(data: bytes, encoding: str | None) -> bytes:
    """Return an input or signal payload without any marks, for use in digests and comparisons."""
    if encoding != "json":
        return data
    return without_class_tags(split_labels(data)[0].replace(UNSET + b":", b":"))
