"""Estimating the tokens of a model's call that reports no usage, from the size of its text.

A body's own size says little: a stream wraps each token in hundreds of bytes, and an image costs far fewer
tokens than its encoding has characters.
"""

import math
from collections.abc import Iterable
from typing import Any, Final

BYTES_PER_TOKEN: Final = 4

_TEXT_MEMBERS: Final = frozenset(
    {
        *("messages", "contents", "prompt", "input", "inputText"),
        *("system", "systemInstruction", "instructions", "tools"),
        *("message", "content", "text", "delta", "args"),
        *("response", "output", "outputText", "completion", "generation"),
    }
)
"""The members of the providers' documents that hold text, at any depth."""
_LABELS: Final = frozenset({"type", "role", "id", "model"})
_WORD_CHARS_MAX: Final = 1_000
"""Longer ASCII without a space is taken for encoded media."""


def estimated_tokens(documents: Iterable[Any]) -> int:
    """Return the tokens of the text in JSON documents, such as a request and the events of its answer."""
    size, pending = 0, [(document, isinstance(document, str)) for document in documents]
    while pending:
        value, is_text = pending.pop()
        if isinstance(value, dict):
            members = (item for item in value.items() if item[0] not in _LABELS)
            pending += [(member, is_text or name in _TEXT_MEMBERS) for name, member in members]
        elif isinstance(value, list):
            pending += [(member, is_text) for member in value]
        elif is_text and isinstance(value, str) and not _is_media(value):
            size += len(value.encode(errors="replace"))
    return math.ceil(size / BYTES_PER_TOKEN)


def _is_media(text: str) -> bool:
    return len(text) > _WORD_CHARS_MAX and text.isascii() and " " not in text and '"' not in text
