"""Choices and defaults that the command line's parser shares with the rest of the package.

This module imports nothing, so that ``flowfabric --help`` stays fast. Enums cannot be built from these
tuples without losing their static types, so ``tests/util/test_constants.py`` compares the two.
"""

# Choices

STATES = (
    "waiting",
    "delayed",
    "rate_limited",
    "waiting_children",
    "active",
    "suspended",
    "completed",
    "failed",
    "cancelled",
    "expired",
    "skipped",
)
"""The public states that a stored execution can have."""
EVENT_FAMILIES = ("completion", "lease", "signal", "tag", "execution", "operator", "budget")
ROLES = ("read", "submit", "worker", "signal", "operator", "admin")
"""The roles that an API token can have."""
LOG_FORMATS = ("text", "json")
LOG_LEVELS = ("debug", "info", "warning", "error")
OVERLAP_POLICIES = ("skip", "queue", "cancel", "allow")
CATCH_UP_POLICIES = ("latest", "none", "all")
HARD_LIMIT_POLICIES = ("deny", "pause", "cancel")
"""The values of ``OnHardLimit`` that the command line offers."""
FLOW_CANCELLATION_POLICIES = ("cancel_all", "cancel_pending", "cancel_flow_only")
"""The values of ``FlowCancellationPolicy`` that the command line offers."""

# Defaults

DEFAULT_URL = "sqlite:///flowfabric.db"
DEFAULT_NAMESPACE = "default"
DEFAULT_LANE = "default"
DEFAULT_LISTEN_ADDRESS = "127.0.0.1:9090"
DEFAULT_LOG_FORMAT = "text"
DEFAULT_LOG_LEVEL = "info"
DEFAULT_WORKER_ID = "worker"
DEFAULT_CONCURRENCY = 16
DEFAULT_LEASE_TTL_S = 30
DEFAULT_DRAIN_TIMEOUT_S = 30
DEFAULT_JOURNAL_CACHE_MB = 48
DEFAULT_JOURNAL_CACHE_MIN_ENTRIES = 32
DEFAULT_RESIDENT_RUNS = 1_000
DEFAULT_RESIDENT_IDLE_S = 600
DEFAULT_RETENTION_DAYS = 1
DEFAULT_FAILED_RETENTION_DAYS = 30
ORDINARY_PERIOD = ""
FAILED_PERIOD = "failed"
"""The names of the two retention periods, as they are stored."""
DEFAULT_KEY_WINDOW_DAYS = 1
"""How long an idempotency key still deduplicates submissions after its execution has ended."""
DEFAULT_HMAC_GRACE_MS = 86_400_000
"""How long a signing key can still be used to verify waitpoint tokens after it has been replaced."""

# Limits

PRIORITY_MAX = 9000
PAGE_ROWS_MAX = 1_000
FLOW_PARTITIONS = 256
