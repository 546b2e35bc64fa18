"""Recognising code that was typed into a notebook or at a prompt, where a handler may be defined again."""

from __future__ import annotations

import inspect
import re
import sys
from typing import TYPE_CHECKING, Any, Final

from flowfabric.handlers.origins import origin_of

if TYPE_CHECKING:
    from collections.abc import Callable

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


def _was_typed(filename: str) -> bool:
    if _PROMPT_FILE.fullmatch(filename):
        return hasattr(sys, "ps1")  # A program that is piped into Python is `<stdin>` too, but has no prompt.
    shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
    # A kernel names its cells like ordinary files, and only its compiler lists them.
    return filename in getattr(getattr(shell, "compile", None), "_filename_map", ())
