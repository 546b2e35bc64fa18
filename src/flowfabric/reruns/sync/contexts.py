"""The ``contextvars`` contexts of threads.

Code that alternates between an asyncio task and a thread needs two contexts that are kept equal. One cannot
serve both: a thread that has entered it would make the task fail when it is cancelled.
"""

import decimal
import sys
import threading
from contextvars import Context, ContextVar, Token, copy_context
from typing import Any, Final, TypeAlias

Changes: TypeAlias = dict[ContextVar[Any], Any]

THREADS_INHERIT_CONTEXT: Final = bool(sys.flags.thread_inherit_context)
"""Whether a new thread starts with a copy of its creator's context, as in free-threaded Python."""

_UNSET = sentinel("_UNSET")
_probe: Final[ContextVar[bool]] = ContextVar("flowfabric_context_probe")


def is_in_inherited_context() -> bool:
    """Return whether the current context is the one that this thread got from the code that started it.

    That context says nothing about whose work the thread is doing now: a pool's thread serves many runs.
    """
    token = _probe.set(True)
    try:
        inherited = getattr(threading.current_thread(), "_context", None)
        return inherited is not None and _probe in inherited
    finally:
        _probe.reset(token)


def isolated_context() -> Context:
    """Return a copy of the current context that does not share the mutable context of ``decimal``."""
    context = copy_context()
    context.run(decimal.setcontext, decimal.getcontext().copy())
    return context


class ContextMirror:
    """One of two contexts that exchange their changes. Call its methods inside that context."""

    def __init__(self, start: Context) -> None:
        self._known: Changes = dict(start)
        self._tokens: dict[ContextVar[Any], Token[Any]] = {}
        """The tokens of the variables that were unset here. Only its token can unset a variable again."""

    def take_changes(self) -> Changes:
        """Return the changes to the current context that the other context does not have yet."""
        known, self._known = self._known, dict(copy_context())
        return {
            variable: self._known.get(variable, _UNSET)
            for variable in known.keys() | self._known.keys()
            if known.get(variable, _UNSET) is not self._known.get(variable, _UNSET)
        }

    def apply(self, changes: Changes) -> None:
        """Repeat the other context's changes in the current context."""
        for variable, value in changes.items():
            if value is not _UNSET:
                self._known[variable] = value
                if (token := variable.set(value)).old_value is Token.MISSING:
                    self._tokens[variable] = token
            elif variable in self._tokens:
                self._known.pop(variable, None)
                variable.reset(self._tokens.pop(variable))
