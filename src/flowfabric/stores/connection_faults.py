"""Two faults of a connection that the stores on a server tell apart: a refused login, and an idle reset.

Both are marked in an error's ``details``, so that callers get the usual classes and codes.
"""

import logging
from typing import Final

from flowfabric import errors
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

SHARING_S: Final = 2.0
"""How long calls share the open connections after a refused login, before the next login is tried."""

_logger = logging.getLogger("flowfabric.stores")


def mark_refused_login(error: errors.StoreError) -> None:
    """Mark the error of a login as a refusal, unless the server is only unreachable or full."""
    if isinstance(error, errors.StoreUnusable):
        error.details["refused"] = "login"


def mark_missing_password(error: errors.StoreError) -> errors.StoreError:
    """Mark and return the error of a login whose password could not be fetched."""
    error.details["missing"] = "password"
    return error


def has_failed_login(error: BaseException) -> bool:
    """Return whether a login was refused or lacked its password. Open connections may still work."""
    return isinstance(error, errors.StoreError) and (
        is_refused_login(error) or error.details.get("missing") == "password"
    )


def is_refused_login(error: BaseException) -> bool:
    """Return whether a call failed because the server refuses this process's logins."""
    return isinstance(error, errors.StoreError) and error.details.get("refused") == "login"


def warn_of_refused_login(error: errors.StoreError) -> None:
    """Warn that calls depend on the connections that are still open."""
    warn(
        _logger,
        Code.LOGIN_REFUSED,
        f"a further login was refused, so calls share the open connections: {error}",
        "If the password has changed, restart this process with the new one before those connections end, or "
        "let password_file or the password function supply it",
        # One warning is enough, whichever server of a cluster refuses and whichever handler is calling.
        place="login",
        handler="*",
    )


def mark_idle_reset(error: errors.StoreError) -> errors.StoreError:
    """Mark and return the error of a call whose reused idle connection turned out to be reset."""
    error.details["connection"] = "reset"
    return error


def is_idle_reset(error: BaseException) -> bool:
    """Return whether a call met an idle connection that was reset. The call may still have arrived."""
    return isinstance(error, errors.StoreError) and error.details.get("connection") == "reset"
