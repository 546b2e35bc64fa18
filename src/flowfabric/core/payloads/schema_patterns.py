r"""The regular expressions of JSON Schemas.

They are written in JavaScript's dialect, and are matched with ``regex``, because ``re`` has neither a time
limit nor classes such as ``\p{L}``.
"""

import re
from functools import lru_cache
from typing import Final

lazy import regex

SIZE_MAX: Final = 50_000
"""The maximum size of a pattern whose repetitions are written out, as its compiler does."""

_TOKENS: Final = re.compile(r"\\[pP]\{[^}]*\}|\\.|\[:\w+:\]|\[\^?|\{(\d+)(?:,\d*)?\}|.", re.DOTALL)
_ASCII_CLASSES: Final = {
    r"\d": "0-9",
    r"\D": r"\x00-/:-\U0010ffff",
}
_ANCHORS: Final = {"$": r"\Z"}


@lru_cache(256)
def compiled_pattern(pattern: str) -> regex.Pattern[str] | None:
    r"""Compile a schema's pattern, or return None if it is invalid or too large.

    As in JavaScript, ``\d`` matches only ASCII, and ``$`` does not match before a final line break. As in
    Python and Pydantic, ``\w`` matches any letter, so that no name is refused.

    >>> [bool(compiled_pattern(r"^\d$").search(text)) for text in ("1", "1\n", "\u0661")]
    [True, False, False]
    """
    parts, is_in_class = [], False
    sizes, last_size = [0], 1  # The sizes of the open groups, and of the item that a count would repeat.
    for token in _TOKENS.finditer(pattern):
        text = token[0]
        if is_in_class:
            parts.append(_ASCII_CLASSES.get(text, text))
            is_in_class = text != "]"
            continue
        parts.append(f"[{_ASCII_CLASSES[text]}]" if text in _ASCII_CLASSES else _ANCHORS.get(text, text))
        is_in_class = text in ("[", "[^")
        if text == "(":
            sizes.append(0)
        elif text == ")" and len(sizes) > 1:
            last_size = sizes.pop()
        else:
            last_size = last_size * int(token[1][:10]) if token[1] else 1
        sizes[-1] += 0 if text == "(" else last_size
    try:
        return regex.compile("".join(parts)) if sum(sizes) <= SIZE_MAX else None
    except regex.error, ValueError, LookupError, OverflowError, RecursionError:
        return None
