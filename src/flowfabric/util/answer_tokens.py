"""Finding answer tokens in text: waitpoint tokens, the secret part of answer links, and resume tokens.

A waitpoint token is ``<key id>:<64 hexadecimal digits>``, as is a digest such as ``sha256:...``. Only the key
id tells them apart, so a process remembers the ids of the signing keys that it has come across.
"""

import re
from collections.abc import Iterator
from typing import Final

from flowfabric.util.unescaping import readings

ESCAPE_CHARS_MAX: Final = 32
"""The most characters that one character of a key id takes up when it is escaped several times."""

CANDIDATE: Final = re.compile(
    # A signature follows a colon, or the end of an escape sequence that may stand for a colon.
    # Less than half of a signature, as in truncated text, reveals too little for the rest to be guessed.
    r"(?:[:;]|%(?:25){0,2}3[aAbB]|u003[aA]|x3[aA])(?P<signature>[0-9a-f]{32,64})"
    # These are the base64 forms of `{"e":"{fp` and `["{fp:`, with which links and resume tokens begin.
    r"|eyJlIjoi(?:e2Zw|(?<=/w/#eyJlIjoi))[A-Za-z0-9_-]*|WyJ7ZnA6(?<=ff_WyJ7ZnA6)[A-Za-z0-9_-]*"
)
"""A pattern for text that is an answer token, or would be one if a key had the id that precedes it."""
_HEX_AS_ZEROS: Final = bytes.maketrans(b"123456789abcdef", b"0" * 15)
_GENERATED_KEY_ID: Final = re.compile(r"(?:k1|k-[0-9a-f]{8}):\Z")
_key_ids: Final[set[str]] = set()
"""The known key ids, each followed by its colon."""


def note_key_ids(*key_ids: str) -> None:
    """Recognise the tokens of these signing keys from now on. Generated key ids are always recognised."""
    # A form encodes a space as a plus sign.
    _key_ids.update(f"{key_id}:".replace("+", " ") for key_id in key_ids if key_id)


def has_candidate(data: bytes) -> bool:
    """Return whether ``CANDIDATE`` matches somewhere. Much faster searches rule out most data first.

    >>> [has_candidate(data) for data in (b":" + b"9f" * 16, b"eyJlIjoie2Zw", b"ff_WyJ7ZnA6", b"9f" * 16)]
    [True, True, True, False]
    """
    may_match = b"eyJlIjoi" in data or b"WyJ7ZnA6" in data or b"0" * 32 in data.translate(_HEX_AS_ZEROS)
    return may_match and CANDIDATE.search(data.decode("latin-1")) is not None


def answer_token_spans(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of the secret part of each answer token, in order.

    >>> list(answer_token_spans(f"k1%3A{'a' * 64} sha256:{'a' * 64}"))
    [(5, 69)]
    """
    done = 0
    for found in CANDIDATE.finditer(text):
        if found["signature"] is None:
            yield found.span()
        elif _follows_key_id(text, done, found.start("signature")):
            yield found.span("signature")
        # The next key id may begin with hexadecimal digits that were taken for part of this candidate.
        done = found.start()


def token_start(text: str, secret_start: int) -> int:
    """Return the start of the plain key id before a token's secret part, or that part's own start."""
    generated = _GENERATED_KEY_ID.search(text, max(secret_start - 11, 0), secret_start)
    lengths = [len(key_id) for key_id in tuple(_key_ids) if text.endswith(key_id, 0, secret_start)]
    return secret_start - max([*lengths, len(generated[0]) if generated else 0])


def _follows_key_id(text: str, earliest: int, position: int) -> bool:
    key_ids = tuple(_key_ids)
    reach = ESCAPE_CHARS_MAX * max(map(len, ("k1:", *key_ids)))
    return any(
        _GENERATED_KEY_ID.search(reading.text[-11:]) or reading.text.replace("+", " ").endswith(key_ids)
        for reading in readings(text[max(earliest, position - reach) : position])
    )
