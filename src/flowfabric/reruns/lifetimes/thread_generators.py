"""The generators with cleanup code that a sync handler's threads have started.

The iterator of a ``for`` loop is on its frame's value stack, which Python shows for a suspended coroutine but
not for a blocked thread. So ``sys.monitoring`` reports each ``yield`` inside ``with`` or ``try``. Every other
``yield`` or ``await`` in the process is reported once, and then runs at full speed.
"""

import atexit
import inspect
import sys
from contextvars import ContextVar
from functools import cache
from types import CodeType
from typing import Any, Final
from weakref import WeakSet

from flowfabric.reruns.lifetimes.cleanups import caught_at, cleanup_place_in

_FREE_TOOL_IDS: Final = (4, 3)

_started: Final[ContextVar[WeakSet[Any] | None]] = ContextVar("flowfabric_generators", default=None)
_watched: Final[set[tuple[int, int]]] = set()
"""The ``yield`` instructions with cleanup code, by the id of their code, whose hash would be slow."""


class ThreadGenerators:
    """One handler run's generators. Creating it watches the current context and its copies."""

    def __init__(self) -> None:
        self._generators: WeakSet[Any] = WeakSet()
        _started.set(self._generators)
        self._is_watching = _watch()

    def cleanup_place(self) -> str:
        """Return where closing an unfinished generator would run its code, or ``""``."""
        if not self._is_watching:
            return "any generator, for all that can be seen without a free tool id of sys.monitoring"
        return cleanup_place_in(list(self._generators))


@cache
def _watch() -> bool:
    monitoring = sys.monitoring
    tool_id = next((one for one in _FREE_TOOL_IDS if monitoring.get_tool(one) is None), None)
    if tool_id is None:
        return False
    monitoring.use_tool_id(tool_id, "flowfabric")
    monitoring.register_callback(tool_id, monitoring.events.PY_YIELD, _note_yield)
    monitoring.set_events(tool_id, monitoring.events.PY_YIELD)
    atexit.register(monitoring.set_events, tool_id, monitoring.events.NO_EVENTS)
    return True


def _note_yield(code: CodeType, offset: int, _value: object) -> object:
    if (id(code), offset) not in _watched:
        is_ours = str(sys._getframemodulename(1)).startswith("flowfabric.")  # noqa: SLF001
        is_plain = code.co_name == "<genexpr>" or not code.co_flags & inspect.CO_GENERATOR
        if is_ours or is_plain or caught_at(code, offset) == ():
            return sys.monitoring.DISABLE
        _watched.add((id(code), offset))
    # The generator of a context manager is found through the `with` block that has entered it.
    if (generators := _started.get()) is not None and sys._getframemodulename(2) != "contextlib":  # noqa: SLF001
        generators.add(sys._getframe(1).f_generator)  # noqa: SLF001
    return None
