"""The fingerprint of a call: a digest of its name and of the plain data among its arguments.

The guard compares fingerprints to notice results that reach the wrong call. They never choose an entry.
"""

from __future__ import annotations

import functools
import hashlib
from contextlib import suppress
from itertools import islice
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Sequence

_SCALARS: Final = frozenset({str, int, bool, float, bytes, type(None)})
_ORDER_BITS: Final = 24
_ITEMS_MAX: Final = 100


def _plain(value: Any) -> Any:
    """The fields of a Pydantic model. Other objects, such as clients, count as nothing."""
    return vars(value) if hasattr(type(value), "__pydantic_fields__") else None


_encode: Final = msgspec.msgpack.Encoder(enc_hook=_plain, order="deterministic").encode


def fingerprint_of(name: str, function: functools.partial[Any]) -> tuple[int, bool]:
    """A step's fingerprint, and whether its function could change the arguments behind it.

    A function without arguments is usually a lambda, so the texts and numbers that it closes over count.
    """
    arguments = (*function.args, *function.keywords.values())
    if not arguments and isinstance(inner := function.func, FunctionType):
        values = list(inner.__defaults__ or ())
        for cell in inner.__closure__ or ():
            with suppress(ValueError):  # not assigned yet
                values.append(cell.cell_contents)
        closed_over = [value for value in values if type(value) in _SCALARS]
        return digest_of(name, closed_over), bool(closed_over)
    return digest_of(name, [*map(_head, arguments)]), not _SCALARS.issuperset(map(type, arguments))


def _head(value: Any) -> Any:
    """The first items of a long list or dict, which a loop may pass to every one of its steps."""
    if type(value) in (list, tuple) and len(value) > _ITEMS_MAX:
        return value[:_ITEMS_MAX]
    if type(value) is dict and len(value) > _ITEMS_MAX:
        return dict(islice(value.items(), _ITEMS_MAX))
    return value


def fingerprint_of_inputs(name: str, inputs: Sequence[Any]) -> int:
    """The fingerprint of a group of children. Only its low bits depend on the order of the inputs."""
    digests = [digest_of(name, (one,)) for one in inputs]
    if not any(digests):
        return 0
    order = digest_of(name, digests) % (1 << _ORDER_BITS)
    return digest_of(name, sorted(digests)) >> _ORDER_BITS << _ORDER_BITS | order


def is_reordered(recorded: int, asked: int) -> bool:
    """Whether two results of ``fingerprint_of_inputs`` are of the same inputs in different orders."""
    return bool(recorded) and recorded != asked and recorded >> _ORDER_BITS == asked >> _ORDER_BITS


def digest_of(name: str, arguments: Any) -> int:
    """A digest of a place's own name and some values; 0 if there are none, or they have no plain form."""
    if not arguments:
        return 0
    try:
        data = _encode((name.rpartition(" > ")[2], arguments))
    except Exception:  # noqa: BLE001 - cycles, huge integers, keys that cannot be sorted
        return 0
    return int.from_bytes(hashlib.blake2b(data, digest_size=6).digest())
