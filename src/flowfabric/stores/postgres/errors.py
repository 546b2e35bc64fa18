"""Translation of PostgreSQL and asyncpg errors to FlowFabric errors.

The original messages are never included: the server's messages can quote data, and the driver's messages can
quote the URL with its password. A translated error gives only the condition name and the SQLSTATE; the
details are in the server's log.
"""

import ssl
from typing import Final

import asyncpg

from flowfabric import errors
lazy from flowfabric.stores.postgres.parameters import Link
lazy from flowfabric.stores.postgres.settings import Settings

RETRYABLE_STATES: Final = ("40001", "40P01")
"""The SQLSTATEs of a serialisation failure and a deadlock, after which a statement is safe to retry."""

DRIVER_ERRORS: Final = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError)
"""The exceptions that asyncpg calls can raise. ``OSError`` includes ``TimeoutError``."""

_RESETS: Final = (
    ConnectionError,
    ssl.SSLError,
    asyncpg.PostgresConnectionError,
    asyncpg.AdminShutdownError,
    asyncpg.CrashShutdownError,
    asyncpg.IdleSessionTimeoutError,
    # The driver has read the server's farewell, but has not yet seen the connection close.
    asyncpg.InternalClientError,
)
"""The exceptions of a statement whose connection was ended by the server, a proxy or the network."""
_POOLER_TIMEOUTS: Final = ("query_timeout", "query_wait_timeout")

_SQLSTATE_ERRORS: Final[tuple[tuple[tuple[str, ...], type[errors.StoreError], str], ...]] = (
    (
        ("25006",),
        errors.StoreReadOnly,
        (
            "The server accepts no writes. It has become a standby, or has run out of space on its hosted "
            "service."
        ),
    ),
    (
        ("53000", "53200", "53300", "53400"),
        errors.StoreOverloaded,
        (
            "The server has no connections, memory or locks left. Raise its limits, or lower the "
            "`connections` option in the store URLs."
        ),
    ),
    (("28P01",), errors.StoreUnusable, "Check user and password."),
    (("53100",), errors.StoreFull, "Free space on the server's disk, then try again."),
    (
        ("0A", "22023", "28", "3D", "3F", "42501", "42704", "42883", "42P01", "57P04"),
        errors.StoreUnusable,
        "Check the role's rights, and the names of the database and the schema.",
    ),
    (
        ("22", "54"),
        errors.StoreRejected,
        "A value is too long or has an unsupported form. Nothing was written.",
    ),
    (
        ("58030",),
        errors.StoreUnreachable,
        "The server cannot read or write its disk. Check the disk, and have a backup ready.",
    ),
    (
        ("55P03",),
        errors.StoreTimeout,
        (
            "Waiting for a lock timed out. Retry with the same request id; pg_stat_activity shows which "
            "session holds the lock."
        ),
    ),
    (
        ("57014", "25P03", "25P04", *RETRYABLE_STATES),
        errors.StoreTimeout,
        "The server may have acted on the request, so repeat the request with the same request id.",
    ),
    (("08", "57P"), errors.StoreUnreachable, "Check that the server is running, then try again."),
    (
        ("XX001", "XX002", "23", "58P01"),
        errors.StoreCorrupt,
        "The tables are corrupt or inconsistent. Restore a backup.",
    ),
)
"""The error type and advice for each SQLSTATE or SQLSTATE prefix. The first match wins."""

_TLS_REQUIRED: Final = ("SSL required", "SSL connection is required", "connection is insecure")
_NO_RULE_WITHOUT_TLS: Final = ("no encryption", "SSL off")
_USE_TLS: Final = "Add sslmode=verify-full or sslmode=require to the URL to use TLS."
_LOGIN_PHRASES: Final[tuple[tuple[tuple[str, ...], type[errors.StoreError], str], ...]] = (
    (
        ("rejected SSL upgrade", "during SSL exchange"),
        errors.StoreUnusable,
        "offers no TLS, but sslmode, sslrootcert or channel_binding requires it. Enable TLS on the server.",
    ),
    (
        ("root certificate file",),
        errors.StoreUnusable,
        "needs a root certificate to verify its TLS certificate. Provide one with ?sslrootcert=.",
    ),
    (
        ("client certificate", "certificate authentication"),
        errors.StoreUnusable,
        "requires a valid TLS client certificate for this user. Provide it with ?sslcert= and ?sslkey=.",
    ),
    (
        _TLS_REQUIRED,
        errors.StoreUnusable,
        f"refuses connections without TLS. {_USE_TLS}",
    ),
    (
        _NO_RULE_WITHOUT_TLS,
        errors.StoreUnusable,
        f"has no pg_hba.conf entry that allows this host, user and database without TLS. {_USE_TLS}",
    ),
    # A pooler reports all of the following errors with the SQLSTATE of a protocol violation.
    (
        ("authentication failed", "no such user"),
        errors.StoreUnusable,
        "refuses the login. Check user and password.",
    ),
    (
        ("no such database",),
        errors.StoreUnusable,
        "is not a database that the pooler knows. Check the database name.",
    ),
    (
        ("no more connections allowed",),
        errors.StoreOverloaded,
        (
            "is behind a pooler with no connection left. Raise the pooler's limits, or lower the "
            "`connections` option in the store URLs."
        ),
    ),
)
"""The error type and advice for login failures, looked up by a phrase in the server's message.

The SQLSTATE of these failures does not identify their cause.
"""


def is_retryable(error: BaseException) -> bool:
    """Return whether the error is a serialisation failure or a deadlock, which is safe to retry."""
    return getattr(error, "sqlstate", None) in RETRYABLE_STATES


def is_reset(error: BaseException) -> bool:
    """Return whether a statement's connection was ended, and not because the statement took too long."""
    if not isinstance(error, _RESETS) or any(timeout in str(error) for timeout in _POOLER_TIMEOUTS):
        return False
    return error.__cause__ is None or is_reset(error.__cause__)


def is_wrong_password(error: BaseException) -> bool:
    """Return whether a server or a pooler has refused a login that another password might pass."""
    is_refused = isinstance(error, asyncpg.InvalidAuthorizationSpecificationError)
    return is_refused or "authentication failed" in str(error)


def store_error(error: BaseException, label: str) -> errors.StoreError:
    """Translate a driver exception to a ``StoreError``.

    Args:
        error: an instance of one of ``DRIVER_ERRORS``.
        label: the name of the database to show in the message.
    """
    if isinstance(error, TimeoutError):
        return errors.StoreTimeout(
            f"{label} did not answer in time. It may have acted on the request, so repeat the request with "
            "the same request id."
        )
    if isinstance(error, asyncpg.TargetServerAttributeNotMatched):
        return errors.StoreReadOnly(
            f"{label} accepts no writes because it is a standby. Connect to the primary. If this is a "
            "pooler, it may be reporting an outdated standby status: add ?pooler=on to the URL."
        )
    if type(error) is asyncpg.DataError:
        # A plain DataError means that the driver could not encode a value. Data errors reported by the server
        # are subclasses of DataError.
        return errors.StoreRejected(f"{label}: the driver could not encode a value ({type(error).__name__}).")
    if isinstance(error, asyncpg.PostgresError):
        return server_error(error, label)
    # All other driver errors come from broken connections.
    return errors.StoreUnreachable(
        f"{label} cannot be reached ({type(error).__name__}). Check the address, and that the server is "
        "running."
    )


def root_cause(error: BaseException) -> BaseException:
    """Return the exception that shows the real cause of a failed connection attempt.

    With ``sslmode=prefer``, the driver retries without TLS after any rejection. A server that requires TLS
    rejects the retry too, and that error hides the first.
    """
    first = error.__cause__
    demands_tls = any(phrase in str(error) for phrase in _TLS_REQUIRED + _NO_RULE_WITHOUT_TLS)
    return first if demands_tls and isinstance(first, asyncpg.PostgresError | ssl.SSLError) else error


def login_error(error: BaseException, settings: Settings, link: Link) -> errors.StoreError | None:
    """Translate a TLS, login or pooler error raised while connecting. Return None for other errors."""
    label = settings.label
    if isinstance(error, ssl.SSLCertVerificationError):
        return errors.StoreUnusable(
            f"{label} has a TLS certificate that is not trusted, or was issued for another host name "
            f"({error.verify_message}). Provide its root certificate with ?sslrootcert=, and use the host "
            "name in the certificate. sslmode=verify-full and channel_binding=require verify both."
        )
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError | ssl.SSLSyscallError):
        return errors.StoreUnreachable(
            f"{label} closed the connection during the TLS handshake. Check the port, then try again."
        )
    if isinstance(error, ssl.SSLError):
        return errors.StoreUnusable(
            f"{label} failed the TLS handshake ({error.reason}). Check sslnegotiation, the TLS versions, "
            "and whether the server asks for a client certificate (provide it with ?sslcert= and "
            "?sslkey=)."
        )
    # With TLS 1.3, a server that rejects the client certificate may just disconnect after the handshake.
    has_hung_up = isinstance(error, asyncpg.ConnectionDoesNotExistError | ConnectionResetError)
    if has_hung_up and link.sslmode in ("require", "verify-ca", "verify-full"):
        return errors.StoreUnreachable(
            f"{label} closed the connection before the login was complete. Check that the server is "
            "running, that a pooler can log in to it, that this port speaks TLS, and whether it asks for "
            "a client certificate (provide it with ?sslcert= and ?sslkey=)."
        )
    message = str(error)
    if "startup parameter" in message:
        advice = (
            "Remove `options` from the URL, and apply those settings with ALTER ROLE."
            if settings.pooler
            else "Add ?pooler=on to the URL, and &direct_url=… to receive notifications without the pooler."
        )
        return errors.StoreUnusable(
            f"{label} is reached through a pooler, which does not accept session settings. {advice}"
        )
    if not isinstance(error, asyncpg.InvalidPasswordError):
        for phrases, error_type, text in _LOGIN_PHRASES:
            if any(phrase in message for phrase in phrases):
                return error_type(f"{label} {text}")
    if isinstance(error, asyncpg.ClientConfigurationError):
        return errors.StoreUnusable(
            f"{label}: the driver refuses the connection's settings. Check the TLS options of the URL and "
            "the environment variables that begin with PG."
        )
    return None


def server_error(error: BaseException, label: str) -> errors.StoreError:
    """Translate an error reported by the server, through asyncpg or psycopg, by its SQLSTATE."""
    state = getattr(error, "sqlstate", None) or ""
    condition = f"{type(error).__name__}, SQLSTATE {state or 'unknown'}"
    for states, error_type, advice in _SQLSTATE_ERRORS:
        if state.startswith(states):
            return error_type(f"{label}: {condition}. {advice}")
    if isinstance(error, asyncpg.PostgresConnectionError):
        return errors.StoreUnreachable(
            f"{label}: {condition}. Check that the server is running, then try again."
        )
    return errors.StoreError(f"{label}: {condition}. See the server's log for details.")
