"""Waitpoint tokens in what a server tells: whoever has one may answer, so those who only look see none.

A handler may have put a token, or a link with one, into whatever it records, emits or returns. So all
that is told is looked through, whatever route tells it. Long texts are cut where they are stored or listed,
so the beginning of a token or link is masked like a whole one.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, TypeVar

from flowfabric.contracts.packed import MSGPACK, pack, unpack
from flowfabric.core.tokens import LINK_PATTERN, MAC_PATTERN

if TYPE_CHECKING:
    from collections.abc import Iterable

R = TypeVar("R")

_SIGNS: Final = re.compile(f":{MAC_PATTERN}|#{LINK_PATTERN}".encode())


def may_hold_tokens(outcome: Any) -> bool:
    """Whether anything in an outcome looks like a token or a link; hardly any does."""
    return _SIGNS.search(pack(outcome, MSGPACK)) is not None


def without_tokens(outcome: R, kind: Any, kids: Iterable[str]) -> R:
    """The outcome, with asterisks in the place of tokens and of what is behind the ``#`` of links.

    Args:
        outcome: what is told.
        kind: its type.
        kids: the ids of the keys that tokens may be signed with.
    """
    secret = rf"(?:{'|'.join(map(re.escape, kids))}):{MAC_PATTERN}|{LINK_PATTERN}".encode()
    # Nothing changes its length, so what is packed stays well-formed.
    packed = re.sub(secret, lambda found: b"*" * len(found[0]), pack(outcome, MSGPACK))
    masked: R = unpack(packed, kind, MSGPACK)
    return masked
