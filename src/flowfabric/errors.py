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
    ├── RunEnded            an awaited execution ended without success
    └── StoreError          the store failed
        ├── StoreUnreachable    (retryable)
        │   ├── StoreReadOnly
        │   └── StoreOverloaded
        ├── StoreTimeout        (retryable)
        ├── StoreCorrupt
        ├── StoreFull
        ├── StoreRejected
        └── StoreUnusable
            └── StoreReplaced

No class belongs to more than one of these nine families, because callers handle each family differently.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, ClassVar

if TYPE_CHECKING:
    from collections.abc import Sequence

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


class InvalidInput(FlowFabricError, ValueError):
    """The request is invalid. Correct the named field and send it again."""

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
        got = f", got {self.value}" if "value" in self.details else ""
        return f"{self.field}: {self.rule}{got}. Correct {self.field} and send the request again."


class NotFound(FlowFabricError):
    """The record does not exist. Check the id and the namespace."""


class Conflict(FlowFabricError):
    """The request conflicts with an existing record. Read that record before you try again."""


class StateRefusal(FlowFabricError):
    """The current state does not allow the operation. Read the state before you try again."""


class Contention(FlowFabricError, retryable=True):
    """The record was changed concurrently. Try again after a short pause."""


class LimitExceeded(FlowFabricError):
    """A limit was reached. Increase the limit or send less."""


class Unavailable(FlowFabricError):
    """This deployment does not offer the operation. Use a store that does."""


class RunEnded(FlowFabricError):
    """The execution ended without a result. See its failure reason."""


class StoreError(FlowFabricError):
    """The store failed. Look at the store's own log."""


class StoreUnreachable(StoreError, retryable=True):
    """The store could not be reached. Check the address and the network, then try again."""


class StoreReadOnly(StoreUnreachable):
    """The store accepts no writes now. Connect to the primary, or make it writable; then try again."""


class StoreOverloaded(StoreUnreachable):
    """The store has run out of connections, memory or locks. Increase its limits, then try again."""


class StoreTimeout(StoreError, retryable=True):
    """The store timed out, but may have applied the request. Retry with the same request id."""


class StoreCorrupt(StoreError):
    """A stored record cannot be read. Restore it from a backup or remove it."""


class StoreFull(StoreError):
    """The store has no room left. Free space or enable retention, then try again."""


class StoreRejected(StoreError):
    """The store cannot hold a value in this request. Nothing was written; send a shorter value."""


class StoreUnusable(StoreError):
    """The store is incompatible with this program or its configuration. Correct the reported problem."""


class StoreReplaced(StoreUnusable):
    """The store was replaced after this process opened it. Restart the process to use the new store."""


# Runs that ended without success


class RunFailed(RunEnded):
    """The execution failed. See the reason and the category."""


class RunCancelled(RunEnded):
    """The execution was cancelled. See the reason."""


class RunExpired(RunEnded):
    """The execution ran out of time. Increase its timeout or deadline, or find out why it was slow."""


class RunSkipped(RunEnded):
    """The execution was skipped because its dependencies cannot succeed. Replay the dependencies first."""


class FlowRunFailed(RunEnded):
    """The flow ended, but some of its members did not succeed. List the members to find the failures."""


class FlowRunCancelled(RunEnded):
    """The flow was cancelled. See the reason."""


# Invalid input


class InvalidCapabilities(InvalidInput):
    """A capability list is invalid. Correct the list; the details name the failed rule."""


class InvalidPolicyJson(InvalidInput):
    """The policy is malformed or unsupported. Remove or correct the field named in the details."""


class CapabilityMismatch(InvalidInput):
    """The worker lacks required capabilities. Claim with a worker that has them."""


class PartialFenceTriple(InvalidInput):
    """The fence is incomplete. Send lease id, lease epoch and attempt id, or none of them."""


class FenceRequired(InvalidInput):
    """The operation needs a fence. Send the lease id, lease epoch and attempt id of the claim."""


class InvalidTagKey(InvalidInput):
    """A tag key is not allowed. Use printable text; a tag set after creation needs the form owner.name."""


class InvalidKid(InvalidInput):
    """A key id must be non-empty and without a colon. Choose another key id."""


class InvalidSecretHex(InvalidInput):
    """A secret must be a non-empty string of hexadecimal digit pairs. Generate a new one."""


class InvalidGraceMs(InvalidInput):
    """The grace period must be a whole number of milliseconds from 0 to 2**53-1. Correct it."""


class InvalidBlockingReason(InvalidInput):
    """This reason cannot block an execution. Use one of the documented blocking reasons."""


class InvalidQuotaSpec(InvalidInput):
    """The quota policy is not valid. Correct the field that is named."""


class InvalidToken(InvalidInput):
    """The waitpoint token is not valid. Use the token that the waitpoint was created with."""


class TokenExpired(InvalidInput):
    """The key that signed the waitpoint token has expired. Fetch a new token for the waitpoint."""


class MissingToken(InvalidInput):
    """A waitpoint token is required. Send the token that the waitpoint was created with."""


class InvalidWaitpointForExecution(InvalidInput):
    """The waitpoint belongs to another execution or attempt. Use a waitpoint of this attempt."""


class WaitpointNotTokenBound(InvalidInput):
    """The waitpoint has no token. Create a new waitpoint."""


class InvalidLeaseForSuspend(InvalidInput):
    """The attempt index is not the current one. Suspend with the claim's attempt index."""


class AdditionalWaitpointBindingMalformed(InvalidInput):
    """An additional waitpoint must be fresh and have a key. Correct that binding."""


class UsePendingWithExtrasUnsupported(InvalidInput):
    """A pending waitpoint cannot be combined with other waitpoints. Suspend on fresh waitpoints instead."""


class InvalidWaitpointKey(InvalidInput):
    """The waitpoint key is invalid. Use 1 to 256 characters without control characters."""


class InvalidFrameType(InvalidInput):
    """The frame type is invalid. Use 1 to 256 characters without control characters."""


class InvalidOffset(InvalidInput):
    """The stream position is not valid. Use a cursor that a read returned."""


class InvalidDependency(InvalidInput):
    """The dependency is not valid. Specify two executions of the same flow."""


class PayloadTooLarge(InvalidInput):
    """The payload exceeds its size limit. Store the bytes elsewhere and send a reference."""


class RetentionLimitExceeded(InvalidInput):
    """The frame exceeds the stream's payload size limit. Split it into smaller frames."""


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
    """The execution does not exist. Check the id and the namespace."""

    def __init__(self, execution_id: str | None = None, /, **details: object) -> None:
        id_detail = {} if execution_id is None else {"execution_id": execution_id}
        super().__init__(None, **id_detail, **details)


class WaitpointNotFound(NotFound):
    """The waitpoint does not exist. Check the waitpoint id; it may have been consumed."""


class AttemptNotFound(NotFound):
    """The attempt does not exist. Check the attempt index."""


class StreamNotFound(NotFound):
    """The stream does not exist. Check the execution id and the attempt index."""


class EventsTrimmed(NotFound):
    """Events after the cursor were deleted before being read. Read the current state, then resubscribe."""


class FlowNotFound(NotFound):
    """The flow does not exist. Check the id and the namespace."""


class BudgetNotFound(NotFound):
    """The budget does not exist. Create it first."""


class QuotaPolicyNotFound(NotFound):
    """The quota policy does not exist. Create it first."""


class ScheduleNotFound(NotFound):
    """The schedule does not exist. Create it, or start a worker whose handler declares it."""


# Conflicts


class IdempotencyConflict(Conflict):
    """The idempotency key was used for another request. Use a new key for new content."""


class JournalMismatch(Conflict):
    """The journal has a different kind of entry for this call. The handler's steps changed; restore them."""


class ActiveAttemptExists(Conflict):
    """An attempt is running already. Wait for it to end."""


class WaitpointAlreadyExists(Conflict):
    """A waitpoint with this id is already open. Generate a new waitpoint id."""


class RotationConflict(Conflict):
    """The key id is installed with another secret. Rotate to a new key id."""


class InstanceIdReassigned(Conflict):
    """Another worker has this instance id. Give every worker process an instance id of its own."""


class DependencyAlreadyExists(Conflict):
    """The edge exists already. Nothing needs to be done."""


class CycleDetected(Conflict):
    """The edge would create a dependency cycle. Remove one edge of the cycle."""


class SelfReferencingEdge(Conflict):
    """An execution cannot depend on itself. Specify two different executions."""


class ExecutionAlreadyInFlow(Conflict):
    """The execution is a member of a flow already. Use the flow it belongs to."""


class AlreadyMemberOfDifferentFlow(Conflict):
    """The execution belongs to another flow. Use the flow named in the error's details."""


class BudgetConflict(Conflict):
    """The budget exists with another definition. Change its limits, or use another name."""


class QuotaPolicyConflict(Conflict):
    """The quota policy exists with other limits. Change its limits, or use another name."""


class ScheduleConflict(Conflict):
    """The schedule exists with another definition. Change it, delete it, or use another name."""


# Operations that the current state does not allow


class ExecutionNotActive(StateRefusal):
    """The execution is not running. Read the details for its phase and outcome, and stop."""


class StaleLease(StateRefusal):
    """The lease was replaced by a newer lease. Stop: another worker continues the execution."""


class LeaseExpired(StateRefusal):
    """The lease has expired (only older servers report this). Stop: the work will be reclaimed."""


class LeaseRevoked(StateRefusal):
    """An operator revoked the lease. Stop: the work will be reclaimed."""


class NoActiveLease(StateRefusal):
    """The execution has no live lease. Nothing needs to be done."""


class ExecutionNotEligible(StateRefusal):
    """The execution is not waiting for a worker. Read its state to see what it waits for."""


class ExecutionNotInEligibleSet(StateRefusal):
    """The execution is not in its lane's queue. Check the lane."""


class AdmissionMissing(StateRefusal):
    """The quota policy has not admitted this claim. Ask for admission first."""


class GrantAlreadyExists(StateRefusal):
    """An unused claim grant already exists for this execution. Wait until it is used or expires."""


class ExecutionNotReclaimable(StateRefusal):
    """The lease has neither expired nor been revoked. Wait for it to expire, or revoke it."""


class MaxRetriesExhausted(StateRefusal):
    """The execution reached its reclaim limit and failed. Replay it if it should run again."""


class ExecutionNotSuspended(StateRefusal):
    """The execution is not suspended. Nothing needs to be resumed."""


class AlreadySuspended(StateRefusal):
    """The execution is already suspended. Resume it first."""


class WaitpointClosed(StateRefusal):
    """The waitpoint is closed. Its wait is over; nothing needs to be sent."""


class WaitpointNotPending(StateRefusal):
    """The waitpoint is not pending. Only a pending waitpoint can be activated."""


class WaitpointNotOpen(StateRefusal):
    """The waitpoint is not open. Nothing needs to be closed."""


class PendingWaitpointExpired(StateRefusal):
    """The pending waitpoint expired before it was used. Create a new one."""


class TargetNotSignalable(StateRefusal):
    """The execution does not accept signals now. Check that it is waiting."""


class StreamClosed(StateRefusal):
    """The attempt has ended, so its stream is closed. Stop writing."""


class StreamAlreadyClosed(StateRefusal):
    """The stream is closed already. Nothing needs to be done."""


class StaleOwnerCannotAppend(StateRefusal):
    """The writer no longer owns the attempt. Stop: another worker continues."""


class ExecutionNotTerminal(StateRefusal):
    """The execution has not ended. Wait for it to end before you replay it."""


class MaxReplaysExhausted(StateRefusal):
    """The execution has reached its replay limit. Submit the work as a new execution."""


class ReplayNotAllowed(StateRefusal):
    """The execution may not be replayed. Submit the work as a new execution."""


class FlowAlreadyTerminal(StateRefusal):
    """The flow has ended. Create a new one."""


class LaneClosed(StateRefusal):
    """The lane accepts no new work. Submit to another lane, or reactivate this lane."""


class FlowSealed(StateRefusal):
    """The flow's graph is sealed. Create a new flow for more members or edges."""


class ExecutionNotInFlow(StateRefusal):
    """The execution is not in this flow. Check the flow."""


class DepsNotSatisfied(StateRefusal):
    """The execution has unsatisfied dependencies. Wait for them, or replay those that did not succeed."""


class NotBlockedByDeps(StateRefusal):
    """The execution is not blocked by dependencies. Nothing needs to be done."""


class NotRunnable(StateRefusal):
    """The execution is not runnable. Read its state."""


class Terminal(StateRefusal):
    """The execution has ended. Replay it if it should run again."""


class HmacSecretNotInitialized(StateRefusal):
    """No signing key is installed. Seed the waitpoint secret first."""


class InvalidSecret(StateRefusal):
    """The stored signing secret is unusable. Rotate to a new key id."""


# Contention: the same request may succeed later


class ExecutionNotLeaseable(Contention):
    """The execution cannot be leased now. Look for other work."""


class LeaseConflict(Contention):
    """Another worker holds the lease. Look for other work."""


class InvalidClaimGrant(Contention):
    """This worker has no grant for the execution. Request a grant first."""


class ClaimGrantExpired(Contention):
    """The grant expired before it was used. Ask for a new one."""


class UseClaimResumedExecution(Contention):
    """The attempt was interrupted. Claim it with claim_resumed_execution."""


class NotAResumedExecution(Contention, code="not_a_resumed_execution"):
    """The attempt was not interrupted. Claim it with claim_execution."""


class NoEligibleExecution(Contention):
    """No execution is ready to be claimed. Try again later."""


class WaitpointPendingUseBufferScript(Contention):
    """The waitpoint is still pending. Buffer the signal, or send it again later."""


class TransactionOutdated(Contention):
    """A concurrent write made the transaction's snapshot stale. Roll back and retry the transaction."""


class StaleGraphRevision(Contention):
    """The flow's graph changed. Read its revision and try again."""


# Limits


class FlowTooLarge(LimitExceeded):
    """The limit on members per flow or edges per execution is reached. Use several flows."""


class SignalLimitExceeded(LimitExceeded):
    """The execution has received the maximum number of signals. Increase max_signals_per_execution."""


class RateLimitExceeded(LimitExceeded, retryable=True):
    """The rate limit is reached. Try again when the rate window has capacity."""


class ConcurrencyLimitExceeded(LimitExceeded, retryable=True):
    """The concurrency limit is reached. Try again when a running execution has ended."""


class ResourceExhausted(LimitExceeded, retryable=True):
    """The server has no free capacity for this request. Try again after a short pause."""


class BudgetExceeded(LimitExceeded):
    """The budget is spent. Increase its limit or wait for its reset."""


class RetryExhausted(LimitExceeded):
    """The operation repeatedly conflicted with concurrent writes. Slow down and try again."""


# Error codes that are part of the public API but are rarely or never raised. Their classes are generated.
_RARE: tuple[tuple[type[FlowFabricError], str, str], ...] = (
    (InvalidInput, "invalid_args", "The arguments are inconsistent. Correct them."),
    (InvalidInput, "invalid_budget_scope", "The budget scope is not valid. Correct it."),
    (InvalidInput, "budget_override_not_allowed", "The budget may not be overridden. Raise it."),
    (InvalidInput, "invalid_keys_missing_hmac", "The request names no key ring. Name one."),
    (InvalidInput, "invalid_stream_cursor", "The cursor is malformed. Use one that was returned."),
    (InvalidInput, "invariant_violation", "The request breaks an invariant. Report it."),
    (NotFound, "attempt_not_started", "The attempt has not started. Wait for a claim."),
    (Conflict, "budget_attach_conflict", "The budget is attached already. Detach it first."),
    (Conflict, "quota_attach_conflict", "The quota policy is attached already. Detach it first."),
    (StateRefusal, "already_satisfied", "This has been done already. Nothing needs to be done."),
    (StateRefusal, "attempt_already_terminal", "The attempt has ended. Nothing needs to be done."),
    (StateRefusal, "attempt_not_in_created_state", "The attempt was started before. Stop."),
    (StateRefusal, "budget_soft_exceeded", "The budget's soft limit is exceeded. Spend less."),
    (StateRefusal, "duplicate_signal", "The signal was received before. Nothing needs to be done."),
    (StateRefusal, "execution_not_eligible_for_attempt", "No attempt may start now. Wait."),
    (StateRefusal, "ok_already_applied", "This was applied before. Nothing needs to be done."),
    (StateRefusal, "resume_condition_not_met", "The condition is not met yet. Wait for signals."),
)


def _make_rare_classes() -> None:
    for family, code, message in _RARE:
        name = "".join(word.capitalize() for word in code.split("_"))
        globals()[name] = type(name, (family,), {"__doc__": message, "__module__": __name__})


_make_rare_classes()
