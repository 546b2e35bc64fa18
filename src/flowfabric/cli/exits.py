"""From what went wrong to one line on standard error and an exit code.

The rule this module keeps: no traceback reaches a user unless ``FF_DEBUG`` is set, and every
failure says what happened, its code, and what to do.
"""

from __future__ import annotations

import os
import sys
from contextlib import contextmanager
from io import TextIOWrapper
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

OK: Final = 0
REFUSED: Final = 1
USAGE: Final = 2
STORE: Final = 3
TIMED_OUT: Final = 4
INTERRUPTED: Final = 130

EXIT_CODES: Final = {
    OK: "done",
    REFUSED: "refused, an execution did not complete, migrations are pending, or an invariant is violated",
    USAGE: "the command line is wrong",
    STORE: "the store cannot be reached, is corrupt, is full, or was written by a newer version",
    TIMED_OUT: "the time given by --timeout was over first",
    INTERRUPTED: "interrupted from the keyboard",
}


class UsageError(Exception):
    """The command line asks for something that cannot be. The message says what to write instead."""


@contextmanager
def invalid_as_usage() -> Iterator[None]:
    """Blame the command line for a value that is refused in here."""
    from flowfabric.errors import InvalidInput

    try:
        yield
    except InvalidInput as error:
        raise UsageError(str(error)) from error


@contextmanager
def needing_extra(extra: str) -> Iterator[None]:
    """Say what to install if an import in here fails."""
    try:
        yield
    except ModuleNotFoundError as missing:
        raise UsageError(f"{missing.name} is not installed. Install flowfabric[{extra}].") from missing


def run_guarded(carry_out: Callable[[], int]) -> int:
    """Run a verb and turn whatever it raises into a line and an exit code."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):  # a terminal may not know every character
            stream.reconfigure(errors="backslashreplace")
    try:
        code = carry_out()
        sys.stdout.flush()
    except BrokenPipeError:  # the reader has had enough, which is no failure; nothing more can be written
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, sys.stdout.fileno())
        os.close(nowhere)
        return OK
    except KeyboardInterrupt:
        return INTERRUPTED
    except Exception as error:  # noqa: BLE001 - the last place that can say it in words
        if os.environ.get("FF_DEBUG"):
            sys.__excepthook__(type(error), error, error.__traceback__)
        print_failure(error)
        return _codes_of(error)[1]
    return code


def print_failure(error: Exception, *, subject: str = "") -> None:
    """Say on standard error what went wrong, in one line, and with what where there are several."""
    from flowfabric.util.escapes import escape_line

    named = f"{subject}: " if subject else ""
    code, text = _codes_of(error)[0], str(error)
    if code == "internal_error":
        text = f"unexpected {type(error).__name__}: {text}. Set FF_DEBUG=1 to see where it comes from."
    print(escape_line(f"error: {named}{' '.join(text.split())} [{code}]"), file=sys.stderr)


def _codes_of(error: Exception) -> tuple[str, int]:
    """The wire code of an error, or a word of our own for what is not the engine's; and the exit code."""
    from flowfabric.errors import FlowFabricError, StoreError

    if isinstance(error, UsageError):
        return "usage", USAGE
    word, code = ("timeout", TIMED_OUT) if isinstance(error, TimeoutError) else ("internal_error", REFUSED)
    if isinstance(error, FlowFabricError):
        return error.code, STORE if isinstance(error, StoreError) else code
    return word, code


def failure_to_wire(error: Exception) -> dict[str, Any]:
    """An error as ``--json`` shows it in place of an outcome."""
    details = getattr(error, "details", {})
    return {"error": {"code": _codes_of(error)[0], "message": str(error), "details": details}}
