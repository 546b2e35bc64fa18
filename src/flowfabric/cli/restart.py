"""Restarting the command in the same process, with ``exec``.

The process keeps its id and its standard streams, so a supervisor notices nothing. On Windows, it waits
for a child instead. The new interpreter gets the original environment and working directory, because the
application will repeat its changes to them.
"""

import atexit
import os
import sys
import threading
import traceback
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing import active_children, parent_process
from pathlib import Path
from typing import Final, NoReturn

from flowfabric.cli.exits import REFUSED
from flowfabric.util import platform

EXIT_FUNCTIONS_S: Final = 5.0
"""How long the application's ``atexit`` functions may take. After that, the restart cuts them short."""

_NAME_VARIABLE: Final = "_FLOWFABRIC_PROCESS_NAME"


@dataclass(frozen=True)
class ProcessStart:
    """The environment and the working directory with which this process was started."""

    environment: dict[str, str] = field(repr=False)
    folder: Path

    @classmethod
    def read(cls) -> ProcessStart:
        """Read both. Call this early: not every system can tell them once the application has run."""
        return cls(_original_environment(), _original_folder())

    def restart(self, variables: dict[str, str], *, remedy: str) -> NoReturn:
        """Clean up as at an exit, and run the command line again with additional environment variables.

        If ``exec`` fails, print the reason and ``remedy``, and exit: the cleanup cannot be undone.
        """
        environment = self.environment | variables
        if name := platform.process_name():
            environment[_NAME_VARIABLE] = name
        only_once = threading.Lock()

        def replace_process() -> NoReturn:
            only_once.acquire()
            try:
                for child in active_children():
                    child.terminate()
                for stream in (sys.stdout, sys.stderr):
                    with suppress(AttributeError, OSError, ValueError):  # it is missing or closed
                        stream.flush()
                os.chdir(self.folder)
                platform.replace_process([sys.executable, *sys.orig_argv[1:]], environment)
            except Exception as error:  # noqa: BLE001 - an audit hook may raise anything
                print(f"error: the process could not restart: {error}. {remedy}", file=sys.stderr, flush=True)
            finally:
                os._exit(REFUSED)

        deadline = threading.Timer(EXIT_FUNCTIONS_S, replace_process)
        deadline.daemon = True
        deadline.start()
        atexit._run_exitfuncs()  # noqa: SLF001 - no public way
        replace_process()


def restart_obstacle(command: str) -> str | None:
    """Return why a restart would not simply run the subcommand ``command`` again, or None if it would."""
    if not os.access(sys.executable or "", os.X_OK):
        return "this interpreter cannot be restarted"
    words = sys.argv[1:]
    is_own_command_line = command in words and sys.orig_argv[-len(words) :] == words
    if not is_own_command_line or sys.argv[0] == "-" or parent_process() is not None:
        return "it runs inside another program"
    return None


def is_debugged_or_profiled() -> bool:
    """Return whether a restart would take this process from a debugger, or from a trace or profile function.

    Those of coverage.py and cProfile do not count, because they start again with the command line.
    """
    # A debugger may have no trace function: it has no breakpoints yet, or it uses sys.monitoring.
    pydevd = sys.modules.get("pydevd")
    if (
        sys.monitoring.get_tool(sys.monitoring.DEBUGGER_ID) is not None
        or (pydevd is not None and pydevd.get_global_debugger() is not None)
        or any(frame.f_globals.get("__name__") == "bdb" for frame, _ in traceback.walk_stack(sys._getframe()))  # noqa: SLF001
    ):
        return True
    # Python does not show a C function such as memray's, but it shows the hook for new threads.
    for hook in (sys.gettrace(), sys.getprofile(), threading.gettrace(), threading.getprofile()):
        classes = type(getattr(hook, "__self__", hook)).__mro__
        packages = {kind.__module__.partition(".")[0] for kind in classes}
        if hook is not None and packages.isdisjoint(("coverage", "_lsprof")):
            return True
    return False


def restore_process_name() -> None:
    """Give a restarted process the name by which ``top`` and ``pgrep`` knew it, instead of ``python``."""
    if name := os.environ.pop(_NAME_VARIABLE, None):
        platform.set_process_name(name)


def _original_environment() -> dict[str, str]:
    """Return the environment from before ``sitecustomize`` and Django's settings ran, if Linux has it."""
    return platform.original_environment() or {name: value for name, value in os.environ.items() if name}


def _original_folder() -> Path:
    """Return the folder in which Python found a script such as ``manage.py``, or else the current one."""
    typed = Path(sys.argv[0]).parts
    found = Path(getattr(sys.modules["__main__"], "__file__", None) or "").parts
    if len(found) > len(typed) and found[-len(typed) :] == typed:
        return Path(*found[: -len(typed)])
    return Path.cwd()
