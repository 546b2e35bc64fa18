"""Decoding responses from a server that is newer than this client.

A newer server may send enum values, fields and outcomes that are unknown to this release. Unknown enum values
are preserved. Any other value that cannot be decoded is dropped and logged, provided that it is an item of a
collection or a field with a default. An event feed can therefore continue, and a list keeps its other items.
"""

import logging
import re
from typing import Any, Final

from flowfabric.contracts.base import Outcome
from flowfabric.contracts.packed import MSGPACK, pack, unpack
from flowfabric.contracts.words import unknown_words_kept
from flowfabric.errors import InvalidInput, Unavailable
from flowfabric.remote.problems import from_transport
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.remote")

_STEP: Final = re.compile(r"\[(\d+)\]|([^.\[\]]+)")
_TAG: Final = "type"


class UnknownOutcome(Outcome):
    """An outcome type that a newer server sent and this client does not recognise.

    The command was executed. The outcome's fields can be read as attributes, like those of other outcomes.
    """

    name: str
    content: dict[str, Any]

    def __getattr__(self, field: str) -> Any:
        try:
            return self.content[field]
        except KeyError:
            raise AttributeError(f"the outcome {self.name} has no {field}") from None


def read_answer(data: bytes, kind: Any) -> Any:
    """Decode a response as type ``kind``, dropping the parts that this client cannot understand.

    Raises:
        Unavailable: no usable part of the response remains.
    """
    with unknown_words_kept():
        try:
            return unpack(data, kind, MSGPACK)
        except InvalidInput as error:
            refusal = error
        try:
            document = unpack(data, Any, MSGPACK)
        except InvalidInput:
            document = None
        while True:
            if refusal.field == _TAG and isinstance(document, dict) and _TAG in document:
                content = {name: value for name, value in document.items() if name != _TAG}
                return UnknownOutcome(name=str(document[_TAG]), content=content)
            if not _drop_value(document, refusal.field):
                unreadable = Unavailable(
                    f"The server's answer cannot be understood ({refusal.field}: {refusal.rule}). The server "
                    "may be newer than this client. Install its version of flowfabric on this machine, or "
                    "check any proxy in front of the server."
                )
                raise from_transport(unreadable) from refusal
            _warn(re.sub(r"\d+", "", refusal.field), refusal.rule)
            try:
                return unpack(pack(document, MSGPACK), kind, MSGPACK)
            except InvalidInput as error:
                refusal = error


def _drop_value(node: Any, field: str) -> bool:
    """Delete the value at a path such as ``events[3].tags``, or its nearest existing ancestor.

    Returns:
        Whether a value was deleted. The root of the response is never deleted.
    """
    parent, key = None, None
    for number, name in _STEP.findall(field):
        step = int(number) if number else name
        try:
            child = node[step]
        except KeyError, IndexError, TypeError:
            break
        parent, key, node = node, step, child
    if parent is None or key is None:
        return False
    del parent[key]
    return True


def _warn(path: str, reason: str) -> None:
    warn(
        log,
        Code.VERSION_OUTDATED,
        f"ignoring a value in the server's responses that this client cannot decode: {path} ({reason})",
        "If the server is newer than this client, upgrade the client",
    )
