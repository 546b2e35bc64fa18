"""The text of a payload, as a filter's ``contains`` compares it."""

import json
import re
import unicodedata
from contextlib import suppress
from typing import Final

from flowfabric.core.payloads.payload_marks import ARGUMENTS, without_marks

_JSON_LAYOUT: Final = re.compile(r'"[:,]|[\[{]\s')
"""The signs that a text is a piece of a JSON document, which a display may have indented."""


class WantedText:
    """The text of a search, which may be typed as it is or copied from displayed JSON."""

    def __init__(self, text: str) -> None:
        self._ignores_whitespace = _JSON_LAYOUT.search(text) is not None
        self._readings = {self._compared(folded(reading)) for reading in (text, _unescaped(text))}

    def is_in(self, data: bytes, encoding: str | None) -> bool:
        """Return whether a plain payload has the text."""
        text = self._compared(searched_text(data, encoding))
        return any(reading in text for reading in self._readings)

    def _compared(self, text: str) -> str:
        return "".join(text.split()) if self._ignores_whitespace else text


def folded(text: str) -> str:
    """Return a text in a form that does not depend on its case, or on how its accents are composed."""
    return unicodedata.normalize("NFC", text.casefold())


def searched_text(data: bytes, encoding: str | None) -> str:
    r"""Return the folded text of a plain payload. JSON loses its marks and escapes, and bytes count as UTF-8.

    >>> print(searched_text(rb'{"to":"Zo\u00cb \"C:\\new\""}', "json"))
    {"to":"zoë "c:\new""}
    """
    text = without_marks(data, encoding).decode(errors="replace")
    return folded(_unescaped(text) if encoding in (None, "json", ARGUMENTS) else text)


def _unescaped(text: str) -> str:
    """Return JSON, or a piece of it, without escapes. A text with an invalid escape is left as it is."""
    if "\\" in text:
        # Read the whole document as one string, which is fast at any depth and keeps the digits of numbers.
        quoted = text.replace("\\\\", "\\u005c").replace('\\"', '"').replace('"', '\\"')
        with suppress(ValueError):
            text = json.loads(f'"{quoted}"', strict=False)
    return text
