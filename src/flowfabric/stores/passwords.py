"""Passwords that are fetched at each login, from a file or a function, so that they can change.

A password that cannot be fetched is an outage. Errors never quote what the source has returned or raised.
"""

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Final, TypeAlias

from flowfabric import errors
from flowfabric.stores.connection_faults import mark_missing_password
from flowfabric.util.textfiles import decode_text, read_bytes

PasswordFunction: TypeAlias = Callable[[], str | Awaitable[str]]

FETCH_S_MAX: Final = 10.0
FILE_BYTES_MAX: Final = 65_536
THREADS_MAX: Final = 32
"""How many sync calls may be under way or hung in a process. Further logins fail until one returns."""

_threads = threading.BoundedSemaphore(THREADS_MAX)


class _Unusable(Exception):
    """The source gave no password, for a reason that is safe to show."""


class PasswordSource:
    """A function that returns the current password, and its name in error messages."""

    def __init__(self, function: PasswordFunction, name: str = "the password function") -> None:
        self._function = function
        self._name = name

    @classmethod
    def of_file(cls, path: str) -> PasswordSource:
        """Read the password from a file. A relative path refers to the current working directory."""
        file = Path(path).expanduser().absolute()
        return cls(lambda: _read_file(file), f"password_file {file}")

    async def fetch(self, label: str, timeout_ms: int) -> str:
        """Return the password for a login, within half of the store's timeout.

        Raises:
            StoreUnreachable: the source has failed, hangs, or gives no password.
        """
        limit_s = min(FETCH_S_MAX, timeout_ms / 2_000)
        try:
            async with asyncio.timeout(limit_s) as limit:
                return _checked(await self._call())
        except _Unusable as error:
            problem = str(error)
        except Exception as error:  # noqa: BLE001 - its message and its frames may contain the secret
            is_late = limit.expired()
            problem = f"did not answer within {limit_s:g} s" if is_late else f"raised {type(error).__name__}"
        # Raised outside the handlers, so that the original error is not even its context.
        raise mark_missing_password(
            errors.StoreUnreachable(
                f"{label} has no password to log in with: {self._name} {problem}. Repair it; the next login "
                "tries again."
            )
        )

    async def _call(self) -> object:
        is_async = inspect.iscoroutinefunction(self._function)
        result = self._function() if is_async else await _in_thread(self._function)
        return await result if inspect.isawaitable(result) else result


def _in_thread(function: Callable[[], object]) -> Awaitable[object]:
    """Call a function in a daemon thread. If it hung in an executor, it would keep the process alive."""
    if not _threads.acquire(blocking=False):
        raise _Unusable(f"has {THREADS_MAX} calls that have not returned")
    future: Future[object] = Future()
    future.set_running_or_notify_cancel()

    def result() -> object:
        try:
            return function()
        finally:
            _threads.release()  # before the caller resumes, which may need the thread for its next login

    def call() -> None:
        try:
            future.set_result(result())
        except _Unusable as error:
            future.set_exception(error)
        except BaseException as error:  # noqa: BLE001 - an event loop cannot receive every kind
            future.set_exception(_Unusable(f"raised {type(error).__name__}"))

    threading.Thread(target=call, name="flowfabric password", daemon=True).start()
    return asyncio.wrap_future(future)


def _read_file(path: Path) -> str:
    try:
        data = read_bytes(path, FILE_BYTES_MAX + 1)
    except errors.InvalidInput as error:
        raise _Unusable(f"cannot be read ({getattr(error.__cause__, 'strerror', error)})") from None
    if len(data) > FILE_BYTES_MAX:
        raise _Unusable(f"is larger than {FILE_BYTES_MAX:,} bytes")
    try:
        password = decode_text(data, path).rstrip("\r\n")
    except errors.InvalidInput:
        raise _Unusable("is not UTF-8 text (save it as UTF-8)") from None
    if "\n" in password:
        raise _Unusable("has several lines, instead of only the password")
    return password


def _checked(password: object) -> str:
    if not isinstance(password, str):
        raise _Unusable(f"returned {type(password).__name__}, instead of a str")
    if not password:
        raise _Unusable("gave an empty password")
    password.encode()  # The drivers' errors would contain the text that cannot be encoded.
    return password
