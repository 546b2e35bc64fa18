"""JSON merge patches (RFC 7396), with which summary-mode frames update a stream's summary document.

``null`` deletes a member, objects are merged recursively, and any other value replaces the existing value.
Empty objects, empty arrays and the digits of numbers are preserved.

Because ``null`` deletes a member, a patch uses the string ``__ff_null__`` to store a null value.
"""

from typing import Any, Final

import msgspec

from flowfabric import errors
from flowfabric.util.json_text import parse_exact

NULL_SENTINEL: Final = "__ff_null__"
MERGE_DEPTH_MAX: Final = 16
"""The maximum depth to which objects are merged. The patch itself has depth 0."""
VALUE_DEPTH_MAX: Final = 32
"""The maximum nesting depth of a patch, including arrays."""
DOCUMENT_BYTES_MAX: Final = 1024 * 1024

EMPTY_DOCUMENT: Final = b"{}"

_decode = msgspec.json.Decoder().decode
_encode = msgspec.json.Encoder().encode


def patch_document(document: bytes, patch: bytes) -> bytes:
    """Merge a patch into a document; both are JSON objects as bytes.

    Raises:
        InvalidInput: the patch is not JSON, not an object, or nested too deeply.
        RetentionLimitExceeded: the document would become too large.
        Corruption: the document is not a JSON object.
    """
    merged = _encode(merge(_parse_document(document), _parse_patch(patch)))
    if len(merged) > DOCUMENT_BYTES_MAX:
        rule = f"the summary document may have at most {DOCUMENT_BYTES_MAX} bytes"
        raise errors.RetentionLimitExceeded(field="payload", value=len(merged), rule=rule, rule_is="problem")
    return merged


def merge(target: Any, patch: dict[str, Any], depth: int = 0) -> dict[str, Any]:
    """Merge a patch into ``target``. A target that is not a JSON object is treated as an empty object.

    Raises:
        InvalidInput: the patch is nested too deeply.
    """
    if depth > MERGE_DEPTH_MAX:
        raise _too_deep()
    merged = dict(target) if isinstance(target, dict) else {}
    for name, value in patch.items():
        if value is None:
            merged.pop(name, None)
        elif isinstance(value, dict):
            merged[name] = merge(merged.get(name), value, depth + 1)
        else:
            merged[name] = _replace_sentinels(value, depth + 1)
    return merged


def _replace_sentinels(value: Any, depth: int) -> Any:
    """Return the value with every null sentinel replaced by None."""
    if depth > VALUE_DEPTH_MAX:
        raise _too_deep()
    if value == NULL_SENTINEL:
        return None
    if isinstance(value, list):
        return [_replace_sentinels(item, depth + 1) for item in value]
    if isinstance(value, dict):
        return {name: _replace_sentinels(item, depth + 1) for name, item in value.items()}
    return value


def _parse_patch(payload: bytes) -> dict[str, Any]:
    try:
        _decode(payload)  # Readers decode the document to floats, so its numbers must be in their range.
        patch = parse_exact(payload)
    except RecursionError:
        raise _too_deep() from None
    except (msgspec.DecodeError, ValueError) as error:
        raise errors.InvalidInput(
            field="payload", rule="a merge patch must be JSON", rule_is="problem"
        ) from error
    if not isinstance(patch, dict):
        raise errors.InvalidInput(
            field="payload", rule="a merge patch must be a JSON object", rule_is="problem"
        )
    return patch


def _parse_document(document: bytes) -> dict[str, Any]:
    try:
        parsed = parse_exact(document)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise errors.Corruption(
            field="summary", rule="the stored summary is not JSON", rule_is="problem"
        ) from error
    if not isinstance(parsed, dict):
        raise errors.Corruption(
            field="summary", rule="the stored summary is not a JSON object", rule_is="problem"
        )
    return parsed


def _too_deep() -> errors.InvalidInput:
    return errors.InvalidInput(field="payload", rule="patch_depth_exceeded")
