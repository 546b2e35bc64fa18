"""The codes of the warnings about a user's code or configuration. A released code never changes."""

from enum import Enum, unique
from typing import Final


@unique
class Code(Enum):
    """A kind of warning. Users see its name in lower case, and the reference page shows its value."""

    # Values
    STEP_TYPE_LOST = "A step without a return type gives back another value, such as a dict for a dataclass."
    INPUT_TYPE_LOST = "A parameter without a type gets another value, such as a dict for a dataclass."
    RESULT_UNVALIDATED = "A result does not fit its return type, and is stored as it was returned."
    VALUE_CHANGED = "A part of a value is decoded as another class, or without one of its settings."
    VALUE_NOT_RECORDED = "A computed argument or an agent's output cannot be recorded, and may differ later."
    ARGUMENT_CHANGED = "A step has changed its arguments or its handler's variables, which a re-run lacks."
    ERROR_DATA_LOST = "A step's exception is stored without some of its attributes."
    INPUT_IGNORED = "A run has a stored input, but its handler takes none."
    VARIABLE_NOT_CARRIED = "A carried context variable does not reach a pool process."

    # Steps and waits
    SLOT_KEPT = "A waiting run has kept its slot for ten seconds, only for tasks that are in no step."
    RERUN_SLOW = "A handler with a long journal keeps running again from the top after its waits."
    TASK_DUPLICATED = "A re-run starts an asyncio task whose predecessor is still running."
    RACE_HIDES_FAILURE = "A race waits for a signal without a timeout, and its other branches have failed."
    ITEM_REPEATED = "A retry has run a further item of the failed step again, because its values differ."
    OPTIONS_IGNORED = "A child, a wait or a group ignores the options of `with_options`."
    STEP_SKIPPED = "Without strictness, a new call runs although the code has not reached a recorded step."
    STEPS_UNREACHED = "A run completes without having reached some recorded steps."
    STEP_OVERRAN = "A step could not be stopped at its time limit."
    STEP_BLOCKS_LOOP = "A plain function that is a step of an async handler has held up the event loop."
    LOOP_BLOCKED = "Code has blocked a worker's event loop for seconds."
    WORK_OUTSIDE_STEP = "A run is suspended while code outside steps is busy, so that code starts again."
    INTERRUPT_SWALLOWED = "A handler has caught the interrupt that should have stopped it."
    SIGNALS_UNREAD = "A run has completed without reading signals that it accepted."
    QUESTION_VARIES = "A waived or older run uses an answer although its question keeps changing."
    USAGE_UNKNOWN = "A paid call's usage is missing or cannot be read."
    COOKIE_NOT_RECORDED = "A response to `http_client` has set a cookie, which a re-run lacks."
    MCP_CLIENT_FRAGILE = "One failed request can end an MCP session over HTTP that other runs share."
    SESSION_HELD = "A step starts while its Flask handler's own session holds a database connection."
    SESSION_UNSAVED = "A Flask handler's own session ends with changes that were not committed."

    # Endings
    STEP_AFTER_END = "A step has succeeded after its run was cancelled or had expired, and is not recorded."
    SHIELDED_STEP_NOT_UNDONE = "A shielded step was interrupted, or its run stopped before its registration."
    CANCELLED_STEP_KEPT = "A run completes without undoing a cancelled step, as after a sibling's failure."
    CLEANUP_SKIPPABLE = "Clean-up inside a step in a race, or after the run's end, can be skipped."
    CLEANUP_BEFORE_RETRY = "Clean-up has run before a retry, and does not run again after it."
    COMPENSATION_IN_DOUBT = "Without strictness, a compensation runs after a task group that was cut short."
    COMPENSATION_UNCHECKED = "A new compensation follows a step that ran before the input was corrected."
    STOP_TOO_SLOW = "A cancelled handler has taken longer than its lease to stop."

    # Configuration
    CRON_BOTH_DAYS = "A `Cron` restricts both day fields, and so runs when either matches."
    SCHEDULE_TIME_DROPPED = "A schedule's `catch_up` has dropped a due time."
    LOCK_COMPUTED_LATE = "A worker computes the lock of a run by name, so later runs may overtake that run."
    LIMIT_LIFTED = "A submission's `timeout_policy` removes a limit of its handler."
    SETTING_IGNORED = "An option of the app, an environment variable or a password file has no effect."
    RETENTION_SHORTER = "No periods are stored, and a process removes runs earlier than a live worker would."
    QUEUE_UNDECLARED = "A task of Django or Celery is sent to a queue that workers may not serve."
    DEFAULT_STORE_USED = "A Celery app's tasks go into the default file, because no store is set."
    DECLARATION_REJECTED = "The store has refused a handler's declaration."
    EARLIER_WORKER_RUNNING = "In a notebook, an earlier app still has a worker on the same store."
    SIMULATION_BLOCKED = "Another thread waits for a simulation whose event loop is blocked."
    LOGIN_REFUSED = "The store refuses further logins, so calls share the open connections."
    HASH_SEED_UNUSED = "A worker cannot use its store's hash seed."
    PLATFORM_UNSUPPORTED = "This Python, event loop or AnyIO is untested, or a hook does not work with it."
    VERSION_OUTDATED = "SQLite or Valkey has a known defect, or a client is older than its server."
    STORAGE_UNSAFE = "The store's disk or file system may lose commits."
    TRAFFIC_UNENCRYPTED = "A connection to another host can be intercepted."
    SERVER_OPEN = "A server accepts requests without a token."
    TOKEN_EXPIRED = "A configured API token has expired."  # noqa: S105 - a description

    def __str__(self) -> str:
        return self.name.lower()


PER_RUN: Final = frozenset(
    {
        Code.STEP_SKIPPED,
        Code.STEPS_UNREACHED,
        Code.STEP_OVERRAN,
        Code.SIGNALS_UNREAD,
        Code.COMPENSATION_IN_DOUBT,
        Code.COMPENSATION_UNCHECKED,
        Code.STOP_TOO_SLOW,
        Code.STEP_AFTER_END,
        Code.SHIELDED_STEP_NOT_UNDONE,
        Code.CANCELLED_STEP_KEPT,
        Code.RACE_HIDES_FAILURE,
        Code.SCHEDULE_TIME_DROPPED,
    }
)
"""The warnings that may call for action on one run or due time, and are therefore logged for each."""
