"""Marks that Python senders add to a JSON payload, for facts that JSON cannot express.

A marked payload is valid JSON, so other languages and earlier releases read it. Digests ignore the marks:
an idempotency key that an earlier release stored still finds its run.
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
"""Whitespace at the end of a result: validating it again would refuse or change it."""

FIELDWISE: Final = b"\t" + UNVALIDATED
"""The same for a result that Pydantic could not write, so that its models were written like dataclasses."""

CLASS_KEY: Final = b'"__flowfabric_class__"\t\t'
"""The first key of an object whose class cannot be told from its fields. Its value is the class's name.

The whitespace tells it from the same key in a user's data.
"""

CLASS_TAG: Final = re.compile(rb"\{" + CLASS_KEY + rb':("(?:[^"\\]|\\.)*"),?')

LABELLED: Final = b"\t\t\t  "
"""Whitespace after a document's labels, which say what its parts were before they became JSON.

There is one label for each value and key, in the order of the document: a class name, ``@`` and a time zone,
both, or nothing. They are joined by commas and deflated, and follow the document with a space for each 0 bit
and a tab for each 1 bit. ``UNVALIDATED`` and ``FIELDWISE`` come after them.
"""

LABELLED_ENDS: Final = (LABELLED, LABELLED + UNVALIDATED, LABELLED + FIELDWISE)
LABELS_BYTES_MAX: Final = 16 * 1024 * 1024
"""Once inflated. Labels that are longer are ignored."""

_TO_WHITESPACE: Final = bytes.maketrans(b"01", b" \t")
_TO_BITS: Final = bytes.maketrans(b" \t", b"01")


def with_labels(data: bytes, labels: list[str]) -> bytes:
    """Return a JSON document with these labels."""
    document = data.rstrip(b" \t")
    packed = zlib.compress(",".join(labels).encode(), wbits=-15)
    bits = f"{int.from_bytes(packed):0{8 * len(packed)}b}".encode()
    return document + bits.translate(_TO_WHITESPACE) + LABELLED + data[len(document) :]


def split_labels(data: bytes) -> tuple[bytes, list[str]]:
    """Return a JSON document without its labels, and the labels; none if they cannot be read."""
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
    """Return a JSON document without the keys that name classes."""
    return CLASS_TAG.sub(b"{", data) if CLASS_KEY in data else data


def without_marks(data: bytes, encoding: str | None) -> bytes:
    """Return an input or a signal's payload as digests and comparisons see it."""
    if encoding != "json":
        return data
    return without_class_tags(split_labels(data)[0].replace(UNSET + b":", b":"))
