"""Testing the class of a user's value without running its code."""

from typing import Any, Final, TypeGuard

DICTS: Final[tuple[type[Any], ...]] = (dict, frozendict)
"""The built-in dictionaries. The ``frozendict`` of Python 3.15 is not a subclass of ``dict``."""


def is_a(value: object, kinds: type | tuple[type, ...]) -> TypeGuard[Any]:
    """Return whether a value is an instance. Unlike ``isinstance``, this evaluates no lazy object.

    A callable proxy, such as a tracer's wrapper, still passes for the function that it wraps.
    """
    return isinstance(value, kinds) if callable(value) else issubclass(type(value), kinds)
