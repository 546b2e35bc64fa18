"""Finding an exception class again that is defined inside a function, where each call makes a new one."""

from __future__ import annotations

import inspect
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

_STAND_IN: Final = "_flowfabric_stand_in"


def is_local(name: str) -> bool:
    """Whether a qualified name is that of something defined inside a function."""
    return "<locals>" in name


def local_classes(name: str, modules: Sequence[str], function: Any) -> list[type[BaseException]]:
    """The exceptions of this name that a step's function or its callers hold; else all that exist."""

    def among(values: Iterable[Any]) -> list[type[BaseException]]:
        classes = (one for one in values if issubclass(type(one), type) and issubclass(one, BaseException))
        named = (one for one in classes if one.__qualname__ == name and one.__module__ in modules)
        return [one for one in dict.fromkeys(named) if _STAND_IN not in vars(one)]

    return among(_variables(function)) or among(_subclasses(BaseException))


def stand_in(module: str, name: str, text: str, bases: Sequence[type[BaseException]]) -> type[BaseException]:
    """A class of this name that an ``except`` for any of the bases catches."""
    body = {"__module__": module, "__qualname__": name, "__str__": lambda _: text, _STAND_IN: True}
    try:
        return type(name.rpartition(".")[2], tuple(dict.fromkeys(bases)), body)
    except TypeError:  # they cannot be combined
        return bases[0]


def _variables(function: Any) -> Iterator[Any]:
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # not assigned yet
            yield cell.cell_contents
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        if not frame.f_globals.get("__name__", "").startswith("flowfabric."):
            yield from list(frame.f_locals.values())


def _subclasses(base: type) -> Iterator[type]:
    subclasses: list[type] = type.__subclasses__(base)
    for subclass in subclasses:
        yield subclass
        yield from _subclasses(subclass)
