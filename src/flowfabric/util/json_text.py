"""Passing users' JSON on with all its digits, and indenting it within a bound.

Decoding turns ``1.10`` into ``1.1`` and rounds long decimals. Code that only carries a value from one party
to another therefore parses it with ``parse_exact``; only a value's final reader may use floats.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any, Final

import msgspec

GROWTH_MAX: Final = 8
"""The factor by which indentation may lengthen a text. Unbounded, the factor is the depth of the nesting."""
_SHORT_CHARS: Final = 128
"""Shorter texts may grow as much as a text of this length."""
_STRING: Final = re.compile(r'"[^"\\]*+(?:\\.[^"\\]*+)*+"?', re.DOTALL)
_BRACKET: Final = re.compile(r"([\[\]{}])")

_decode_exact: Final = msgspec.json.Decoder(float_hook=msgspec.Raw).decode


def parse_exact(data: bytes | str | msgspec.Raw) -> Any:
    """Parse JSON, but keep each number with a fraction or an exponent as a ``msgspec.Raw`` of its text.

    >>> msgspec.json.encode(parse_exact(b'{"a": [1.10, 1e400, -0.0]}'))
    b'{"a":[1.10,1e400,-0.0]}'

    Raises:
        ValueError, RecursionError: the data is not valid JSON.
    """
    return _decode_exact(data)


def exact_text(value: Any) -> str:
    """Return the compact JSON of a value that may contain results of ``parse_exact``."""
    return msgspec.json.encode(value).decode()


def exact_builtins(value: Any) -> Any:
    """Return ``msgspec.to_builtins`` of a value that may contain results of ``parse_exact``."""
    return msgspec.to_builtins(value, builtin_types=[msgspec.Raw])


def indented(text: str) -> str:
    r"""Return JSON indented for people, or unchanged if it is invalid or would grow beyond ``GROWTH_MAX``.

    >>> indented("[1.10]"), indented("[" * 99 + "]" * 99).count("\n")
    ('[\n  1.10\n]', 0)
    """
    room, depth = (GROWTH_MAX - 1) * max(len(text), _SHORT_CHARS), 0
    # Count the added whitespace first: a line for each bracket and comma, and a space for each colon.
    for part in _BRACKET.split(_STRING.sub("", text).replace("[]", "").replace("{}", "")):
        step = 1 if part in ("[", "{") else -1 if part in ("]", "}") else 0
        depth += step
        room -= (abs(step) + part.count(",")) * (1 + 2 * depth) + part.count(":")
        if room < 0 or depth < 0:
            return text
    with suppress(ValueError, RecursionError):  # Stored values may contain NaN.
        return msgspec.json.format(text)
    return text
