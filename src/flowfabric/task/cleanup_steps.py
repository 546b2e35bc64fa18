"""Finding the steps in a handler's clean-up blocks before it has reached them.

A worker can die in the middle of a step, so the store must know beforehand that a cancellation has to run
such blocks. This search follows global names and closures from the handler to the app's functions and
classes. What it misses is seen at the next wait, or runs without a record (``journal.stopped_cleanup``).
"""

import dis
import inspect
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from types import CodeType, FunctionType
from typing import Any, Final
from weakref import WeakKeyDictionary

from flowfabric.reruns.lifetimes.blocks import EXIT_METHODS, finally_lines
from flowfabric.task.step_definitions import definition_of
from flowfabric.task.stored_errors.imports import code_within

FUNCTIONS_MAX: Final = 200
"""The number of functions after which a search gives up."""
_OTHER_CALLS: Final = frozenset({"call", "map", "submit"})
"""They count only in the block itself, because many other functions have these names."""
_STACKS: Final = frozenset({"ExitStack", "AsyncExitStack"})
_CALLBACKS: Final = frozenset({"callback", "push_async_callback"})

_answers: Final[WeakKeyDictionary[FunctionType, bool]] = WeakKeyDictionary()


def has_cleanup_steps(handler: Any) -> bool:
    """Return whether a handler, or a function that it names, names a step in a clean-up block."""
    function = getattr(handler, "__func__", handler)
    if type(function) is not FunctionType:
        return False
    if (answer := _answers.get(function)) is None:
        answer = _answers[function] = _search(function)
    return answer


def _search(handler: FunctionType) -> bool:
    package = str(handler.__module__).partition(".")[0]
    for function in _reachable([handler], package):
        for code in code_within(function.__code__):
            is_whole = code.co_name in EXIT_METHODS or (
                not _STACKS.isdisjoint(code.co_names) and not _CALLBACKS.isdisjoint(code.co_names)
            )
            lines = None if is_whole else finally_lines(code)
            if (is_whole or lines) and _names_step(function, _names_in(code, lines), package):
                return True
    return False


def _names_step(function: FunctionType, names: set[str], package: str) -> bool:
    """Return whether some names of a function lead to a declared step, or to a call of ``task``."""
    if not _OTHER_CALLS.isdisjoint(names):
        return True
    values = list(_values_of(function, names))
    for other in _reachable(values, package):
        own = _all_names_in(other)
        names, values = names | own, [*values, *_values_of(other, own)]
    return "step" in names or any(map(definition_of, values))


def _reachable(values: Iterable[Any], package: str) -> list[FunctionType]:
    """Return the app's functions among these values, and those that they name, apart from declared steps."""
    found: dict[FunctionType, None] = {}
    pending, seen = list(values), set[int]()
    while pending and len(found) < FUNCTIONS_MAX:
        value = pending.pop(0)
        if id(value) in seen:
            continue
        seen.add(id(value))
        if type(value) is FunctionType and definition_of(value) is None:
            pending += [value.__dict__["__wrapped__"]] if "__wrapped__" in value.__dict__ else []
            if _is_of_app(value.__globals__, package):
                found[value] = None
                pending += _values_of(value, _all_names_in(value))
        elif issubclass(type(value), type):
            for base in value.__mro__:
                if _is_of_app(getattr(sys.modules.get(base.__module__), "__dict__", {}), package):
                    pending += vars(base).values()
    return list(found)


def _values_of(function: FunctionType, names: Collection[str]) -> Iterator[Any]:
    """Yield the globals and closure variables with these names, and their attributes with such names."""
    scope = {name: function.__globals__[name] for name in names if name in function.__globals__}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The cell is empty.
            scope |= {name: cell.cell_contents} if name in names else {}
    for value in scope.values():
        yield value.func if type(value) is partial else value
        # A static look-up runs no property, and does not load a lazy object.
        yield from (inspect.getattr_static(value, name, None) for name in names)


def _is_of_app(module: dict[str, Any], package: str) -> bool:
    """Return whether a module belongs to the handler's package, or to anything but a library."""
    own = str(module.get("__name__", "flowfabric")).partition(".")[0]
    is_library = own in sys.stdlib_module_names or "-packages" in str(module.get("__file__"))
    return own != "flowfabric" and (own == package or not is_library)


def _all_names_in(function: FunctionType) -> set[str]:
    return {name for code in code_within(function.__code__) for name in (*code.co_names, *code.co_freevars)}


def _names_in(code: CodeType, lines: Collection[int] | None) -> set[str]:
    """Return the global, attribute and closure names in some lines of a function, or in all of them."""
    names: set[str] = set()
    for one in dis.get_instructions(code):
        if lines is None or (one.positions is not None and one.positions.lineno in lines):
            if isinstance(one.argval, CodeType):
                names |= _names_in(one.argval, None)
            elif one.opcode in dis.hasname or (one.opname == "LOAD_DEREF" and one.argval in code.co_freevars):
                names.add(one.argval)
    return names
