"""What a fault of the driver or the server means, as one of our own errors.

The server's own words may quote values, and the driver's may quote the address with its password,
so neither is repeated: an error names the condition and its SQLSTATE, the server's log has the rest.
"""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING, Final

import asyncpg

from flowfabric import errors

if TYPE_CHECKING:
    from flowfabric.stores.postgres.parameters import Link
    from flowfabric.stores.postgres.settings import Settings

UNFINISHED: Final = ("40001", "40P01")
"""Serialization failure and deadlock: the server undid the statement, which may be sent again."""

FAULTS: Final = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError)
"""What talking to the server may raise. ``TimeoutError`` is an ``OSError``."""

_MEANINGS: Final[tuple[tuple[tuple[str, ...], type[errors.StoreError], str], ...]] = (
    (
        ("25006",),
        errors.StoreReadOnly,
        "It accepts no writes: it has become a standby, or its service has run out of space.",
    ),
    (
        ("53000", "53200", "53300", "53400"),
        errors.StoreOverloaded,
        "It has no connection, memory or lock left. Raise its limits, or lower `connections` in URLs.",
    ),
    (("28P01",), errors.StoreUnusable, "Check user and password."),
    (("53100",), errors.StoreFull, "Free space on the server, then try again."),
    (
        ("0A", "22023", "28", "3D", "3F", "42501", "42704", "42883", "42P01", "57P04"),
        errors.StoreUnusable,
        "Check the role's rights, the database and the schema.",
    ),
    (
        ("22", "54"),
        errors.StoreRejected,
        "It cannot hold a value that is so long, or of such a form. Nothing was written.",
    ),
    (
        ("58030",),
        errors.StoreUnreachable,
        "The server cannot read or write its disk. See to the disk, and have a backup at hand.",
    ),
    (
        ("55P03",),
        errors.StoreTimeout,
        "Others held the lock, so repeat with the same request id. pg_stat_activity tells who idles with it.",
    ),
    (
        ("57014", "25P03", "25P04", *UNFINISHED),
        errors.StoreTimeout,
        "It may have acted: repeat with the same request id.",
    ),
    (("08", "57P"), errors.StoreUnreachable, "Check that the server runs, then try again."),
    (
        ("XX001", "XX002", "23", "58P01"),
        errors.StoreCorrupt,
        "The tables do not hold what they must. Restore a backup.",
    ),
)
"""What to tell for each SQLSTATE, or for those that begin so; the first that fits counts."""

_TLS_REQUIRED: Final = ("SSL required", "SSL connection is required", "connection is insecure")
_NO_RULE_WITHOUT_TLS: Final = ("no encryption", "SSL off")
_USE_TLS: Final = "Use TLS: put sslmode=verify-full or sslmode=require into the URL."
_LOGIN_PHRASES: Final[tuple[tuple[tuple[str, ...], type[errors.StoreError], str], ...]] = (
    (
        ("rejected SSL upgrade", "during SSL exchange"),
        errors.StoreUnusable,
        "offers no TLS, which sslmode, sslrootcert or channel_binding demands. Turn it on at the server.",
    ),
    (
        ("root certificate file",),
        errors.StoreUnusable,
        "has no authority to verify its TLS certificate with. Name one with ?sslrootcert=.",
    ),
    (
        ("client certificate", "certificate authentication"),
        errors.StoreUnusable,
        "wants a valid TLS client certificate for this user. Name it with ?sslcert= and ?sslkey=.",
    ),
    (
        _TLS_REQUIRED,
        errors.StoreUnusable,
        f"refuses connections without TLS. {_USE_TLS}",
    ),
    (
        _NO_RULE_WITHOUT_TLS,
        errors.StoreUnusable,
        f"admits this host, user and database not at all, or not without TLS (pg_hba.conf). {_USE_TLS}",
    ),
    # A pooler gives all of the following the SQLSTATE of a protocol violation.
    (
        ("authentication failed", "no such user"),
        errors.StoreUnusable,
        "refuses the login. Check user and password.",
    ),
    (("no such database",), errors.StoreUnusable, "is not a database that the pooler knows. Check its name."),
    (
        ("no more connections allowed",),
        errors.StoreOverloaded,
        "has a pooler with no connection left. Raise its limits, or lower `connections` in URLs.",
    ),
)
"""Errors by phrase, for failed logins whose SQLSTATE does not name the cause."""


def is_unfinished(fault: BaseException) -> bool:
    """True if the server undid the statement because of others, so that it may be sent again."""
    return getattr(fault, "sqlstate", None) in UNFINISHED


def store_error(fault: BaseException, place: str) -> errors.StoreError:
    """The error that callers see in place of the fault.

    Args:
        fault: one of ``FAULTS``.
        place: the database, as errors may name it.
    """
    if isinstance(fault, TimeoutError):
        return errors.StoreTimeout(
            f"{place} did not answer in time. It may have acted: repeat with the same request id."
        )
    if isinstance(fault, asyncpg.TargetServerAttributeNotMatched):
        return errors.StoreReadOnly(
            f"{place} accepts no writes: it is a standby. Connect to the primary; if this is a pooler, which "
            "may remember a standby of old, add ?pooler=on to the URL."
        )
    if type(fault) is asyncpg.DataError:
        # The driver's own; what the server says about a value has a class of its own.
        return errors.StoreRejected(f"{place}: a value cannot be written as it is ({type(fault).__name__}).")
    if isinstance(fault, asyncpg.PostgresError):
        return server_error(fault, place)
    # The driver's own errors come from connections that broke, at one point or another.
    return errors.StoreUnreachable(
        f"{place} cannot be reached ({type(fault).__name__}). Check the address and that the server runs."
    )


def decisive_fault(fault: BaseException) -> BaseException:
    """The fault that names the cause.

    With ``sslmode=prefer`` the driver tries again without TLS after any refusal. A server that demands TLS
    refuses that too, which hides the first refusal.
    """
    first = fault.__cause__
    demands_tls = any(phrase in str(fault) for phrase in _TLS_REQUIRED + _NO_RULE_WITHOUT_TLS)
    return first if demands_tls and isinstance(first, asyncpg.PostgresError | ssl.SSLError) else fault


def login_error(fault: BaseException, settings: Settings, link: Link) -> errors.StoreError | None:
    """The error for a fault of TLS, the login or a pooler while connecting; None for other faults."""
    place = settings.place
    if isinstance(fault, ssl.SSLCertVerificationError):
        return errors.StoreUnusable(
            f"{place} has a TLS certificate that is not trusted, or for another name "
            f"({fault.verify_message}). Name the authority that has signed it with ?sslrootcert=, and the "
            "host as the certificate does. sslmode=verify-full and channel_binding=require verify both."
        )
    if isinstance(fault, ssl.SSLEOFError | ssl.SSLZeroReturnError | ssl.SSLSyscallError):
        return errors.StoreUnreachable(
            f"{place} closed the connection during the TLS handshake. Check the port, then try again."
        )
    if isinstance(fault, ssl.SSLError):
        return errors.StoreUnusable(
            f"{place} does not agree on TLS ({fault.reason}). Check sslnegotiation, the protocol versions, "
            "and whether the server asks for a client certificate: ?sslcert= and ?sslkey=."
        )
    # With TLS 1.3, a server that refuses the client's certificate may just hang up after the handshake.
    has_hung_up = isinstance(fault, asyncpg.ConnectionDoesNotExistError | ConnectionResetError)
    if has_hung_up and link.sslmode in ("require", "verify-ca", "verify-full"):
        return errors.StoreUnreachable(
            f"{place} closed the connection before the login was complete. Check that the server runs, that "
            "a pooler can log in to it, that this port speaks TLS, and whether it asks for a client "
            "certificate: ?sslcert= and ?sslkey=."
        )
    words = str(fault)
    if "startup parameter" in words:
        advice = (
            "Remove `options` from the URL, and set them with ALTER ROLE."
            if settings.pooler
            else "Add ?pooler=on to the URL, and &direct_url=… to hear of changes past the pooler."
        )
        return errors.StoreUnusable(
            f"{place} is reached through a pooler, which takes no settings for a session. {advice}"
        )
    if not isinstance(fault, asyncpg.InvalidPasswordError):
        for phrases, error, text in _LOGIN_PHRASES:
            if any(phrase in words for phrase in phrases):
                return error(f"{place} {text}")
    if isinstance(fault, asyncpg.ClientConfigurationError):
        return errors.StoreUnusable(
            f"{place}: the driver refuses the connection's settings. Check the TLS options of the URL and "
            "the environment variables that begin with PG."
        )
    return None


def server_error(fault: BaseException, place: str) -> errors.StoreError:
    """The error for what the server has answered, through whichever driver."""
    state = getattr(fault, "sqlstate", None) or ""
    condition = f"{type(fault).__name__}, SQLSTATE {state or 'unknown'}"
    for states, error, advice in _MEANINGS:
        if state.startswith(states):
            return error(f"{place}: {condition}. {advice}")
    if isinstance(fault, asyncpg.PostgresConnectionError):
        return errors.StoreUnreachable(f"{place}: {condition}. Check that the server runs, then try again.")
    return errors.StoreError(f"{place}: {condition}. Look at the server's log.")
