"""Data that an agent needs from a failed step, stored in an attribute of the step's exception.

The journal masks texts in exceptions that look like credentials. It leaves this data unchanged, like a step's
result, because the data is compressed.
"""

import zlib
from typing import Any, Final

from pydantic_core import from_json, to_json

PACKED_BYTES_MAX: Final = 64 * 1024
"""Larger data is not attached, because the journal might not hold it."""


def attach(error: Exception, name: str, data: Any) -> None:
    """Store data that has a JSON form with an exception, unless it is empty."""
    if data and len(packed := zlib.compress(to_json(data))) <= PACKED_BYTES_MAX:
        vars(error)[f"flowfabric_{name}"] = packed


def detach(error: Exception, name: str) -> Any:
    """Remove the data from a live or rebuilt exception and return it, or return None if there is none."""
    packed = vars(error).pop(f"flowfabric_{name}", None)
    return from_json(zlib.decompress(packed)) if type(packed) is bytes else None
