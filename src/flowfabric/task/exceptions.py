"""Storing an exception in the journal, and rebuilding it in a later run.

A class is found by name among the modules that the program has imported. Nothing is imported or unpickled, so
stored data cannot run other code.
"""

from __future__ import annotations

import sys
from typing import Any, Final

import msgspec

from flowfabric.codec import Unencodable, encode_value
from flowfabric.contracts.limits import TEXT_CHARS_MAX
from flowfabric.task.local_classes import is_local, local_classes, stand_in

SUMMARY_CHARS_MAX: Final = 1_000


class StepFailure(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An exception as the journal keeps it."""

    classes: tuple[tuple[str, str], ...]
    """Module and name of its class and of that one's bases, the nearest first."""
    text: str
    args: tuple[Any, ...] = ()
    attributes: dict[str, Any] = {}
    members: tuple[StepFailure, ...] = ()
    """What an exception group has in it."""
    cancelled_after_ms: int | None = None
    """For how long the step had run when it was cancelled, if it was."""
    inner: tuple[tuple[str, int], ...] = ()
    """Where to note that the places inside begin anew, too, which are on record with the same exception."""


def summary(error: BaseException) -> str:
    """Class and message of an exception, for people."""
    text = f"{type(error).__name__}: {_text(error)}".removesuffix(": ")
    return text.replace("\0", "")[:SUMMARY_CHARS_MAX]


def failure_of(error: BaseException) -> StepFailure | None:
    """What to keep of an exception; None if its class could not be found again by its name."""
    classes = tuple((kind.__module__, kind.__qualname__) for kind in type(error).__mro__[:-1])
    if not is_local(type(error).__qualname__) and _class_named(*classes[0]) is not type(error):
        return None
    if isinstance(error, BaseExceptionGroup):
        members = [failure_of(member) for member in error.exceptions]
        found = tuple(member for member in members if member is not None)
        if len(found) < len(members):
            return None
        return StepFailure(classes=classes, text=_text(error), args=(error.message,), members=found)
    attributes = {name: value for name, value in vars(error).items() if _is_storable(value)}
    arguments = tuple(value if _is_storable(value) else _text(value) for value in error.args)
    return StepFailure(classes=classes, text=_text(error), args=arguments, attributes=attributes)


def error_of(failure: StepFailure, module: str, function: Any = None) -> BaseException:
    """The exception again, of the same class, or of its nearest base that there is.

    Args:
        failure: what was recorded.
        module: where the step's function is from. A program has another name where it is started itself
            than where it is imported.
        function: the step's function, whose closure may have the class.
    """
    own_class, *bases = failure.classes
    kind = _class_named(*own_class, module, "__main__")
    if is_local(own_class[1]):
        kind = _local_class(failure, module, function)
    if kind is None:
        nearest = next(found for name in bases if (found := _class_named(*name)) is not None)
        return nearest(f"{own_class[1]}: {failure.text}")
    if failure.members:
        return kind(*failure.args, [error_of(member, module, function) for member in failure.members])
    try:
        error = kind(*failure.args)
    except Exception:  # noqa: BLE001 - it takes other arguments than those it keeps
        error = kind.__new__(kind, *failure.args)
    error.args = failure.args
    vars(error).update(failure.attributes)
    return error


def _local_class(failure: StepFailure, module: str, function: Any) -> type[BaseException]:
    """A class that was defined inside a function, or a stand-in if there are several of it, or none yet."""

    def candidates(home: str, name: str) -> list[type[BaseException]]:
        if is_local(name):
            return local_classes(name, (home, module, "__main__"), function)
        kind = _class_named(home, name, module, "__main__")
        return [] if kind is None else [kind]

    own = candidates(*failure.classes[0])
    bases = [kind for base in failure.classes[1:] for kind in candidates(*base)]
    if len(own) == 1 and all(issubclass(own[0], base) for base in bases):
        return own[0]
    return stand_in(*failure.classes[0], failure.text, own + bases)


def _class_named(module: str, name: str, *others: str) -> type[BaseException] | None:
    """The exception of this name in a module, or in the first of the others that has one."""
    for place in (module, *others):
        found: Any = sys.modules.get(place)
        for part in name.split("."):
            found = getattr(found, part, None)
        if isinstance(found, type) and issubclass(found, BaseException):
            return found
    return None


def _is_storable(value: Any) -> bool:
    try:
        encode_value(value)
    except Unencodable:
        return False
    return True


def _text(value: Any) -> str:
    try:
        return str(value).encode(errors="backslashreplace").decode()[:TEXT_CHARS_MAX]
    except Exception:  # noqa: BLE001 - what cannot be shown still has a type
        return type(value).__name__
