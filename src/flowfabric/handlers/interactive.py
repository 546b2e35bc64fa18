"""Recognising code that was typed into a notebook or at a prompt, where a handler may be defined again."""

import inspect
import re
import sys
from collections.abc import Callable
from typing import Any, Final

from flowfabric.codec.type_caches import clear_type_caches
from flowfabric.handlers.origins import origin_of

_PROMPT_FILE: Final = re.compile(r"<(stdin|python-input|console|timed exec)(-\d+)?>")
"""The file names that Python's prompts, the module ``code`` and IPython's ``%%time`` give to their input."""


def is_interactive(function: Callable[..., Any]) -> bool:
    """Return whether a function, or the code that is registering it, was typed into a session.

    The code decides and not the process, because a session may also import or run a program.
    """
    frame = inspect.currentframe()
    while frame is not None and str(frame.f_globals.get("__name__")).startswith("flowfabric."):
        frame = frame.f_back
    codes = origin_of(function).code, None if frame is None else frame.f_code
    return any(code is not None and _was_typed(code.co_filename) for code in codes)


def is_reloaded(function: Callable[..., Any], earlier: Callable[..., Any]) -> bool:
    """Return whether IPython is running, and a function has the module and name of an earlier one."""
    new, old = (
        (getattr(one, "__module__", None), getattr(one, "__qualname__", "<lambda>"))
        for one in (function, earlier)
    )
    return new == old and not new[1].endswith("<lambda>") and _shell() is not None


def clear_types_at_each_cell() -> None:
    """Make IPython, if it is running, clear the cached types before each cell. This may be repeated.

    Clearing them with a handler would not do, because ``%autoreload`` also changes classes in place.
    """
    if (shell := _shell()) is not None:
        shell.events.register("pre_run_cell", _before_cell)


def has_prompt() -> bool:
    """Return whether this process is an interactive session: a notebook, IPython or Python's prompt."""
    return hasattr(sys, "ps1")


def _was_typed(filename: str) -> bool:
    if _PROMPT_FILE.fullmatch(filename):
        return has_prompt()  # A program that is piped into Python is `<stdin>` too.
    # A kernel names its cells like ordinary files, and only its compiler lists them.
    return filename in getattr(getattr(_shell(), "compile", None), "_filename_map", ())


def _before_cell(_info: object) -> None:
    clear_type_caches()


def _shell() -> Any:
    return getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
