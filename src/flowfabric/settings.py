"""The settings of servers, workers and the other commands.

A flag takes precedence over an environment variable, which takes precedence over the settings file.

Settings are declared as data, from which the validation and the reference page are derived. One file can
serve every process of a deployment: each process reads the settings that apply to it, ignores those of other
processes, and rejects unknown keys.
"""

import os
import re
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from typing import Any, Final
lazy from pathlib import Path

import msgspec

from flowfabric.contracts.durations import GROUPED_NUMBER, parse_duration_ms
from flowfabric.errors import InvalidInput
from flowfabric.util import constants
from flowfabric.util.control_characters import refuse_control_characters
from flowfabric.util.spelling import similar_names
lazy from flowfabric.util.textfiles import read_toml

DEFAULT_URL: Final = constants.DEFAULT_URL
PORT_MAX: Final = 65_535
DIGITS_MAX: Final = 15
UNSET: Final = msgspec.UNSET
"""The sentinel for a setting that was not given, used where None is itself a meaningful value."""
INTERVAL_MS_MIN: Final = 100
"""The shortest interval that can be configured between two runs of a background duty."""


class Setting(msgspec.Struct, frozen=True, kw_only=True):
    """The declaration of one setting."""

    name: str
    """The setting's key in the settings file.

    If the setting has a flag, the flag is this name with hyphens instead of underscores.
    """
    variable: str
    summary: str
    read: Callable[[str], Any]
    """The function that parses the setting's text, or raises ``ValueError`` with the expected format."""
    default: Any = None
    default_shown: str | None = None
    """The default as the reference page shows it, if that differs from ``default``."""
    alias: str | None = None
    """An alternative environment variable. ``variable`` takes precedence over it."""
    has_flag: bool = False
    may_be_empty: bool = False
    """Whether an empty string is a valid value, rather than a way to leave the setting unset."""
    rejects_empty: bool = False
    """Whether an empty string is an error, rather than a way to leave the setting unset.

    This is true for settings whose default, if used by accident, could allow unintended access, or lose or
    move data.
    """

    @property
    def flag(self) -> str:
        """The setting's command-line flag."""
        return f"--{self.name.replace('_', '-')}"


# Parsers


def whole_number(text: str) -> int:
    """Parse a positive integer."""
    if not (text.isascii() and text.isdigit()) or len(text) > DIGITS_MAX or int(text) == 0:
        raise ValueError("a whole number above 0")
    return int(text)


def count(text: str) -> int:
    """Parse an integer that may be 0."""
    if not (text.isascii() and text.isdigit()) or len(text) > DIGITS_MAX:
        raise ValueError("a whole number, 0 or more")
    return int(text)


def switch(text: str) -> bool:
    """Parse a boolean: on, true or 1; off, false or 0."""
    words = {"1": True, "true": True, "on": True, "0": False, "false": False, "off": False}
    if text.lower() not in words:
        raise ValueError("on or off")
    return words[text.lower()]


def address(text: str) -> str:
    """Validate a ``host:port`` address."""
    host, colon, port = text.rpartition(":")
    if not (host and colon and port.isascii() and port.isdigit() and 0 <= int(port) <= PORT_MAX):
        raise ValueError("an address such as 127.0.0.1:9090")
    return text


def names(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of names."""
    parsed = tuple(part.strip() for part in text.split(",") if part.strip())
    if not parsed:
        raise ValueError("at least one name; separate several with commas")
    return parsed


def duration_ms(text: str) -> int:
    """Parse a duration, such as 30s, into milliseconds."""
    try:
        return parse_duration_ms(text)
    except ValueError:
        raise ValueError("a duration such as 500ms, 30s, 5m or 1h30m") from None


def positive_duration_ms(text: str) -> int:
    """Parse a duration other than zero into milliseconds."""
    if not (milliseconds := duration_ms(text)):
        raise ValueError("a duration above zero, such as 14m; leave it out for no limit")
    return milliseconds


def size_bytes(text: str) -> int:
    """Parse a size into bytes. ``512M`` and ``512MiB`` count in powers of 1024, and ``512MB`` of 1000."""
    match = re.fullmatch(r"([0-9]{1,15})b?|([0-9]{1,9}(?:\.[0-9]{1,9})?) ?([kmgt])(i?b?)", text.lower())
    size = 0
    if match is not None and match[1]:
        size = int(match[1])
    elif match is not None and not GROUPED_NUMBER.fullmatch(match[2]):
        size = int(float(match[2]) * (1_000 if match[4] == "b" else 1_024) ** " kmgt".index(match[3]))
    if not size:
        raise ValueError("a size above 0, such as 512MiB or 2GB, without thousands separators")
    return size


def retention_ms(text: str) -> int | None:
    """Parse a duration into milliseconds, or ``off`` into None."""
    return None if text == "off" else duration_ms(text)


def secret_hex(text: str) -> str:
    """Validate a secret made of an even number of hexadecimal digits. The error message omits the secret."""
    if len(text) % 2 or set(text.lower()) - set("0123456789abcdef"):
        raise ValueError("an even number of hexadecimal digits, ideally 64, as from `openssl rand -hex 32`")
    return text


def one_of(*words: str) -> Callable[[str], str]:
    """Return a parser that accepts only the given words, ignoring case."""

    def read(text: str) -> str:
        if text.lower() not in words:
            raise ValueError(f"one of {', '.join(words)}")
        return text.lower()

    return read


def interval_ms(unit_ms: int) -> Callable[[str], int | None]:
    """Return a parser for the interval of a background duty.

    The parser reads a whole number of units of ``unit_ms`` milliseconds. An interval of 0 disables the duty.
    """

    def read(text: str) -> int | None:
        if not (text.isascii() and text.isdigit()) or len(text) > DIGITS_MAX:
            raise ValueError("a whole number; 0 turns the duty off")
        return max(int(text) * unit_ms, INTERVAL_MS_MIN) if int(text) else None

    return read


# Settings


IGNORE_WARNINGS: Final = Setting(
    name="ignore_warnings",
    variable="FF_IGNORE_WARNINGS",
    read=names,
    summary="the codes of the [warnings](warnings.md) to silence, separated by commas",
)

COMMON: Final = (
    Setting(
        name="url",
        variable="FF_URL",
        rejects_empty=True,
        read=str,
        default_shown=DEFAULT_URL,
        summary="URL of the store, such as `sqlite:///work.db`, `postgresql://user@host/database` or "
        "`valkey://host:6379/0`; workers and clients may also use a server, such as `https://flows.example`",
        has_flag=True,
    ),
    Setting(
        name="namespace",
        variable="FF_NAMESPACE",
        rejects_empty=True,
        read=str,
        default_shown=constants.DEFAULT_NAMESPACE,
        summary="namespace that workers and the command line work in",
        has_flag=True,
    ),
    Setting(
        name="token",
        variable="FF_TOKEN",
        read=str,
        summary="API token of workers and clients, used when the URL points to a server",
    ),
    Setting(
        name="public_url",
        variable="FF_PUBLIC_URL",
        read=str,
        summary="the server's public URL, used in links that answer waitpoints; behind a proxy, its path is "
        "the web page's path prefix",
    ),
    Setting(
        name="retention",
        variable="FF_RETENTION",
        rejects_empty=True,
        read=retention_ms,
        default_shown=f"{constants.DEFAULT_RETENTION_DAYS}d, or a longer "
        "[declared period](../retention.md#declared-periods)",
        summary="how long to keep ended runs and flows, and the event log, such as `7d`, or `off`; "
        "[stored periods](../retention.md) replace it",
    ),
    Setting(
        name="failed_retention",
        variable="FF_FAILED_RETENTION",
        rejects_empty=True,
        read=retention_ms,
        default_shown=f"{constants.DEFAULT_FAILED_RETENTION_DAYS}d or a longer declared period, "
        "or `FF_RETENTION` if that is set",
        summary="how long to keep failed and expired runs and flows, such as `90d`, or `off`; stored periods "
        "replace it",
    ),
    Setting(
        name="waitpoint_hmac_secret",
        variable="FF_WAITPOINT_HMAC_SECRET",
        read=secret_hex,
        default_shown="a random secret, kept in the store",
        summary="secret of the first key that signs waitpoint tokens, as 64 hexadecimal digits",
    ),
    Setting(
        name="log_format",
        variable="FF_LOG_FORMAT",
        read=one_of(*constants.LOG_FORMATS),
        default=constants.DEFAULT_LOG_FORMAT,
        summary="log format: `text` or `json`",
        has_flag=True,
    ),
    Setting(
        name="log_level",
        variable="FF_LOG_LEVEL",
        read=one_of(*constants.LOG_LEVELS),
        default=constants.DEFAULT_LOG_LEVEL,
        summary="minimum log level: `debug`, `info`, `warning` or `error`",
        has_flag=True,
    ),
    Setting(
        name="traces",
        variable="FF_TRACES",
        read=switch,
        default=False,
        summary="export OpenTelemetry traces to `OTEL_EXPORTER_OTLP_ENDPOINT`",
    ),
    Setting(
        name="metrics_listen",
        variable="FF_METRICS_LISTEN_ADDR",
        read=address,
        default_shown="disabled",
        summary="serve `GET /metrics` on this separate address, such as `127.0.0.1:9464`",
        has_flag=True,
    ),
    IGNORE_WARNINGS,
)
"""The settings shared by servers and workers. Every other command reads those that it needs."""

SERVER: Final = (
    Setting(
        name="listen",
        variable="FF_LISTEN_ADDR",
        default=constants.DEFAULT_LISTEN_ADDRESS,
        read=address,
        summary="host and port to listen on",
        has_flag=True,
    ),
    Setting(
        name="tokens",
        variable="FF_TOKENS_FILE",
        rejects_empty=True,
        read=str,
        summary="TOML file of accepted API tokens, users and groups; reloaded when it changes, and on SIGHUP",
        has_flag=True,
    ),
    Setting(
        name="api_token",
        variable="FF_API_TOKEN",
        rejects_empty=True,
        read=str,
        summary="an additional API token with full access; set it in the environment, not on a command line",
    ),
    Setting(
        name="user_header",
        variable="FF_USER_HEADER",
        rejects_empty=True,
        read=str,
        summary="header in which a [proxy](../security.md#sign-in-through-a-proxy) names the user whom it "
        "has signed in, such as `X-Forwarded-Email`; needs `FF_PROXY_SECRET`",
    ),
    Setting(
        name="proxy_secret",
        variable="FF_PROXY_SECRET",
        rejects_empty=True,
        read=str,
        summary="secret of 32 characters or more that the proxy sends in `X-FlowFabric-Proxy-Secret`",
    ),
    Setting(
        name="groups_header",
        variable="FF_GROUPS_HEADER",
        rejects_empty=True,
        read=str,
        summary="header in which the proxy lists the user's groups, separated by commas",
    ),
    Setting(
        name="insecure",
        variable="FF_INSECURE",
        default=False,
        read=switch,
        summary="without API tokens, give other machines full access, also through a proxy",
        has_flag=True,
    ),
    Setting(
        name="allowed_hosts",
        variable="FF_ALLOWED_HOSTS",
        default=(),
        read=names,
        summary="comma-separated additional host names that a server without API tokens accepts; "
        "`*.example.com` allows subdomains, and `*` every name",
    ),
    Setting(
        name="cors_origins",
        variable="FF_CORS_ORIGINS",
        default=(),
        read=names,
        summary="comma-separated origins of web pages that may call the server (CORS)",
        may_be_empty=True,
    ),
    Setting(
        name="streams_max",
        variable="FF_MAX_CONCURRENT_STREAM_OPS",
        alias="FF_MAX_CONCURRENT_TAIL",
        default=64,
        read=whole_number,
        summary="maximum number of concurrent requests that read or wait for an attempt's frames",
    ),
    Setting(
        name="live_max",
        variable="FF_MAX_LIVE_STREAMS",
        default=256,
        read=whole_number,
        summary="maximum number of clients following live streams at once",
    ),
    Setting(
        name="requests_per_namespace_max",
        variable="FF_MAX_REQUESTS_PER_NAMESPACE",
        default=256,
        read=whole_number,
        summary="maximum number of concurrent requests per namespace, or per token that has no namespace",
    ),
    Setting(
        name="waits_per_namespace_max",
        variable="FF_MAX_WAITS_PER_NAMESPACE",
        default=512,
        read=whole_number,
        summary="maximum number of concurrent waiting requests and live streams per namespace, "
        "or per token that has no namespace",
    ),
    Setting(
        name="heartbeat_ms",
        variable="FF_HEARTBEAT_MS",
        default=15_000,
        read=whole_number,
        summary="how long a live stream may be idle before the server sends a heartbeat",
    ),
    Setting(
        name="send_timeout_ms",
        variable="FF_SEND_TIMEOUT_MS",
        default=30_000,
        read=whole_number,
        summary="how long the client of a live stream may take to receive a message",
    ),
    Setting(
        name="connections_max",
        variable="FF_MAX_CONNECTIONS",
        default=1_000,
        read=whole_number,
        summary="maximum number of concurrent connections and requests",
    ),
    Setting(
        name="metrics",
        variable="FF_METRICS",
        default=False,
        read=switch,
        summary="serve `GET /metrics` without authentication on the server's own address",
    ),
    Setting(
        name="access_log",
        variable="FF_ACCESS_LOG",
        default=False,
        read=switch,
        summary="log a line for each request",
    ),
    Setting(
        name="head_timeout_ms",
        variable="FF_HEAD_TIMEOUT_MS",
        default=10_000,
        read=whole_number,
        summary="how long a request's headers may take to arrive",
    ),
    Setting(
        name="body_timeout_ms",
        variable="FF_BODY_TIMEOUT_MS",
        default=30_000,
        read=whole_number,
        summary="how long a request's body may take to arrive",
    ),
    Setting(
        name="idle_timeout_ms",
        variable="FF_IDLE_TIMEOUT_MS",
        default=60_000,
        read=whole_number,
        summary="how long a connection may stay open between requests",
    ),
    Setting(
        name="shutdown_timeout_ms",
        variable="FF_SHUTDOWN_TIMEOUT_MS",
        default=15_000,
        read=whole_number,
        summary="how long requests may take to finish when the server shuts down",
    ),
    Setting(
        name="hmac_grace_ms",
        variable="FF_WAITPOINT_HMAC_GRACE_MS",
        default=constants.DEFAULT_HMAC_GRACE_MS,
        read=whole_number,
        summary="how long a signing key that was rotated out still verifies tokens",
    ),
)
"""The settings that apply only to servers."""

STRICT: Final = Setting(
    name="strict",
    variable="FF_STRICT",
    read=switch,
    default_shown="on",
    summary="hold a run back if its handler breaks the contract, unless the app or the handler sets `strict`",
)

WORKER: Final = (
    STRICT,
    Setting(
        name="lanes",
        variable="FF_WORKER_LANES",
        read=names,
        default_shown="the handlers' lanes",
        summary="comma-separated lanes to claim from",
        has_flag=True,
    ),
    Setting(
        name="concurrency",
        variable="FF_WORKER_CONCURRENCY",
        read=whole_number,
        default_shown=str(constants.DEFAULT_CONCURRENCY),
        summary="maximum number of handlers running at once",
        has_flag=True,
    ),
    Setting(
        name="processes",
        variable="FF_WORKER_PROCESSES",
        read=whole_number,
        default_shown="one per CPU core",
        summary="size of the process pool for handlers and steps with `process=True`",
        has_flag=True,
    ),
    Setting(
        name="capabilities",
        variable="FF_WORKER_CAPABILITIES",
        read=names,
        summary="comma-separated capabilities that this worker has",
        has_flag=True,
    ),
    Setting(
        name="worker_id",
        variable="FF_WORKER_ID",
        read=str,
        default_shown=constants.DEFAULT_WORKER_ID,
        summary="logical name, shared by interchangeable workers",
        has_flag=True,
    ),
    Setting(
        name="lease_ttl",
        variable="FF_LEASE_TTL",
        read=duration_ms,
        default_shown=f"{constants.DEFAULT_LEASE_TTL_S}s",
        summary="how long a lease lasts if the worker stops renewing it",
        has_flag=True,
    ),
    Setting(
        name="drain_timeout",
        variable="FF_DRAIN_TIMEOUT",
        read=duration_ms,
        default_shown=f"{constants.DEFAULT_DRAIN_TIMEOUT_S}s",
        summary="how long running handlers may take to finish when the worker shuts down",
        has_flag=True,
    ),
    Setting(
        name="health_listen",
        variable="FF_HEALTH_LISTEN_ADDR",
        read=address,
        default_shown="disabled",
        summary="serve `GET /healthz` and `GET /readyz` on this address, such as `127.0.0.1:9465`",
        has_flag=True,
    ),
    Setting(
        name="max_runs",
        variable="FF_MAX_RUNS",
        read=whole_number,
        default_shown="no limit",
        summary="number of runs to claim before the worker drains and exits with 75",
        has_flag=True,
    ),
    Setting(
        name="max_memory",
        variable="FF_MAX_MEMORY",
        read=size_bytes,
        default_shown="no limit",
        summary="resident size, such as `512MiB`, above which the worker drains and exits with 75",
        has_flag=True,
    ),
    Setting(
        name="max_process_runs",
        variable="FF_MAX_PROCESS_RUNS",
        read=whole_number,
        default_shown="no limit",
        summary="number of calls after which a process of the pool is replaced",
        has_flag=True,
    ),
    Setting(
        name="max_idle",
        variable="FF_MAX_IDLE",
        read=duration_ms,
        default_shown="no limit",
        summary="time without a run after which the worker exits with 0; `0s` works off what is due",
        has_flag=True,
    ),
    Setting(
        name="max_time",
        variable="FF_MAX_TIME",
        read=positive_duration_ms,
        default_shown="no limit",
        summary="time after which the worker drains and exits with 0",
        has_flag=True,
    ),
    Setting(
        name="journal_cache_mb",
        variable="FF_JOURNAL_CACHE_MB",
        read=count,
        default_shown=str(constants.DEFAULT_JOURNAL_CACHE_MB),
        summary="memory in MiB for the journals of long runs; 0 turns off this cache and resident handlers",
    ),
    Setting(
        name="journal_cache_min_entries",
        variable="FF_JOURNAL_CACHE_MIN_ENTRIES",
        read=count,
        default_shown=str(constants.DEFAULT_JOURNAL_CACHE_MIN_ENTRIES),
        summary="number of journal entries from which a run counts as long",
    ),
    Setting(
        name="resident_runs",
        variable="FF_RESIDENT_RUNS",
        read=count,
        default_shown=str(constants.DEFAULT_RESIDENT_RUNS),
        summary="maximum number of long runs whose handlers stay in memory while they wait; 0 for none",
    ),
    Setting(
        name="resident_idle",
        variable="FF_RESIDENT_IDLE",
        read=duration_ms,
        default_shown=f"{constants.DEFAULT_RESIDENT_IDLE_S // 60}m",
        summary="how long a waiting handler stays in memory",
    ),
)
"""The settings that apply only to workers."""

MS: Final = 1
SECOND: Final = 1_000

INTERVALS: Final = {
    "FF_LEASE_EXPIRY_INTERVAL_MS": (MS, ("lease_expiry",)),
    "FF_DELAYED_PROMOTER_INTERVAL_MS": (MS, ("delayed_promoter",)),
    "FF_ATTEMPT_TIMEOUT_INTERVAL_S": (SECOND, ("attempt_timeout",)),
    "FF_EXECUTION_DEADLINE_INTERVAL_S": (SECOND, ("execution_deadline",)),
    "FF_SUSPENSION_TIMEOUT_INTERVAL_S": (SECOND, ("suspension_timeout",)),
    "FF_PENDING_WP_EXPIRY_INTERVAL_S": (SECOND, ("pending_wp_expiry",)),
    "FF_RETENTION_TRIMMER_INTERVAL_S": (
        SECOND,
        (
            "retention_trimmer",
            "retention_trimmer_failed",
            "retention_trimmer_own_date",
            "retention_trimmer_flows",
            "retention_trimmer_failed_flows",
            "retention_trimmer_flows_own_date",
            "retention_rechecks",
            "retention_backfill",
            "event_log_trimmer",
        ),
    ),
    "FF_BUDGET_RESET_INTERVAL_S": (SECOND, ("budget_reset",)),
    "FF_QUOTA_RECONCILER_INTERVAL_S": (SECOND, ("quota_reconciler",)),
    "FF_UNBLOCK_INTERVAL_S": (SECOND, ("unblock",)),
    "FF_DEPENDENCY_RECONCILER_INTERVAL_S": (SECOND, ("message_delivery",)),
    "FF_CANCEL_RECONCILER_INTERVAL_S": (SECOND, ("flow_cancellation",)),
}
"""The environment variables that set the maximum interval between runs of background duties.

Each variable maps to its unit in milliseconds and the names of the duties that it applies to.
"""


DUTIES: Final = tuple(
    Setting(
        name=variable.removeprefix("FF_").lower(),
        variable=variable,
        read=interval_ms(unit_ms),
        default=UNSET,
        default_shown="see below",
        summary=f"maximum interval between runs of {', '.join(f'`{duty}`' for duty in duties)}; 0 disables",
    )
    for variable, (unit_ms, duties) in INTERVALS.items()
)
"""The settings for the intervals of a server's background duties."""

EVERYTHING: Final = (*COMMON, *SERVER, *WORKER, *DUTIES)

MUST_NOT_BE_EMPTY: Final = frozenset(
    {"FF_CONFIG", *(setting.variable for setting in EVERYTHING if setting.rejects_empty)}
)
"""The environment variables that must not be empty if they are set."""

OTHERS: Final = {
    "FF_CONFIG": "The settings file, which every command reads. `--config` overrides it.",
    "FF_DEBUG": "If set, the command line prints a traceback with every error.",
    "FF_EVENT_LOOP": (
        "If `selector`, `worker`, `dev`, `check` and `debug` run handlers on asyncio's selector loop, "
        "which psycopg's async connections need on Windows."
    ),
    "DJANGO_SETTINGS_MODULE": "If set, commands that take an app and pool processes set Django up first.",
    "SSL_CERT_FILE": "The file of trusted certificates, which `http_client` reads as httpx does.",
    "SSL_CERT_DIR": "The same for a folder of certificates.",
    "PYTHONHASHSEED": "If set, `worker` and `debug` use it instead of the store's hash seed.",
    "PGUSER": "PostgreSQL's user, if the URL has none.",
    "PGPASSWORD": "PostgreSQL's password, if the URL has none.",
    "PGDATABASE": "PostgreSQL's database, if the URL has none.",
    "PGPORT": "PostgreSQL's port, if the URL has none.",
    "PGPASSFILE": "PostgreSQL's password file, if the URL has no `passfile`. Default: `~/.pgpass`.",
    "APPDATA": "On Windows, its folder `postgresql` has the default `pgpass.conf` and certificates.",
    "FF_BENCH_CASES": "A regular expression for the cases that `bench breadth` measures. Default: all.",
    "FF_BENCH_DIR": "The folder in which benchmarks create their databases. Default: the temporary folder.",
    "FF_BENCH_HISTORY": (
        "The number of waiting runs, and of ended runs, that `bench growth` uses. Default: 1000000."
    ),
}
"""The environment variables that FlowFabric reads in addition to the server and worker settings."""

_ONE_URL: Final = "Use `FF_URL`, which describes any store in a single URL."
_NO_DRIFT: Final = (
    "Not needed: derived data is updated in the same commit as its source records, so it cannot drift."
)

_BY_MESSAGE: Final = "Cancellation is delivered as a message; see `FF_DEPENDENCY_RECONCILER_INTERVAL_S`."

REPLACED: Final = {
    "FF_BACKEND": _ONE_URL,
    "FF_HOST": _ONE_URL,
    "FF_PORT": _ONE_URL,
    "FF_TLS": "Use `valkeys://` or `?sslmode=verify-full` in `FF_URL`.",
    "FF_CLUSTER": "Use `valkey+cluster://` in `FF_URL`.",
    "FF_POSTGRES_URL": _ONE_URL,
    "FF_POSTGRES_POOL_SIZE": "Add `?connections=10` to `FF_URL`.",
    "FF_SQLITE_PATH": _ONE_URL,
    "FF_SQLITE_POOL_SIZE": (
        "Not needed: all writes use a single connection, which commits commands in batches."
    ),
    "FF_DEV_MODE": "Not needed: SQLite gives the same guarantees as the other stores.",
    "FF_LANES": (
        "Not needed: background duties cover every lane. `FF_WORKER_LANES` sets the lanes that a worker uses."
    ),
    "FF_FLOW_PARTITIONS": (
        "Fixed at 256, because each id contains its partition number. Only Valkey uses partitions."
    ),
    "FF_BUDGET_PARTITIONS": "Not configurable: a budget's partition is derived from its id.",
    "FF_QUOTA_PARTITIONS": "Not configurable: a quota policy's partition is derived from its id.",
    "FF_FORCE_LUA_RELOAD": (
        "Not needed: the Valkey function library is reloaded automatically when it "
        "differs from the expected version."
    ),
    "FF_SENTRY_DSN": "Initialise Sentry's SDK in your app; see `flowfabric docs monitoring#sentry`.",
    "FF_SENTRY_ENVIRONMENT": "See `FF_SENTRY_DSN`.",
    "FF_SENTRY_RELEASE": "See `FF_SENTRY_DSN`.",
    "FF_BACKEND_ACCEPT_UNREADY": "Not supported: a server that cannot reach its store does not start.",
    "FF_ENV": "Not needed: FlowFabric behaves the same in every environment.",
    "RUST_LOG": "Use `FF_LOG_LEVEL`.",
    "FF_INDEX_RECONCILER_INTERVAL_S": _NO_DRIFT,
    "FF_BUDGET_RECONCILER_INTERVAL_S": _NO_DRIFT,
    "FF_FLOW_PROJECTOR_INTERVAL_S": _NO_DRIFT,
    "FF_EDGE_CANCEL_DISPATCHER_INTERVAL_S": _BY_MESSAGE,
    "FF_EDGE_CANCEL_RECONCILER_INTERVAL_S": _BY_MESSAGE,
}
"""The environment variables that similar engines use and FlowFabric ignores.

Each variable maps to advice on how to configure FlowFabric instead.
"""

CHOOSES_THE_STORE: Final = ("FF_BACKEND", "FF_HOST", "FF_POSTGRES_URL", "FF_SQLITE_PATH")
"""The environment variables that select a store in similar engines, and that FlowFabric ignores.

If one of them is set and no URL is given, the user evidently does not intend to use the default store.
"""


# Loading settings


def read_values(
    settings: Iterable[Setting],
    flags: Mapping[str, Any],
    environment: Mapping[str, str],
    file: Mapping[str, str],
) -> dict[str, Any]:
    """Return each setting's value from the first source that has it: flag, variable, file or default."""
    return {setting.name: _value_of(setting, flags, environment, file) for setting in settings}


def ignored_warnings() -> tuple[str, ...]:
    """Return the codes that the environment silences."""
    return tuple(_value_of(IGNORE_WARNINGS, {}, os.environ, {}) or ())


def _value_of(
    setting: Setting, flags: Mapping[str, Any], environment: Mapping[str, str], file: Mapping[str, str]
) -> Any:
    flag_value = flags.get(setting.name)
    if flag_value is not None and not isinstance(flag_value, str):
        return flag_value
    for source, text, rejects_empty in (
        (setting.flag, flag_value, True),
        (setting.variable, environment.get(setting.variable), setting.rejects_empty),
        (setting.alias or "", environment.get(setting.alias or ""), setting.rejects_empty),
        (f"{setting.name} in the settings file", file.get(setting.name), setting.rejects_empty),
    ):
        if text is None:
            continue
        if text.strip() or setting.may_be_empty:
            refuse_control_characters(text.strip(), source)
            try:
                return setting.read(text.strip())
            except ValueError as error:
                shown = None if setting.read is secret_hex else repr(text.strip())
                raise InvalidInput(field=source, value=shown, rule=f"must be {error}") from error
        if rejects_empty:
            raise empty_setting_error(source)
    return setting.default


def empty_setting_error(source: str) -> InvalidInput:
    """Return the error for a setting that is set but empty."""
    message = f"{source} is set but empty. Give it a value, or remove it."
    return InvalidInput(message, field=source, rule="not empty")


def variable(name: str) -> str | None:
    """Return an environment variable without surrounding whitespace, or None if it is unset or blank.

    Raises:
        InvalidInput: the variable is blank, and is listed in ``MUST_NOT_BE_EMPTY``.
    """
    text = os.environ.get(name)
    if text is not None and not text.strip() and name in MUST_NOT_BE_EMPTY:
        raise empty_setting_error(name)
    return None if text is None else text.strip() or None


def read_file(path: Path | None) -> dict[str, str]:
    """Return a TOML settings file's values as strings by setting name, or ``{}`` if ``path`` is None.

    Raises:
        InvalidInput: the file is missing, is not valid TOML, or has a key that is not a setting.
    """
    if path is None:
        return {}
    file = read_toml(path)
    known = {setting.name for setting in EVERYTHING}
    unknown = sorted(file.keys() - known)
    if unknown:
        similar = similar_names(unknown[0], known)
        hint = f"; did you mean {similar[0]}?" if similar else "; see `flowfabric docs configuration`"
        raise InvalidInput(field=f"config {path}", value=unknown[0], rule=f"a setting that exists{hint}")
    for name, value in file.items():
        if any(isinstance(part, (dict, list)) for part in (value if isinstance(value, list) else [value])):
            raise InvalidInput(field=f"config {path}", value=name, rule="a plain value, or a list of them")
    return {name: _as_text(value) for name, value in file.items()}


def _as_text(value: object) -> str:
    if isinstance(value, list):
        return ",".join(map(str, value))
    return str(value).lower() if isinstance(value, bool) else str(value)


def fill_environment(file: Mapping[str, str], environment: MutableMapping[str, str]) -> None:
    """Copy the settings file's values into the environment variables that are not set yet.

    This makes the values available to code that reads only the environment.
    """
    for setting in EVERYTHING:
        text = environment.get(setting.variable)
        # A variable that must not be empty stays empty, so that its reader refuses it.
        is_set = text is not None and (text.strip() or setting.rejects_empty or setting.may_be_empty)
        if setting.name in file and not is_set:
            environment[setting.variable] = file[setting.name]


def require_chosen_store(environment: Mapping[str, str], url: str | None) -> None:
    """Raise ``InvalidInput`` if the user tried to select a store with a variable that FlowFabric ignores.

    That is the case if a variable such as ``FF_HOST`` is set, but no store URL is given.
    """
    for name in CHOOSES_THE_STORE:
        if environment.get(name) and not url:
            raise InvalidInput(field=name, rule=f"a variable that is read. {REPLACED[name]}")


def unread_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that look like settings but are not read, each with advice."""
    known = {setting.variable for setting in EVERYTHING} | OTHERS.keys()
    known |= {setting.alias for setting in EVERYTHING if setting.alias is not None}
    advice = {}
    for name in sorted(environment):
        if name in REPLACED:
            advice[name] = REPLACED[name]
        elif name.startswith("FF_") and name not in known:
            similar = similar_names(name, known)
            advice[name] = f"Did you mean {similar[0]}?" if similar else "There is no such setting."
    return advice


def intervals_of(values: Mapping[str, Any]) -> dict[str, int | None]:
    """Return the configured intervals in milliseconds, keyed by duty name.

    None means that a duty is disabled.
    """
    return {
        duty: value
        for variable, (_, duties) in INTERVALS.items()
        for value in [values[variable.removeprefix("FF_").lower()]]
        for duty in duties
        if value is not UNSET
    }
