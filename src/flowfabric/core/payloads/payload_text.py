"""The text of a payload, as a filter's ``contains`` compares it."""

from __future__ import annotations

import json
import unicodedata
from contextlib import suppress

from flowfabric.core.payloads.payload_marks import ARGUMENTS, without_marks


def folded(text: str) -> str:
    """Return a text in a form that does not depend on its case, or on how its accents are composed."""
    return unicodedata.normalize("NFC", text.casefold())


def searched_text(data: bytes, encoding: str | None) -> str:
    r"""Return the folded text of a plain payload. JSON loses its marks and escapes, and bytes count as UTF-8.

    >>> print(searched_text(rb'{"to":"Zo\u00cb \"C:\\new\""}', "json"))
    {"to":"zoë "c:\new""}
    """
    text = without_marks(data, encoding).decode(errors="replace")
    if "\\" in text and encoding in (None, "json", ARGUMENTS):
        # Read the whole document as one string, which is fast at any depth and keeps the digits of numbers.
        quoted = text.replace("\\\\", "\\u005c").replace('\\"', '"').replace('"', '\\"')
        with suppress(ValueError):  # A client in another language may store any bytes.
            text = json.loads(f'"{quoted}"', strict=False)
    return folded(text)
