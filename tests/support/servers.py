"""Helpers for the tests' PostgreSQL and Valkey servers: one server a process, and start-up failures."""

import atexit
from collections.abc import Callable
from functools import cache, wraps
from typing import Any

LOG_CHARS_MAX = 2_000


class CannotStart(RuntimeError):
    """A server did not start. The message names the server and the reason."""

    def __init__(self, server: str, reason: object) -> None:
        super().__init__(f"{server} cannot start: {str(reason).strip()[-LOG_CHARS_MAX:]}")
        self.server, self.reason = server, reason


def shared(start: Callable[[], Any]) -> Callable[[], Any]:
    """Start a server at the first call, and remove it when the process ends.

    A failed start is not tried again: thousands of tests ask for the server, and each fails at once.
    """

    @wraps(start)
    def get() -> Any:
        __tracebackhide__ = True
        found = start_once(start)
        if isinstance(found, CannotStart):
            raise CannotStart(found.server, found.reason) from None
        return found

    return get


@cache
def start_once(start: Callable[[], Any]) -> Any:
    """Return the server, or the ``CannotStart`` that its start has raised."""
    try:
        server = start()
    except CannotStart as error:
        return error
    atexit.register(server.remove)
    return server
