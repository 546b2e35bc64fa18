"""Marks that Python senders add to a JSON payload to record information that JSON cannot express.

A mark is a special sequence of whitespace, or an extra key that names a class. A marked payload is still
valid JSON, so other languages and earlier releases can read it. Digests ignore the marks, so an idempotency
key stored by an earlier release still matches.
"""

import json
import re
import zlib
from typing import Final

import msgspec

from flowfabric.core.payloads.coded_payloads import coded_header

ARGUMENTS: Final = "json+arguments"
"""The encoding of an input that is a JSON object of a handler's arguments by name."""

UNSET: Final = b"\t \t"
"""The whitespace, placed between a key and its colon, that marks a Pydantic field as not explicitly set.

Omitting the field instead would change digests, hide the default from readers that lack the model, and run
the field's ``default_factory`` a second time. JSON strings contain no raw tabs, so no value can look like
this mark.
"""

UNVALIDATED: Final = b"\t\t "
"""The whitespace appended to a result's JSON if the result must be decoded without validation.

It is used when validating the result again would reject or alter it.
"""

FIELDWISE: Final = b"\t" + UNVALIDATED
"""The whitespace appended to a result's JSON if its Pydantic models were written field by field.

It is used when Pydantic could not serialise the result. Like ``UNVALIDATED``, it turns validation off.
"""

CLASS_KEY: Final = b'"__flowfabric_class__"\t\t'
"""The JSON key that holds an object's class name, if the class cannot be inferred from the fields.

It is the object's first key. Its trailing whitespace distinguishes it from the same key in user data.
"""

CLASS_TAG: Final = re.compile(rb"\{" + CLASS_KEY + rb':("(?:[^"\\]|\\.)*"),?')

LABELLED: Final = b"\t\t\t  "
"""The whitespace that ends the list of type labels appended to a JSON document.

Labels record the Python types of the document's values. There is one label for each value and each key, in
document order. A label is an optional class name, optionally followed by ``@`` and a time zone. The labels
are joined with commas, deflated, and appended to the document with a space for each 0 bit and a tab for each
1 bit. ``UNVALIDATED`` and ``FIELDWISE`` come after the labels.
"""

VALUE_LABEL: Final = "!"
"""The start of a label that gives a part its class only if the reader's type names none.

The class follows, and then a space and a time zone unless ``@`` introduces one. Releases up to 0.2.0 neither
write nor apply these labels.
"""

LABELLED_ENDS: Final = (LABELLED, LABELLED + UNVALIDATED, LABELLED + FIELDWISE)
LABELS_BYTES_MAX: Final = 16 * 1024 * 1024
"""The maximum decompressed size of a document's type labels. Anything beyond this size is ignored."""

_TO_WHITESPACE: Final = bytes.maketrans(b"01", b" \t")
_TO_BITS: Final = bytes.maketrans(b" \t", b"01")


def with_labels(data: bytes, labels: list[str]) -> bytes:
    """Return a JSON document with the given type labels appended, encoded as whitespace."""
    document = data.rstrip(b" \t")
    packed = zlib.compress(",".join(labels).encode(), wbits=-15)
    bits = f"{int.from_bytes(packed):0{8 * len(packed)}b}".encode()
    return document + bits.translate(_TO_WHITESPACE) + LABELLED + data[len(document) :]


def split_labels(data: bytes) -> tuple[bytes, list[str]]:
    """Return a JSON document without its appended type labels, and the list of those labels.

    The list is empty if the document has no labels or they cannot be decoded.
    """
    if not data.endswith(LABELLED_ENDS):
        return data, []
    document = data.rstrip(b" \t")
    bits, _, end = data[len(document) :].rpartition(LABELLED)
    try:
        packed = int(bits.translate(_TO_BITS), 2).to_bytes(len(bits) // 8)
        labels = zlib.decompressobj(wbits=-15).decompress(packed, LABELS_BYTES_MAX).decode()
    except ValueError, OverflowError, zlib.error:
        return data, []
    return document + end, labels.split(",")


def without_value_labels(data: bytes) -> bytes:
    """Return a payload as releases up to 0.2.0 wrote it, for a digest that includes the other marks.

    >>> without_value_labels(with_labels(b'["40"]', ["", "!Decimal"]))
    b'["40"]'
    """
    document, labels = split_labels(data)
    others = ["".join(one.partition("@")[1:]) if one.startswith(VALUE_LABEL) else one for one in labels]
    if others == labels:
        return data
    return with_labels(document, others) if any(others) else document


def joined_arrays(*documents: bytes) -> bytes:
    """Return the concatenation of JSON arrays, with the marks of their items.

    >>> joined_arrays(b"[1, 2]", b' [ "a" ] '), joined_arrays(b"[]", b"[1]")
    (b'[1, 2,"a"]', b'[1]')
    """
    arrays = [split_labels(data) for data in documents]
    joined = b"[" + b",".join(filter(None, (array.strip()[1:-1].strip() for array, _ in arrays))) + b"]"
    if not any(labels for _, labels in arrays):
        return joined
    all_labels = [""]
    for array, labels in arrays:
        count = count_parts(json.loads(without_class_tags(array)))
        all_labels += labels[1:] if len(labels) == count else [""] * (count - 1)
    return with_labels(joined, all_labels)


def embedded(fields: dict[str, str | int], name: str, data: bytes, encoding: str | None) -> bytes:
    """Return a JSON object of ``fields`` and of a payload with its marks. Binary data becomes base64.

    >>> embedded({"a": "b"}, "input", b"[1]", "json"), embedded({}, "input", b"[1]", "bytes")
    (b'{"a":"b","input":[1]}', b'{"input":"WzFd"}')
    """
    document, labels = split_labels(data)
    if encoding not in (None, "json", ARGUMENTS) or not _is_json(document or b"null"):
        document, labels = msgspec.json.encode(data), []
    whole = msgspec.json.encode({**fields, name: msgspec.Raw(document.strip() or b"null")})
    return with_labels(whole, [""] * (2 * len(fields) + 2) + labels) if labels else whole


def _is_json(data: bytes) -> bool:
    try:
        json.loads(data.decode())  # Unlike msgspec, it accepts NaN and Infinity, which inputs may contain.
    except ValueError, RecursionError:
        return False
    return True


def array_length(data: bytes) -> int | None:
    """Return the number of items in a JSON array, or None if the data is not an array."""
    try:
        return len(json.loads(data.decode())) if data.lstrip().startswith(b"[") else None
    except ValueError, RecursionError:
        return None


def count_parts(parsed: object) -> int:
    """Return the number of values and keys in a parsed document, which is its number of labels."""
    if isinstance(parsed, dict):
        return 1 + len(parsed) + sum(map(count_parts, parsed.values()))
    return 1 + sum(map(count_parts, parsed)) if isinstance(parsed, list) else 1


def without_class_tags(data: bytes) -> bytes:
    """Return a JSON document with the class name keys removed."""
    return CLASS_TAG.sub(b"{", data) if CLASS_KEY in data else data


def without_marks(data: bytes, encoding: str | None) -> bytes:
    """Return an input or signal payload without the Python type information that the codec added.

    The result is used in digests and comparisons. For a coded payload, it is the digest of the plain value.
    """
    if encoding not in ("json", ARGUMENTS):
        header = coded_header(data, encoding)
        return header.digest.encode() if header is not None and header.digest else data
    return without_class_tags(split_labels(data)[0].replace(UNSET + b":", b":"))
