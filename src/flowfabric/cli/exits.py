"""Exit codes, and the conversion of exceptions to one-line error messages.

Users see no traceback unless ``FF_DEBUG`` is set. Every error message gives the cause, an error code and
a remedy.
"""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import TextIOWrapper
from typing import Any, Final

lazy from flowfabric.cli.words import plain_details
lazy from flowfabric.errors import FlowFabricError, InvalidInput, StoreError
lazy from flowfabric.observability.logs import EscapedTracebacks
lazy from flowfabric.util import platform
lazy from flowfabric.util.escapes import escape_line

OK: Final = 0
REFUSED: Final = 1
USAGE: Final = 2
STORE: Final = 3
TIMED_OUT: Final = 4
LIMIT_REACHED: Final = 75
INTERRUPTED: Final = 130

EXIT_CODES: Final = {
    OK: "success",
    REFUSED: "the operation was rejected, a run did not complete, migrations are pending, "
    "or an invariant is violated",
    USAGE: "invalid command line",
    STORE: "the store is unreachable, corrupt or full, or has the format of another version",
    TIMED_OUT: "--timeout expired, or a worker's shutdown passed its deadline",
    LIMIT_REACHED: "a worker has reached --max-runs or --max-memory, and should be started again",
    INTERRUPTED: "interrupted from the keyboard",
}


class UsageError(Exception):
    """An invalid command line. The message explains how to correct it."""


@contextmanager
def invalid_as_usage() -> Iterator[None]:
    """Convert an ``InvalidInput`` raised inside the block to a ``UsageError``."""
    try:
        yield
    except InvalidInput as error:
        raise UsageError(str(error)) from error


def run_guarded(run_verb: Callable[[], int]) -> int:
    """Run a subcommand, converting any exception to an error message and an exit code."""
    for stream in (sys.stdout, sys.stderr):
        # Escape characters that the terminal's encoding cannot represent, instead of failing on them.
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
    try:
        code = run_verb()
        sys.stdout.flush()
    except KeyboardInterrupt:
        return INTERRUPTED
    except Exception as error:  # noqa: BLE001 - top-level handler, which reports every error as a message
        if platform.is_closed_pipe(error):
            # The program that reads the output has closed the pipe. That is no error, so discard the rest.
            devnull = os.open(os.devnull, os.O_WRONLY)
            os.dup2(devnull, sys.stdout.fileno())
            os.close(devnull)
            return OK
        if os.environ.get("FF_DEBUG"):
            print(EscapedTracebacks().formatException(sys.exc_info()), file=sys.stderr)
        print_failure(error)
        return _codes_of(error)[1]
    return code


def print_failure(error: Exception, *, subject: str = "") -> None:
    """Print an error as one line on standard error, prefixed with ``subject`` if given."""
    prefix = f"{subject}: " if subject else ""
    code, text = _codes_of(error)[0], str(error)
    if code == "internal_error":
        text = f"unexpected {type(error).__name__}: {text}. Set FF_DEBUG=1 to see where it comes from."
    elif isinstance(error, FlowFabricError) and text.startswith(f"{error.default_message} ("):
        text = f"{error.default_message} ({plain_details(error.details)})".removesuffix(" ()")
    print(escape_line(f"error: {prefix}{' '.join(text.split())} [{code}]"), file=sys.stderr)


def _codes_of(error: Exception) -> tuple[str, int]:
    """Return the error code to print for an exception, and the process's exit code.

    An exception that is not a FlowFabric error gets the error code ``usage``, ``timeout`` or
    ``internal_error``.
    """
    if isinstance(error, UsageError):
        return "usage", USAGE
    error_code, exit_code = (
        ("timeout", TIMED_OUT) if isinstance(error, TimeoutError) else ("internal_error", REFUSED)
    )
    if isinstance(error, FlowFabricError):
        return error.code, STORE if isinstance(error, StoreError) else exit_code
    return error_code, exit_code


def failure_to_wire(error: Exception) -> dict[str, Any]:
    """Return the object that ``--json`` prints for an error in place of a result."""
    details = getattr(error, "details", {})
    return {"error": {"code": _codes_of(error)[0], "message": str(error), "details": details}}
