"""The threads of a worker that has crashed in a simulation, which give up what a killed process would."""

import inspect
import sys
import threading
import traceback
from contextlib import suppress
from typing import Any

from flowfabric.frameworks.django import is_django_ready


def freeze_thread() -> None:
    """Block an abandoned handler's thread forever, unless that would prevent the process from exiting."""
    thread = threading.current_thread()
    # Python joins the threads of a `ThreadPoolExecutor` at exit, even if they are daemons.
    modules = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(inspect.currentframe())}
    if thread.daemon and "concurrent.futures.thread" not in modules:
        drop_connections()
        thread.name = "frozen by a simulated crash"
        threading.Event().wait()


def drop_connections() -> None:
    """Close this thread's Django connections, which rolls their open transactions back."""
    for connection in own_connections():
        with suppress(Exception):  # An error would unwind the crashed handler.
            connection.close()


def own_connections() -> list[Any]:
    """Return the open Django connections of this thread that it shares with no other."""
    if not is_django_ready() or (database := sys.modules.get("django.db")) is None:
        return []
    connections = database.connections.all(initialized_only=True)
    return [one for one in connections if getattr(one, "connection", None) and not one.allow_thread_sharing]
