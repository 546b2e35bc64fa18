"""Masking of waitpoint tokens in responses.

A waitpoint token lets its holder answer the waitpoint, so callers with read-only access must not see it.

A handler may put a token, or a link containing a token, into anything that it records, emits or returns, so
the outcomes of all routes are scanned. Long texts are truncated when stored or listed, so a truncated token
or link is masked too.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, TypeVar

from flowfabric.contracts.packed import MSGPACK, pack, unpack
from flowfabric.core.tokens import LINK_PATTERN, MAC_PATTERN

if TYPE_CHECKING:
    from collections.abc import Iterable

R = TypeVar("R")

_TOKEN_LIKE: Final = re.compile(f":{MAC_PATTERN}|#{LINK_PATTERN}".encode())


def may_hold_tokens(outcome: Any) -> bool:
    """Return whether an outcome contains text that looks like a waitpoint token or an answer link.

    This is rarely the case, so most outcomes need no masking.
    """
    return _TOKEN_LIKE.search(pack(outcome, MSGPACK)) is not None


def without_tokens(outcome: R, kind: Any, kids: Iterable[str]) -> R:
    """Return the outcome with waitpoint tokens, and the secret part of answer links, replaced by asterisks.

    Args:
        outcome: the outcome to mask.
        kind: the outcome's type.
        kids: the ids of the keys that may have signed tokens.
    """
    secret = rf"(?:{'|'.join(map(re.escape, kids))}):{MAC_PATTERN}|{LINK_PATTERN}".encode()
    # The replacement has the same length, so the msgpack data stays well-formed.
    packed = re.sub(secret, lambda match: b"*" * len(match[0]), pack(outcome, MSGPACK))
    masked: R = unpack(packed, kind, MSGPACK)
    return masked
