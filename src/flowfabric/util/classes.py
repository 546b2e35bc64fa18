"""Testing the class of a user's value without running its code."""

from __future__ import annotations

from typing import Any, TypeGuard


def is_a(value: object, kinds: type | tuple[type, ...]) -> TypeGuard[Any]:
    """Return whether a value is an instance. Unlike ``isinstance``, this evaluates no lazy object.

    A callable proxy, such as a tracer's wrapper, still passes for the function that it wraps.
    """
    return isinstance(value, kinds) if callable(value) else issubclass(type(value), kinds)
