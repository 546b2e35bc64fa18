"""Translation of Valkey error replies and connection failures to FlowFabric errors.

An error gives the server's error code and the name of a refused command, but not the server's message, which
may quote the data that was sent.
"""

import re
import ssl
from typing import Any, Final

from hiredis import ReplyError

from flowfabric import errors

FUNCTION_MISSING: Final = "ERR Function not found"
LIBRARY_EXISTS: Final = "already exists"
NOT_ALLOWED: Final = "NOPERM"
OUT_OF_MEMORY: Final = "OOM"

_TRY_AGAIN: Final = (
    "Nothing was changed. Check that the server is running and accepts writes, then try again."
)
_ERRORS_BY_CODE: Final[dict[str, tuple[type[errors.StoreError], str]]] = {
    "OOM": (errors.StoreFull, "The server's memory is full. Raise maxmemory or delete runs that have ended."),
    "MISCONF": (errors.StoreFull, "The server cannot write to its disk. Free up disk space, then try again."),
    "READONLY": (errors.StoreUnreachable, f"It is a replica. {_TRY_AGAIN}"),
    "LOADING": (errors.StoreUnreachable, _TRY_AGAIN),
    "MASTERDOWN": (errors.StoreUnreachable, _TRY_AGAIN),
    "NOREPLICAS": (errors.StoreUnreachable, _TRY_AGAIN),
    "MOVED": (errors.StoreUnreachable, _TRY_AGAIN),
    "ASK": (errors.StoreUnreachable, _TRY_AGAIN),
    "TRYAGAIN": (errors.StoreUnreachable, _TRY_AGAIN),
    "CLUSTERDOWN": (errors.StoreUnreachable, _TRY_AGAIN),
    "BUSY": (errors.StoreUnreachable, _TRY_AGAIN),
    "REDIRECT": (errors.StoreUnreachable, "It is a replica. Connect to the primary, then try again."),
    "UNBLOCKED": (
        errors.StoreUnreachable,
        "It is a replica now. Repeat the request with the same request id.",
    ),
    "DENIED": (
        errors.StoreUnusable,
        "The server accepts only local connections. Set a password on the server.",
    ),
    "NOAUTH": (errors.StoreUnusable, "Put user and password into the URL."),
    "WRONGPASS": (errors.StoreUnusable, "Check user and password."),
    "NOPERM": (
        errors.StoreUnusable,
        "Grant the user access to the commands and keys that the store needs.",
    ),
    "NOPROTO": (errors.StoreUnusable, "Valkey 8 or Redis 7, or a newer version, is needed."),
    "WRONGTYPE": (errors.StoreCorrupt, "Another program has written to the store's keys. Restore a backup."),
    "FFORDER": (
        errors.StoreCorrupt,
        "A stream has frames that are missing from its record. Restore a backup.",
    ),
}
_ERRORS_BY_PHRASE: Final[tuple[tuple[str, type[errors.StoreError], str], ...]] = (
    (
        "max number of clients",
        errors.StoreUnreachable,
        "The server accepts no more connections. Increase maxclients, or run fewer processes.",
    ),
    (
        "called without any password",
        errors.StoreUnusable,
        "The server has no password. Remove the password from the URL.",
    ),
    (
        "DB index is out of range",
        errors.StoreUnusable,
        "The server has no database with that number. Use a lower number in the URL.",
    ),
    (
        "SELECT is not allowed in cluster",
        errors.StoreUnusable,
        "A cluster has only database 0. Remove the database number from the URL.",
    ),
    (
        "The user executing the script",  # Redis 7.0 does not name the command.
        errors.StoreUnusable,
        "The user may not run a command of the store's functions. ACL LOG on the server names it.",
    ),
    ("unknown command", errors.StoreUnusable, "A required command is disabled."),
)
"""The error type and advice for replies with the generic ``ERR`` code, by a phrase in their message."""
_DENIED_COMMAND: Final = re.compile(
    r"(?:NOPERM|ERR ACL failure in script:) (?:User \S+|this user) has no permissions to run the "
    r"'([\w|-]+)' command"
)
_UNKNOWN_COMMAND: Final = re.compile(r"ERR unknown ((?:sub)?command) ['`]([\w-]+)", re.IGNORECASE)


def server_error(reply: ReplyError, label: str) -> errors.StoreError:
    """Translate a server's error reply to a ``StoreError``.

    Args:
        reply: the error reply.
        label: the name of the server to show in the message.
    """
    code = str(reply).partition(" ")[0]
    error_type, advice = _ERRORS_BY_CODE.get(code) or _match_phrase(str(reply))
    if denied := _DENIED_COMMAND.match(str(reply)):
        command = denied[1].upper().replace("|", " ")
        advice = f"The user may not run {command}. Add +{denied[1]} to its ACL rules."
    elif unknown := _UNKNOWN_COMMAND.match(str(reply)):
        advice = f"The store needs the {unknown[1]} {unknown[2].upper()}. Enable it on the server."
        if unknown[2].upper() in ("FUNCTION", "FCALL", "FCALL_RO"):
            advice += " A service without functions, such as ElastiCache Serverless, cannot hold a store."
    return error_type(f"{label} answered {code}. {advice}")


def _match_phrase(message: str) -> tuple[type[errors.StoreError], str]:
    """Return the error type and advice for an error reply whose code does not identify the cause."""
    for phrase, error_type, advice in _ERRORS_BY_PHRASE:
        if phrase in message:
            return error_type, advice
    return errors.StoreError, "See the server's log for details."


def connection_error(error: BaseException, label: str) -> errors.StoreError:
    """Translate a connection failure, TLS failure or timeout to a ``StoreError``."""
    if isinstance(error, TimeoutError):
        return errors.StoreTimeout(
            f"{label} did not answer in time. It may have acted on the request, so repeat the request with "
            "the same request id."
        )
    if isinstance(error, ssl.SSLCertVerificationError):
        return errors.StoreUnusable(
            f"{label} has a certificate that is not trusted, or was issued for another name "
            f"({error.verify_message}). Provide its root certificate with ?ca_file=, and use the host name "
            "in the certificate."
        )
    if isinstance(error, ssl.SSLError):
        return errors.StoreUnusable(
            f"{label} failed the TLS handshake ({error.reason}). Check that this port speaks TLS, and "
            "whether the server requires a client certificate (provide it with ?cert_file= and "
            "?key_file=)."
        )
    cause = ConnectionResetError if isinstance(error, ConnectionResetError) else type(error)
    return errors.StoreUnreachable(
        f"{label} cannot be reached ({cause.__name__}). Check the address, and that the server is "
        "running and accepts more connections. It may have acted on the request, so repeat the request "
        "with the same request id."
    )


def denies_writes(reply: Any) -> bool:
    """Return whether a reply indicates that the server has become a replica."""
    return isinstance(reply, ReplyError) and str(reply).startswith(("READONLY ", "REDIRECT ", "UNBLOCKED "))


def checked(replies: list[Any], label: str) -> list[Any]:
    """Return the replies unchanged, after checking that none is an error.

    Raises:
        StoreError: a reply is an error.
    """
    for reply in replies:
        if isinstance(reply, ReplyError):
            raise server_error(reply, label) from reply
    return replies
