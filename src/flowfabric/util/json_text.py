"""Passing users' JSON on with all its digits, and bounding its nesting and indentation.

Decoding turns ``1.10`` into ``1.1`` and rounds long decimals. Code that only carries a value from one party
to another therefore parses it with ``parse_exact``; only a value's final reader may use floats.
"""

import re
from contextlib import suppress
from itertools import accumulate
from typing import Any, Final

import msgspec

DEPTH_MAX: Final = 1_000
"""The deepest nesting of JSON that is given as text."""
GROWTH_MAX: Final = 8
"""The factor by which indentation may lengthen a text. Unbounded, the factor is the depth of the nesting."""
_SHORT_CHARS: Final = 128
"""Shorter texts may grow as much as a text of this length."""
_STRING: Final = re.compile(r'"[^"\\]*+(?:\\.[^"\\]*+)*+"?', re.DOTALL)
_BRACKET: Final = re.compile(r"([\[\]{}])")
_PART_BYTES: Final = 64 * 1_024
_DEPTH_CHANGES: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
"""Maps each bracket to its effect on the depth, as a signed byte."""
_NOT_BRACKETS: Final = bytes(byte for byte in range(256) if byte not in b"[{]}")

_decode_exact: Final = msgspec.json.Decoder(float_hook=msgspec.Raw).decode


def parse_exact(data: bytes | str | msgspec.Raw) -> Any:
    """Parse JSON, but keep each number with a fraction or an exponent as a ``msgspec.Raw`` of its text.

    >>> msgspec.json.encode(parse_exact(b'{"a": [1.10, 1e400, -0.0]}'))
    b'{"a":[1.10,1e400,-0.0]}'

    Raises:
        ValueError, RecursionError: the data is not valid JSON.
    """
    return _decode_exact(data)


def require_shallow(data: bytes) -> None:
    """Check that JSON is nested at most ``DEPTH_MAX`` levels deep.

    Raises:
        RecursionError: it is nested more deeply. A decoder raises the same class at its own limit.
    """
    if data.count(b"[") + data.count(b"{") > DEPTH_MAX:
        changes = without_strings(data).translate(_DEPTH_CHANGES, _NOT_BRACKETS)
        if max(accumulate(memoryview(changes).cast("b")), default=0) > DEPTH_MAX:
            raise RecursionError(f"it is nested more than {DEPTH_MAX:,} levels deep")


def without_strings(data: bytes) -> bytes:
    r"""Return JSON with its strings cut out. It works in parts, because there may be millions of them.

    >>> without_strings(rb'{"a\"[": [1, "\\"]}')
    b'{: [1, ]}'
    """
    data = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    kept, quotes = [], 0
    for start in range(0, len(data), _PART_BYTES):
        pieces = data[start : start + _PART_BYTES].split(b'"')
        kept.append(b"".join(pieces[quotes % 2 :: 2]))
        quotes += len(pieces) - 1
    return b"".join(kept)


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
