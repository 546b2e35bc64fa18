"""Telling the plain arguments of a call from those that its fingerprint does not cover."""

import functools
from collections.abc import Sequence
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any, Final

import msgspec

from flowfabric.task.matching.fingerprints import path_as_text, plain_form, purpose_of
from flowfabric.util.classes import is_a


def hidden_objects(function: functools.partial[Any]) -> list[Any]:
    """Return the objects that a step's fingerprint does not cover, such as a client or a method's owner."""
    hidden = []
    for one in (function.func, *values_of(function)):
        if callable(one):
            hidden.append(getattr(one, "__self__", one))
        elif not _is_plain(one):
            hidden.append(one)
    return hidden


def has_plain_arguments(function: functools.partial[Any]) -> bool:
    """Return whether a step has arguments, and ``fingerprint_of_step`` covers all that it is given."""
    given = values_of(function)
    if any(map(_binds_values, (function.func, *filter(callable, given)))):
        return False
    arguments = [one for one in given if not callable(one)]
    return bool(arguments) and all(map(_is_plain, arguments))


def _is_plain(value: Any) -> bool:
    with suppress(Exception):  # encoding fails for other objects, cycles and huge integers
        return bool(_encode_plain(path_as_text(value)))
    return False


def _binds_values(function: Any) -> bool:
    """Return whether a callable may carry data, as a method carries its object."""
    if isinstance(function, FunctionType):
        return bool(function.__closure__ or (function.__defaults__ and "<" in function.__qualname__))
    owner = getattr(function, "__self__", function)
    return not is_a(owner, (type, ModuleType))


def values_of(arguments: Any) -> Sequence[Any]:
    """Return the values among a step's function with its arguments, or among another call's arguments."""
    if (purpose := purpose_of(arguments)) is not None:
        return (purpose.subject,)
    if isinstance(arguments, functools.partial):
        return *arguments.args, *arguments.keywords.values()
    return arguments if isinstance(arguments, (list, tuple)) else ()


def _only_plain(value: Any) -> Any:
    if (plain := plain_form(value)) is None:
        raise TypeError("not plain data")
    return plain


_encode_plain: Final = msgspec.msgpack.Encoder(enc_hook=_only_plain).encode
