"""The exception hierarchy of FlowFabric. Each class has a stable error code.

A class's docstring is its default message: the problem, then the remedy. The code is the class
name in snake case, unless the class definition passes ``code=``.

    FlowFabricError
    ├── InvalidInput        the request is invalid; resending it cannot help
    ├── NotFound            the requested record does not exist
    ├── Conflict            the request conflicts with an existing record
    ├── StateRefusal        the current state does not allow the operation
    ├── Contention          a concurrent request won; the same request may succeed later (retryable)
    ├── LimitExceeded       a limit was reached
    ├── Unavailable         this deployment does not support the operation
    ├── RunEnded            an awaited run ended without success
    └── StoreError          the store failed
        ├── StoreUnreachable    (retryable)
        │   ├── StoreReadOnly
        │   ├── StoreOverloaded
        │   └── CodecUnavailable
        ├── StoreTimeout        (retryable)
        ├── StoreCorrupt
        ├── StoreFull
        ├── StoreRejected
        └── StoreUnusable
            └── StoreReplaced

No class belongs to more than one of these nine families, because callers handle each family differently.
"""

import re
from collections.abc import Sequence
from typing import Any, ClassVar, Final, Literal

_BY_CODE: dict[str, type[FlowFabricError]] = {}
_WORD_BOUNDARY = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")


class FlowFabricError(Exception):
    """Base class of FlowFabric's errors. Each error has a ``message``, a stable ``code`` and ``details``."""

    code: ClassVar[str] = "flow_fabric_error"
    retryable: ClassVar[bool] = False
    default_message: ClassVar[str] = "Something went wrong inside FlowFabric."

    message: str
    details: dict[str, str]
    runs: Sequence[Any] = ()
    """The runs that are confirmed as stored, in input order. Set only on errors from ``submit_many``."""
    unconfirmed: Sequence[int] = ()
    """The indexes of the inputs that are not confirmed as stored. Set only on errors from ``submit_many``."""
    from_transport: bool = False
    """True if the error came from a proxy or from the server's token check, not from the engine."""

    def __init_subclass__(cls, *, code: str = "", retryable: bool | None = None) -> None:
        super().__init_subclass__()
        cls.code = code or _WORD_BOUNDARY.sub("_", cls.__name__).lower()
        cls.default_message = " ".join((cls.__doc__ or cls.code).split())
        if retryable is not None:
            cls.retryable = retryable
        _BY_CODE[cls.code] = cls

    def __init__(self, message: str | None = None, /, **details: object) -> None:
        self.details = {name: str(value) for name, value in details.items()}
        self.message = message or self._describe()
        super().__init__(self.message)

    def __str__(self) -> str:
        return self.message

    def _describe(self) -> str:
        if not self.details:
            return self.default_message
        details = ", ".join(f"{name}={value!r}" for name, value in self.details.items())
        return f"{self.default_message} ({details})"

    def __reduce__(self) -> tuple[Any, ...]:
        return rebuilt, (type(self), self.message, self.details)


def rebuilt(cls: type[FlowFabricError], message: str, details: dict[str, str]) -> FlowFabricError:
    """Rebuild an error from its class, message and details, for example after unpickling."""
    error = cls.__new__(cls, message)
    error.message, error.details = message, details
    return error


def error_for_code(code: str) -> type[FlowFabricError] | None:
    """Return the error class for an error code, or None if the code is unknown.

    >>> error_for_code("stale_lease").__name__
    'StaleLease'
    >>> error_for_code("no_such_code") is None
    True
    """
    return _BY_CODE.get(code)


def all_codes() -> tuple[str, ...]:
    """Return all error codes, sorted."""
    return tuple(sorted(_BY_CODE))


# Base classes of the error families


RuleForm = Literal["expectation", "condition", "problem"]
"""How a rule is phrased: "at least one tag", "given together with a lock", or "the file is empty"."""

_PROBLEMS: Final = {
    "Empty": "it is empty",
    "TooLong": "it is too long",
    "NonPrintable": "it has a character that is not printable ASCII",
    "InvalidUuid": "it has no valid UUID",
    "MissingTag": "it does not begin with a partition such as {fp:7}",
    "InvalidPartitionIndex": "its partition is not a valid number",
    "count_limit_exceeds_hard_cap": "it is above the largest page size",
    "edge_group_policy_already_fixed": "the member's join policy can no longer change",
    "is in use": "another record has it",
    "lane_mismatch": "the run is in another lane",
    "malformed": "it is malformed",
    "not_object": "it is not a JSON object",
    "patch_depth_exceeded": "the merge patch is nested too deeply",
    "signal_name_empty": "a signal's name is empty",
    "signature_mismatch": "its signature does not match",
    "timeout_at_in_past": "it is in the past",
    "too_long": "it is too long",
    "used before": "an earlier suspension has it",
    "waitpoint_key_mismatch": "it names the key of another waitpoint",
    "waitpoint_key_repeated": "two waitpoints have the same key",
    "wrong_kid": "it was signed with an unknown key",
}
"""The meaning of the rules that are codes. Programs compare these, so they cannot be reworded."""

_SHOWN_AS: Final = {
    "a group of children of this execution": "a group of children of this run",
    "a registered handler, or the name of its kind": "a registered handler, or its name",
    "a step that the execution has": "a step that the run has",
    "absent: a child is identified by its position in its parent's journal": (
        "absent: a child is identified by its position in its parent's journal; "
        "use tags to find it, or ff.submit for an independent run with a key"
    ),
    "absent: a schedule submits many executions": "absent: a schedule submits many runs",
    "absent: it fits one execution": "absent: it fits one run",
    "an execution ": "a run ",
    "one lock for each execution": "one lock for each run",
    "only for an execution": "only for a run",
    "other executions": "other runs",
    "seconds or a timedelta: a schedule submits many executions": (
        "seconds or a timedelta: a schedule submits many runs"
    ),
    "the id of an execution": "the id of a run",
    "the same order in every run": "the same order in every re-run",
}
"""The words that messages use for the beginnings of these rules, whose own text is stable too."""


def _sentence(field: str, rule: str, value: str, rule_is: RuleForm) -> str:
    """Return the message for a broken rule. The part of an expectation after a semicolon is advice."""
    if rule_is == "problem" or rule in _PROBLEMS:
        subject = f"The value {value} of {field}" if value else field
        problem = f"{_PROBLEMS[rule]} ({rule})" if rule in _PROBLEMS else rule
        return _with_stop(f"{subject} is not valid: {problem}")
    for stable, shown in _SHOWN_AS.items():
        if rule.startswith(stable):
            rule = shown + rule.removeprefix(stable)
    rule, _, advice = rule.partition("; ")
    if rule.startswith("must "):
        demand = rule
    else:
        demand = f"must be {rule}" if rule_is == "condition" else f"is not valid: expected {rule}"
        demand = demand.replace("must be not ", "must not be ", 1)
    got = f", but got {value}" if value else ""
    sentence = f"{field} {demand.removesuffix('.')}{got}."
    return _with_stop(f"{sentence} {advice[:1].upper()}{advice[1:]}".rstrip())


def _with_stop(text: str) -> str:
    return text if text.endswith((".", "?")) else f"{text}."


class InvalidInput(FlowFabricError, ValueError):
    """A value is not valid. Correct the field that the error names."""

    def __init__(
        self, message: str | None = None, /, *, rule_is: RuleForm = "expectation", **details: object
    ) -> None:
        if not message and rule_is != "expectation" and details.get("field") and details.get("rule"):
            value = str(details.get("value", ""))
            message = _sentence(str(details["field"]), str(details["rule"]), value, rule_is)
        super().__init__(message, **details)

    @property
    def field(self) -> str:
        """The path of the invalid field, such as ``fence.lease_id``."""
        return self.details.get("field", "")

    @property
    def value(self) -> str:
        """The invalid value, truncated. It never contains payload bytes, tokens or secrets."""
        return self.details.get("value", "")

    @property
    def rule(self) -> str:
        """The validation rule that failed. The text is stable, so programs may compare it."""
        return self.details.get("rule", "")

    def _describe(self) -> str:
        if not self.field or not self.rule:
            return super()._describe()
        return _sentence(self.field, self.rule, self.value, "expectation")


class NotFound(FlowFabricError):
    """The record does not exist. Check the id and the namespace."""


class Conflict(FlowFabricError):
    """The request conflicts with an existing record. Read that record before you try again."""


class StateRefusal(FlowFabricError):
    """The operation is not allowed in the current state. Check the state before you try again."""


class Contention(FlowFabricError, retryable=True):
    """The record was changed concurrently. Try again after a short pause."""


class LimitExceeded(FlowFabricError):
    """A limit was reached. Increase the limit or reduce your usage."""


class Unavailable(FlowFabricError):
    """This deployment does not support the operation. Use a store that supports it."""


class RunEnded(FlowFabricError):
    """The run ended without a result. See its failure reason."""


class StoreError(FlowFabricError):
    """The store failed. Check the store's own log for the cause."""


class StoreUnreachable(StoreError, retryable=True):
    """The store could not be reached. Check the address and the network, then try again."""


class StoreReadOnly(StoreUnreachable):
    """The store is read-only and accepts no writes. Connect to the primary, or make the store writable."""


class StoreOverloaded(StoreUnreachable):
    """The store has run out of connections, memory or locks. Increase its limits, then try again."""


class CodecUnavailable(StoreUnreachable):
    """A codec could not encode or decode a value. Check its bucket or key service, then try again."""


class StoreTimeout(StoreError, retryable=True):
    """The store timed out, but may have applied the request. Retry with the same request id."""


class StoreCorrupt(StoreError):
    """A stored record cannot be read. Restore it from a backup or remove it."""


class StoreFull(StoreError):
    """The store is full. Free space on it or enable retention, then try again."""


class StoreRejected(StoreError):
    """The store cannot hold one of the request's values, so nothing was written. Send a shorter value."""


class StoreUnusable(StoreError):
    """The store is incompatible with this program or its configuration. Correct the reported problem."""


class StoreReplaced(StoreUnusable):
    """The store was replaced after this process opened it. Restart the process to use the new store."""


# Requests without a reply


class RequestDeclined(StateRefusal):
    """The handler has declined the request. See its reason."""

    @property
    def reason(self) -> str:
        """The reason that the handler has given."""
        return self.details.get("reason", "")


class RequestUnanswered(StateRefusal):
    """The run has ended without replying, or no longer keeps the reply. Check the run's outcome."""


# Runs that ended without success


class RunFailed(RunEnded):
    """The run failed. See its failure reason and category for details."""


class RunCancelled(RunEnded):
    """The run was cancelled. See its cancellation reason for details."""


class RunExpired(RunEnded):
    """The run ran out of time. Increase its timeout or deadline, or find out why it was slow."""


class RunSkipped(RunEnded):
    """The run was skipped because its dependencies cannot complete. Replay the dependencies first."""


class FlowRunFailed(RunEnded):
    """The flow ended, but some of its members did not succeed. List the members to find the failures."""


class FlowRunCancelled(RunEnded):
    """The flow was cancelled. See its cancellation reason for details."""


# Invalid input


class InvalidCapabilities(InvalidInput):
    """A list of capabilities is invalid. Correct it to satisfy the rule named in the error's details."""


class InvalidPolicyJson(InvalidInput):
    """The policy is malformed or unsupported. Remove or correct the field named in the details."""


class CapabilityMismatch(InvalidInput):
    """The worker lacks required capabilities. Claim the run with a worker that has them."""


class PartialFenceTriple(InvalidInput):
    """The fence is incomplete. Send the lease id, lease epoch and attempt id together, or omit all three."""


class FenceRequired(InvalidInput):
    """The operation needs a fence. Send the lease id, lease epoch and attempt id of the claim."""


class InvalidTagKey(InvalidInput):
    """A tag key is not allowed. Use printable text, in the form owner.name for tags set after creation."""


class InvalidKid(InvalidInput):
    """A signing key's id must not be empty or contain a colon. Choose another key id."""


class InvalidSecretHex(InvalidInput):
    """A secret must be a non-empty string of hexadecimal digit pairs. Generate a new one."""


class InvalidGraceMs(InvalidInput):
    """The grace period is invalid. Use a whole number of milliseconds from 0 to 2**53-1."""


class InvalidBlockingReason(InvalidInput):
    """This reason cannot block a run. Use one of the documented blocking reasons."""


class InvalidQuotaSpec(InvalidInput):
    """The quota policy is not valid. Correct the field named in the error's details."""


class InvalidToken(InvalidInput):
    """The waitpoint token is not valid. Use the token that the waitpoint was created with."""


class TokenExpired(InvalidInput):
    """The key that signed the waitpoint token has expired. Fetch a new token for the waitpoint."""


class MissingToken(InvalidInput):
    """A waitpoint token is required. Send the token that the waitpoint was created with."""


class InvalidWaitpointForExecution(InvalidInput):
    """The waitpoint belongs to another run or attempt. Use a waitpoint of this attempt."""


class WaitpointNotTokenBound(InvalidInput):
    """The waitpoint has no token. Create a new waitpoint."""


class InvalidLeaseForSuspend(InvalidInput):
    """The attempt index is not that of the current attempt. Use the index that the claim returned."""


class AdditionalWaitpointBindingMalformed(InvalidInput):
    """An additional waitpoint is invalid. Make sure that each one is new and has a key of its own."""


class UsePendingWithExtrasUnsupported(InvalidInput):
    """A pending waitpoint cannot be combined with other waitpoints. Suspend on new waitpoints instead."""


class InvalidWaitpointKey(InvalidInput):
    """The waitpoint key is invalid. Use 1 to 256 characters and no control characters."""


class InvalidFrameType(InvalidInput):
    """The frame type is invalid. Use 1 to 256 characters and no control characters."""


class InvalidOffset(InvalidInput):
    """The stream position is not valid. Use a cursor returned by an earlier read."""


class InvalidDependency(InvalidInput):
    """The dependency is not valid. Specify two runs of the same flow."""


class PayloadTooLarge(InvalidInput):
    """The payload exceeds its size limit. Store the bytes elsewhere and send a reference."""


class RetentionLimitExceeded(InvalidInput):
    """The frame exceeds the stream's payload size limit. Split the payload across several frames."""


class InvalidEventCursor(InvalidInput):
    """The cursor is not a position in this store's event log. Pass a cursor from a feed, unchanged."""


class HandleFromOtherBackend(InvalidInput):
    """The handle was issued by another kind of store. Use the engine that issued it."""


class Corruption(InvalidInput):
    """The value is corrupt and cannot be decoded. Pass it exactly as it was returned."""


class Unauthorized(InvalidInput):
    """The caller is not authorised for this operation. Use credentials that allow it."""


class TransactionRequired(InvalidInput):
    """The connection has no usable transaction. Begin a transaction, then make this call inside it."""


class UnusableConnection(InvalidInput):
    """The connection cannot be used with this store. Use a supported connection to the store's database."""


# Not found


class ExecutionNotFound(NotFound):
    """The run does not exist. Check the id and the namespace."""

    def __init__(self, execution_id: str | None = None, /, **details: object) -> None:
        id_detail = {} if execution_id is None else {"execution_id": execution_id}
        super().__init__(None, **id_detail, **details)


class WaitpointNotFound(NotFound):
    """The waitpoint does not exist. Check its id, and whether the waitpoint was already consumed."""


class AttemptNotFound(NotFound):
    """The attempt does not exist. Check the attempt index."""


class StreamNotFound(NotFound):
    """The stream does not exist. Check the run id and the attempt index."""


class EventsTrimmed(NotFound):
    """Events after the cursor were deleted before being read. Read the current state, then resubscribe."""


class FlowNotFound(NotFound):
    """The flow does not exist. Check the id and the namespace."""


class BudgetNotFound(NotFound):
    """The budget does not exist. Create it first."""


class QuotaPolicyNotFound(NotFound):
    """The quota policy does not exist. Create it first."""


class ScheduleNotFound(NotFound):
    """The schedule does not exist. Create it, or start a worker with a handler that declares it."""


# Conflicts


class IdempotencyConflict(Conflict):
    """The idempotency key was already used for a different request. Use a new key for this request."""


class JournalMismatch(Conflict):
    """The journal has a different kind of entry for this call. Undo the change to the handler's steps."""


class ActiveAttemptExists(Conflict):
    """An attempt is already running. Wait for it to end."""


class WaitpointAlreadyExists(Conflict):
    """A waitpoint with this id is already open. Generate a new waitpoint id."""


class RotationConflict(Conflict):
    """A signing key with this id is already installed with a different secret. Choose a new key id."""


class InstanceIdReassigned(Conflict):
    """Another worker has this instance id. Give every worker process an instance id of its own."""


class DependencyAlreadyExists(Conflict):
    """The dependency edge already exists. No action is needed."""


class CycleDetected(Conflict):
    """The edge would create a dependency cycle. Remove one edge of the cycle."""


class SelfReferencingEdge(Conflict):
    """A run cannot depend on itself. Specify two different runs."""


class ExecutionAlreadyInFlow(Conflict):
    """The run is already a member of a flow. Use that flow instead."""


class AlreadyMemberOfDifferentFlow(Conflict):
    """The run belongs to another flow. Use the flow named in the error's details."""


class BudgetConflict(Conflict):
    """The budget already exists with a different definition. Change its limits, or use another name."""


class QuotaPolicyConflict(Conflict):
    """The quota policy already exists with different limits. Change its limits, or use another name."""


class ScheduleConflict(Conflict):
    """The schedule already exists with a different definition. Change or delete it, or use another name."""


# Operations that the current state does not allow


class ExecutionNotActive(StateRefusal):
    """The run is not running, or has ended. The error's details give its phase and outcome."""


class StaleLease(StateRefusal):
    """The lease was replaced by a newer lease. Stop working on the run; another worker now owns it."""


class LeaseExpired(StateRefusal):
    """The lease has expired. FlowFabric never sends this code, since a lease lasts until it is replaced."""


class LeaseRevoked(StateRefusal):
    """An operator revoked the lease. Stop working on the run, which will be reclaimed."""


class NoActiveLease(StateRefusal):
    """The run has no active lease. No action is needed."""


class ExecutionNotEligible(StateRefusal):
    """The run is not ready to be claimed by a worker. Check its state to find out why."""


class ExecutionNotInEligibleSet(StateRefusal):
    """The run is not in its lane's queue. Check that you specified the right lane."""


class AdmissionMissing(StateRefusal):
    """The quota policy has not admitted this claim. Request admission before claiming the run."""


class GrantAlreadyExists(StateRefusal):
    """An unused claim grant already exists for this run. Wait until it is used or expires."""


class ExecutionNotReclaimable(StateRefusal):
    """The lease has neither expired nor been revoked. Wait for it to expire, or revoke it."""


class MaxRetriesExhausted(StateRefusal):
    """The run reached its reclaim limit and failed. Replay it if it should start again."""


class ExecutionNotSuspended(StateRefusal):
    """The run is not suspended. There is no need to resume it."""


class AlreadySuspended(StateRefusal):
    """The run is already suspended. Resume it first."""


class WaitpointClosed(StateRefusal):
    """The waitpoint is closed because its wait has ended. There is no need to send a signal."""


class WaitpointNotPending(StateRefusal):
    """The waitpoint is not pending. Only a pending waitpoint can be activated."""


class WaitpointNotOpen(StateRefusal):
    """The waitpoint is not open. There is no need to close it."""


class PendingWaitpointExpired(StateRefusal):
    """The pending waitpoint expired before it was used. Create a new one."""


class TargetNotSignalable(StateRefusal):
    """The run cannot receive signals. Check whether it has already ended."""


class StreamClosed(StateRefusal):
    """The attempt has ended, so its stream is closed. Stop writing to the stream."""


class StreamAlreadyClosed(StateRefusal):
    """The stream is already closed. No action is needed."""


class StaleOwnerCannotAppend(StateRefusal):
    """This worker no longer owns the attempt. Stop writing to the attempt's stream."""


class ExecutionNotTerminal(StateRefusal):
    """The run has not ended. Wait for it to end before you replay it."""


class MaxReplaysExhausted(StateRefusal):
    """The run has reached its replay limit. Submit the work as a new run."""


class ReplayNotAllowed(StateRefusal):
    """Replaying this run is not allowed. Submit the work as a new run."""


class FlowAlreadyTerminal(StateRefusal):
    """The flow has ended. Create a new one."""


class LaneClosed(StateRefusal):
    """The lane is not accepting new work. Submit to another lane, or resume this lane."""


class FlowSealed(StateRefusal):
    """The flow's graph is sealed, so no members or edges can be added. Create a new flow instead."""


class ExecutionNotInFlow(StateRefusal):
    """The run is not in this flow. Check the flow id."""


class DepsNotSatisfied(StateRefusal):
    """The run has unsatisfied dependencies. Wait for them, or replay those that did not complete."""


class NotBlockedByDeps(StateRefusal):
    """The run is not blocked by dependencies. No action is needed."""


class NotRunnable(StateRefusal):
    """The run is running or suspended. Check its state to find out why."""


class Terminal(StateRefusal):
    """The run has ended. Replay it if it should start again."""


class HmacSecretNotInitialized(StateRefusal):
    """No signing key is installed. Install the first key with seed_waitpoint_hmac_secret."""


class InvalidSecret(StateRefusal):
    """The stored signing secret is unusable. Rotate the signing key, using a new key id."""


# Contention: the same request may succeed later


class ExecutionNotLeaseable(Contention):
    """The run cannot be leased at the moment. Claim another run instead."""


class LeaseConflict(Contention):
    """Another worker holds the run's lease. Claim another run instead."""


class InvalidClaimGrant(Contention):
    """This worker has no claim grant for the run. Request a grant first."""


class ClaimGrantExpired(Contention):
    """The claim grant expired before it was used. Request a new grant."""


class UseClaimResumedExecution(Contention):
    """The run has an interrupted attempt to resume. Claim it with claim_resumed_execution."""


class NotAResumedExecution(Contention, code="not_a_resumed_execution"):
    """The run has no interrupted attempt to resume. Claim it with claim_execution."""


class NoEligibleExecution(Contention):
    """No run is ready to be claimed. Try again later."""


class WaitpointPendingUseBufferScript(Contention):
    """The waitpoint is still pending. Buffer the signal, or send it again later."""


class TransactionOutdated(Contention):
    """A concurrent write made the transaction's snapshot stale. Roll back and retry the transaction."""


class StaleGraphRevision(Contention):
    """The flow's graph has changed. Read its current revision and try again."""


# Limits


class FlowTooLarge(LimitExceeded):
    """The limit on members per flow or edges per run was reached. Use several smaller flows."""


class SignalLimitExceeded(LimitExceeded):
    """The run has received the maximum number of signals. Increase max_signals_per_execution."""


class RateLimitExceeded(LimitExceeded, retryable=True):
    """The rate limit has been reached. Try again when the limit allows more requests."""


class ConcurrencyLimitExceeded(LimitExceeded, retryable=True):
    """The concurrency limit has been reached. Try again when another run has ended."""


class ResourceExhausted(LimitExceeded, retryable=True):
    """The server has no free capacity for this request. Try again after a short pause."""


class BudgetExceeded(LimitExceeded):
    """The budget is exhausted. Increase its limit or wait until the budget is reset."""


class RetryExhausted(LimitExceeded):
    """The operation repeatedly conflicted with concurrent writes. Reduce the request rate and try again."""


# Error codes that are part of the public API but are rarely or never raised. Their classes are generated.
_RARE: tuple[tuple[type[FlowFabricError], str, str], ...] = (
    (InvalidInput, "invalid_args", "The arguments are inconsistent. Correct them and try again."),
    (InvalidInput, "invalid_budget_scope", "The budget scope is not valid. Correct it and try again."),
    (InvalidInput, "budget_override_not_allowed", "The budget cannot be overridden. Increase its limit."),
    (InvalidInput, "invalid_keys_missing_hmac", "The request has no key ring. Specify a key ring."),
    (InvalidInput, "invalid_stream_cursor", "The cursor is malformed. Use a cursor from an earlier read."),
    (InvalidInput, "invariant_violation", "The request violates an invariant. Report this as a bug."),
    (NotFound, "attempt_not_started", "The attempt has not started. Wait until a worker claims it."),
    (Conflict, "budget_attach_conflict", "The budget is already attached. Detach it first."),
    (Conflict, "quota_attach_conflict", "The quota policy is already attached. Detach it first."),
    (StateRefusal, "already_satisfied", "The request has already been fulfilled. No action is needed."),
    (StateRefusal, "attempt_already_terminal", "The attempt has already ended. No action is needed."),
    (StateRefusal, "attempt_not_in_created_state", "The attempt has already started. Do not start it again."),
    (StateRefusal, "budget_soft_exceeded", "The budget's soft limit is exceeded. Reduce your spending."),
    (StateRefusal, "duplicate_signal", "The signal was already received. No action is needed."),
    (StateRefusal, "execution_not_eligible_for_attempt", "An attempt cannot start yet. Try again later."),
    (StateRefusal, "ok_already_applied", "The request was already applied. No action is needed."),
    (StateRefusal, "resume_condition_not_met", "The resume condition is not met yet. Wait for more signals."),
)


def _make_rare_classes() -> None:
    for family, code, message in _RARE:
        name = "".join(word.capitalize() for word in code.split("_"))
        globals()[name] = type(name, (family,), {"__doc__": message, "__module__": __name__})


_make_rare_classes()
