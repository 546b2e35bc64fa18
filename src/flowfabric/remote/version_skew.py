"""Answers of a server that is newer than this client.

A newer server may say words, send fields and have outcomes that this release does not know. Words are kept
as they are. What else cannot be read is left out where it is one of many, or has a default; so a feed goes
on, and a list has the rest. What was left out is logged.
"""

from __future__ import annotations

import logging
import re
from functools import lru_cache
from typing import Any, Final

from flowfabric.contracts.base import Outcome
from flowfabric.contracts.packed import MSGPACK, pack, unpack
from flowfabric.contracts.words import unknown_words_kept
from flowfabric.errors import InvalidInput, Unavailable
from flowfabric.remote.problems import from_transport

log = logging.getLogger("flowfabric.remote")

_STEP: Final = re.compile(r"\[(\d+)\]|([^.\[\]]+)")
_TAG: Final = "type"


class UnknownOutcome(Outcome):
    """An outcome that only a newer server knows. The command was carried out.

    Its fields can be read as those of other outcomes.
    """

    name: str
    content: dict[str, Any]

    def __getattr__(self, field: str) -> Any:
        try:
            return self.content[field]
        except KeyError:
            raise AttributeError(f"the outcome {self.name} has no {field}") from None


def read_answer(data: bytes, kind: Any) -> Any:
    """Read an answer of type ``kind``, as far as it can be understood.

    Raises:
        Unavailable: nothing of use is left.
    """
    with unknown_words_kept():
        try:
            return unpack(data, kind, MSGPACK)
        except InvalidInput as error:
            refusal = error
        try:
            found = unpack(data, Any, MSGPACK)
        except InvalidInput:
            found = None
        while True:
            if refusal.field == _TAG and isinstance(found, dict) and _TAG in found:
                content = {name: value for name, value in found.items() if name != _TAG}
                return UnknownOutcome(name=str(found[_TAG]), content=content)
            if not _leave_out(found, refusal.field):
                unreadable = Unavailable(
                    f"The server's answer cannot be understood ({refusal.field}: {refusal.rule}). Install "
                    "its version of flowfabric here, too, or check the proxy in front of it."
                )
                raise from_transport(unreadable) from refusal
            _warn_once(re.sub(r"\d+", "", refusal.field), refusal.rule)
            try:
                return unpack(pack(found, MSGPACK), kind, MSGPACK)
            except InvalidInput as error:
                refusal = error


def _leave_out(found: Any, field: str) -> bool:
    """Take out what a path such as ``events[3].tags`` names, or the nearest thing around it that is there.

    Returns:
        Whether something was taken out. It is not if the path is the whole answer.
    """
    parent, place = None, None
    for number, name in _STEP.findall(field):
        step = int(number) if number else name
        try:
            below = found[step]
        except (KeyError, IndexError, TypeError):
            break
        parent, place, found = found, step, below
    if parent is None or place is None:
        return False
    del parent[place]
    return True


@lru_cache(maxsize=256)
def _warn_once(where: str, what: str) -> None:
    log.warning(
        "left out of the server's answers: %s (%s). Is the server newer than this client?", where, what
    )
