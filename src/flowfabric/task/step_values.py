"""Encoding a step's result for the journal, and decoding it into the annotated type."""

from __future__ import annotations

import functools
import inspect
import sys
import typing
from collections.abc import Awaitable, Coroutine
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import msgspec

from flowfabric.codec import Undecodable, Unencodable, decode_value, encode_value, require_size
from flowfabric.contracts.limits import JOURNAL_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.contracts.journal import JournalEntry


def step_bytes(name: str, value: Any, returns: Any) -> bytes:
    """What the journal keeps of a step's result. What cannot be read back is not recorded."""
    try:
        packed = msgspec.msgpack.encode(encode_value(value, returns))
        require_size(packed, JOURNAL_BYTES_MAX, "it")
    except (Unencodable, Undecodable) as error:
        raise type(error)(f"the result of step {name!r} cannot be recorded: {error}") from None
    return packed


def step_value(entry: JournalEntry, returns: Any) -> Any:
    """What a recorded step has returned."""
    data, encoding = msgspec.msgpack.decode(entry.value or b"", type=tuple[bytes, str])
    return decode_value(data, encoding, returns)


def return_type(function: Callable[..., Any]) -> Any:
    """What a call of the function results in, once awaited; Any where that cannot be found out."""
    while isinstance(function, functools.partial):
        function = function.func
    if inspect.isclass(function):
        return function
    if not hasattr(function, "__annotations__"):
        function = type(function).__call__
    hint = getattr(function, "__annotations__", {}).get("return", Any)
    if hint is not Any and not isinstance(hint, type):
        hint = _resolved(hint, getattr(function, "__module__", ""))
    return typing.get_args(hint)[-1] if typing.get_origin(hint) in (Awaitable, Coroutine) else hint


@functools.lru_cache(1_024)
def _resolved(annotation: Any, module: str) -> Any:
    """What an annotation means in a module. Steps run often, and resolving takes long."""
    returns = SimpleNamespace(__annotations__={"return": annotation})
    namespace = vars(sys.modules[module]) if module in sys.modules else {}
    try:
        return typing.get_type_hints(returns, globalns=namespace)["return"]
    except (NameError, TypeError):
        return Any
