"""Reading text that was percent-encoded, or escaped for JSON, HTML or ``repr``, without losing positions."""

import re
from bisect import bisect_left
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple
lazy import html

LAYERS_MAX: Final = 3
"""The number of nested encodings that are undone."""

_ESCAPE: Final = re.compile(
    r"%(?:[c-fC-F][0-9a-fA-F](?:%[89abAB][0-9a-fA-F]){1,3}|[0-9a-fA-F]{2})"
    r"|\\x[c-f][0-9a-f](?:\\x[89ab][0-9a-f]){1,3}"
    r"|\\(?:u[0-9a-fA-F]{4}|x[0-9a-fA-F]{2}|[\\/'\"nrt])"
    r"|&(?:#[0-9]{1,7}|#[xX][0-9a-fA-F]{1,6}|[a-z]{2,6});"
)
_WHITESPACE: Final = {"n": "\n", "r": "\r", "t": "\t"}


class Reading(NamedTuple):
    """A text with some layers of encoding undone."""

    text: str
    layers: tuple[tuple[list[int], list[int]], ...] = ()
    """For each layer, latest first: the positions of its decoded escapes, and the characters saved so far."""

    def origin(self, position: int) -> int:
        """Return the position in the original text that corresponds to a position in this reading."""
        for positions, saved in self.layers:
            position += saved[bisect_left(positions, position)]
        return position


def readings(text: str) -> Iterator[Reading]:
    """Yield the text as it is, and then again after each layer of encoding has been undone.

    >>> [(reading.text, reading.origin(2)) for reading in readings("a%253Ab")]
    [('a%253Ab', 2), ('a%3Ab', 4), ('a:b', 6)]
    """
    yield (reading := Reading(text))
    for _ in range(LAYERS_MAX):
        parts: list[str] = []
        positions, saved, done = [], [0], 0
        for escape in _ESCAPE.finditer(reading.text):
            start, end = escape.span()
            parts += reading.text[done:start], _character(escape[0])
            positions.append(start - saved[-1])
            saved.append(saved[-1] + end - start - 1)
            done = end
        if not positions:
            return
        reading = Reading("".join(parts) + reading.text[done:], ((positions, saved), *reading.layers))
        yield reading


@lru_cache(maxsize=256)
def _character(escape: str) -> str:
    if escape[0] == "&":
        return html.unescape(escape)[:1] or " "
    if escape[0] == "%" or escape.count("x") > 1:
        return bytes.fromhex(escape.replace("%", "").replace("\\x", "")).decode(errors="replace")[0]
    return chr(int(escape.lstrip("\\ux"), 16)) if escape[1] in "ux" else _WHITESPACE.get(escape[1], escape[1])
