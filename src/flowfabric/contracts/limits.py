"""Size, count and time limits for commands. Each constant's name includes its unit."""

from typing import Final

from flowfabric.util import constants

SAFE_INTEGER_MAX = 2**53 - 1
U32_MAX = 2**32 - 1
U64_MAX = 2**64 - 1
I32_MIN, I32_MAX = -(2**31), 2**31 - 1
U16_MAX = 2**16 - 1

NAME_CHARS_MAX = 256
TEXT_CHARS_MAX = 4096
JSON_CHARS_MAX = 65_536
LANE_BYTES_MAX = 64

PAYLOAD_BYTES_MAX = 1024 * 1024
RESULT_BYTES_MAX = 1024 * 1024
SIGNAL_BYTES_MAX = 256 * 1024
ARGUMENTS_CHARS_MAX = 200_000
FRAME_BYTES_MAX = 65_536
NOTES_BYTES_MAX = 65_536
TRACEBACK_BYTES_MAX = 16 * 1024
JOURNAL_BYTES_MAX = 1024 * 1024

TAGS_MAX = 64
TAG_VALUE_CHARS_MAX = 1024

PRIORITY_MIN, PRIORITY_MAX = 0, constants.PRIORITY_MAX

LEASE_TTL_MS_MAX = 24 * 3_600_000
GRANT_TTL_MS_MAX = 60_000
STAY_MS_MAX = 2_000
LEASE_HISTORY_GRACE_MS = 60_000
ENCODINGS_MAX = 16
JOURNAL_FORMATS_MAX = 64
CLAIM_BATCH_MAX = 256

WORKER_TTL_MS = 60_000
LANES_PER_WORKER_MAX = 1_000
KINDS_PER_WORKER_MAX = 10_000
REGISTERED_NAMES_BYTES_MAX = 2_400
WORKER_CURSOR_CHARS_MAX = 1_024

CAPS_MAX_TOKENS = 256
CAPS_MAX_BYTES = 4096
CATEGORIES_MAX = 256

DAY_MS = 86_400_000
RETENTION_MS = constants.DEFAULT_RETENTION_DAYS * DAY_MS
FAILED_RETENTION_MS = constants.DEFAULT_FAILED_RETENTION_DAYS * DAY_MS
IDLE_FLOW_RETENTION_MS = 30 * DAY_MS
"""The minimum time for which an unsealed flow is retained after its last activity.

This applies to flows that were made with ``create_flow`` and can still accept members.
"""
TALLY_RETENTION_MS = 31 * DAY_MS
BUDGET_PERIOD_MS_MIN = 1_000
LEDGERS_JOINED_EVERY_MS = DAY_MS
OPERATOR_LOG_RETENTION_MS = 400 * DAY_MS
IDEMPOTENCY_WINDOW_MS = constants.DEFAULT_KEY_WINDOW_DAYS * DAY_MS
# The customary value of a signal's ``dedup_ttl_ms``. It is not a default: if a command omits that field, the
# signal's idempotency key stays valid for as long as the execution is stored.
SIGNAL_DEDUP_TTL_MS = DAY_MS
SUSPEND_DEDUP_MS_MAX = 7 * DAY_MS
SUSPEND_DEDUP_SLACK_MS = 60_000
SUSPEND_PAST_TOLERANCE_MS = 600_000

SIGNALS_PER_EXECUTION_MAX = 10_000
PAYLOAD_SCHEMA_CHARS_MAX = 16_384
SIGNAL_STREAM_LENGTH = 1_000
DECLARED_SIGNALS_MAX = 64
APPROVERS_MAX = 100
CHOICES_MAX = 32
QUESTIONS_PAGE, QUESTIONS_PAGE_MAX = 50, 200
WAITPOINTS_PER_SUSPENSION_MAX = 64
CHILDREN_MAX = 10_000
CHILDREN_PER_COMMIT = 50
CHILD_DEPTH_MAX = 100
PLACES_MAX = 1_000
"""The maximum number of runs that hold one lock."""
FAILING_CALLS_MAX = 16
"""The maximum number of failing calls that a run lists."""
CONFIRMED_ENTRIES_MAX = 64
"""The maximum number of journal entries that a worker asks the store to confirm when it releases a lease."""

WAITING_CALLS_MAX = 20_000
"""The maximum number of steps, and of waits inside them, that a run lists for its clean-up."""
BRANCH_WAITS_MAX = 128
"""The maximum number of waits that a handler can have open at the same time.

Additional waits are queued, and are opened as earlier waits finish.
"""
AWAITED_EXECUTIONS_MAX = 1_000
"""The maximum number of executions that a handler can await at the same time, not counting its children."""
MAX_COMPOSITE_DEPTH: Final = 4

RETRIES_DEFAULT = 3
REPLAY_COUNT_MAX = 10
RECLAIM_COUNT_MAX = 100
GRANTED_RECLAIM_COUNT_MAX = 1_000
"""The default limit on how many times an execution can be reclaimed with a reclaim grant."""
STREAM_RETENTION_MAXLEN = 10_000
STREAM_READ_HARD_CAP: Final = 10_000
EARLIER_REQUESTS_MAX = 8
"""The number of earlier replies per operation that a record remembers, to deduplicate repeated requests.

Only replies to non-idempotent commands are remembered. A task never has more than this number of stream
frames in flight, so each frame is written exactly once, however many replies are lost.
"""
TAIL_BLOCK_MS_MAX = 30_000

FLOW_NODES_MAX = 10_000
EDGES_PER_NODE_MAX = 1_000
EDGES_PER_REQUEST_MAX = 1_000
MEMBERS_PER_REQUEST_MAX = 2_000
SUBMIT_BYTES_MAX = 8 * 1024 * 1024
GRAPH_WALK_MAX = 1_000

PAGE_ROWS_MAX = constants.PAGE_ROWS_MAX
POSITION_MAX = 1_000
"""The number at which a position stops counting the runs that are ahead."""
PENDING_WAITPOINTS_PAGE = 100
EVENT_CURSOR_CHARS_MAX = 64

SIGNALS_PAGE_MAX = 100
EXEC_CORE_FIELDS_MAX = 64
EXPIRED_LEASES_PAGE_MAX = 10_000

BUDGETS_PER_EXECUTION_MAX = 16
RESERVATIONS_MAX: Final = 1_000
"""The maximum number of reservations that one lease may hold in one budget ledger or cost record."""
DIMENSIONS_MAX = 64
USAGE_DEDUP_MS = DAY_MS
QUOTA_WINDOW_S_MAX = 31 * 86_400
QUOTA_REQUESTS_MAX = 1_000_000
QUOTA_JITTER_MS_MAX = 3_600_000
BUDGET_HOLD_MS_MAX: Final = 300_000
"""The longest hold of a budget, so that one wrong ``Retry-After`` does not stop all calls for long."""
