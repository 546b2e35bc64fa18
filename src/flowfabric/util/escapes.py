"""Escaping of untrusted text for logs and terminals.

Escaped text cannot start a new line, move the cursor or change the display order of characters.
"""

import re
from typing import Final

_CONTROLS: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters other than tab, plus line separators, bidirectional overrides and lone surrogates."""


def escape_line(text: str) -> str:
    r"""Return the text as one line, with control characters replaced by Python escape sequences.

    >>> print(escape_line("red \x1b[31m\n"))
    red \x1b[31m\n
    """
    return _CONTROLS.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def escape_lines(text: str) -> str:
    """Escape each line of a text, but keep the line feeds. Use this only if the line feeds are trusted."""
    return "\n".join(map(escape_line, text.split("\n")))


def escape_json(document: str) -> str:
    r"""Escape the control characters that JSON leaves unescaped in the strings of a compact document.

    >>> print(escape_json('"\x9b31m"'))
    "\u009b31m"
    """
    return _CONTROLS.sub(lambda match: f"\\u{ord(match[0]):04x}", document)
