"""Execution policies (retries, timeouts, suspension, routing and streams) and their parsing.

A policy field is either honoured or rejected with ``invalid_policy_json``, never ignored. Unknown fields are
rejected, as are ``fallback_policy`` and the routing fields ``preferred_locality`` and ``isolation_level``.
``priority`` and ``delay_until`` apply only if the create command leaves its own fields unset.
In JSON, ``required_capabilities`` may also appear at the top level; the two lists are then combined.
"""

import re
from collections.abc import Iterable
from typing import Annotated, Any, Self, TypeAlias

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Value
from flowfabric.contracts.budgets import AmountByDimension
from flowfabric.contracts.ids import (
    Amount,
    DurationMs,
    JsonText,
    LaneId,
    Name,
    OptionalName,
    PositiveMs,
    Priority,
    TimestampMs,
)
from flowfabric.contracts.limits import (
    BUDGETS_PER_EXECUTION_MAX,
    CAPS_MAX_BYTES,
    CAPS_MAX_TOKENS,
    CATEGORIES_MAX,
    DECLARED_SIGNALS_MAX,
    JSON_CHARS_MAX,
    RECLAIM_COUNT_MAX,
    REPLAY_COUNT_MAX,
    RETRIES_DEFAULT,
    SIGNALS_PER_EXECUTION_MAX,
    STREAM_RETENTION_MAXLEN,
    U32_MAX,
)
from flowfabric.contracts.words import Word
from flowfabric.errors import CapabilityMismatch, InvalidCapabilities, InvalidPolicyJson

_NOT_IN_A_TOKEN = re.compile(r"[\x00-\x20\x7f\ud800-\udfff]")

Tally: TypeAlias = Annotated[int, Meta(ge=0, le=U32_MAX)]


class TimeoutBehavior(Word):
    """The action taken when a suspension times out."""

    FAIL = "fail"
    CANCEL = "cancel"
    EXPIRE = "expire"
    AUTO_RESUME_WITH_TIMEOUT_SIGNAL = "auto_resume_with_timeout_signal"
    ESCALATE = "escalate"

    @classmethod
    def _missing_(cls, value: object) -> Self | None:
        """Accept ``auto_resume`` as an alias of ``auto_resume_with_timeout_signal``."""
        return cls("auto_resume_with_timeout_signal") if value == "auto_resume" else super()._missing_(value)


class DurabilityMode(Word):
    """The requested durability of stream frames. In both modes, frames are stored before acknowledgement."""

    BUFFERED = "buffered"
    DURABLE = "durable"


class FixedBackoff(Value, tag_field="type", tag="fixed"):
    """A backoff strategy that waits for the same length of time before every retry."""

    delay_ms: DurationMs = 1_000


class ExponentialBackoff(Value, tag_field="type", tag="exponential"):
    """A backoff strategy that waits longer before each retry, up to a maximum delay.

    ``max_delay_ms`` limits every delay, including the first and any jitter, and is a minute by default.
    """

    initial_delay_ms: DurationMs = 1_000
    max_delay_ms: DurationMs = 60_000
    multiplier: Annotated[float, Meta(ge=1.0, le=1_000.0)] = 2.0
    jitter: bool = False


Backoff: TypeAlias = FixedBackoff | ExponentialBackoff


class RetryPolicy(Value):
    """The settings that control how failed attempts are retried.

    If ``retryable_categories`` is empty, failures of every category are retried.
    """

    max_retries: Tally = RETRIES_DEFAULT
    backoff: Backoff = ExponentialBackoff()
    retryable_categories: Annotated[tuple[OptionalName, ...], Meta(max_length=CATEGORIES_MAX)] = ()


class TimeoutPolicy(Value):
    """The time limits for a single attempt and for the whole run.

    In a submission, it replaces both the handler's ``timeout`` and its ``deadline``. None means no limit.
    """

    attempt_timeout_ms: PositiveMs | None = None
    execution_deadline_ms: PositiveMs | None = None
    max_reclaim_count: Tally = RECLAIM_COUNT_MAX


class SuspensionPolicy(Value):
    """The default timeout for suspensions that specify none, and the action taken when it expires."""

    default_timeout_ms: DurationMs | None = None
    timeout_behavior: TimeoutBehavior = TimeoutBehavior.FAIL


class RoutingRequirements(Value):
    """The capabilities that a worker needs in order to claim the run."""

    required_capabilities: tuple[str, ...] = ()


class StreamPolicy(Value):
    """The durability and retention of a run's frame streams."""

    durability_mode: DurabilityMode = DurabilityMode.BUFFERED
    retention_maxlen: Tally = STREAM_RETENTION_MAXLEN
    """The number of most recent durable frames to retain per attempt; 0 retains all of them.

    Readers receive a ``frames_removed`` frame in place of the removed frames.
    """
    retention_ttl_ms: PositiveMs | None = None
    """The minimum time for which the execution and its streams are kept after the execution ends."""


class FailureHook(Value):
    """The handler that is submitted when a run ends without success."""

    kind: Name
    lane_id: LaneId = "default"
    """The hook's lane, if no worker has published its declaration."""


class ExecutionPolicy(Value, gc=True, weakref=True):
    """A run's retry, timeout, routing and spending settings. They override the handler's policy."""

    priority: Priority = 0
    delay_until: TimestampMs | None = None
    retry_policy: RetryPolicy | None = None
    timeout_policy: TimeoutPolicy | None = None
    max_reclaim_count: Tally | None = None
    suspension_policy: SuspensionPolicy | None = None
    max_replay_count: Tally = REPLAY_COUNT_MAX
    routing_requirements: RoutingRequirements | None = None
    dedup_window_ms: DurationMs | None = None
    stream_policy: StreamPolicy | None = None
    max_signals_per_execution: Amount = SIGNALS_PER_EXECUTION_MAX
    signal_schemas: Annotated[dict[Name, JsonText], Meta(max_length=DECLARED_SIGNALS_MAX)] | None = None
    """The signals that may be sent before the handler waits for them.

    Each signal name maps to an optional JSON Schema for the signal's payload.
    """
    budget_ids: Annotated[tuple[Name, ...], Meta(max_length=BUDGETS_PER_EXECUTION_MAX)] | None = None
    """The ids or names of the budgets that must have headroom before the execution can be claimed."""
    quota_policy_id: Name | None = None
    """The id or name of the quota policy that must admit each claim of the execution."""
    limits: AmountByDimension | None = None
    """The maximum amounts that the execution and all its descendants may spend in total, by dimension."""
    on_failure: FailureHook | None = None

    @property
    def reclaim_cap(self) -> int:
        """The maximum number of reclaims. ``max_reclaim_count`` overrides the timeout policy's value."""
        if self.max_reclaim_count is not None:
            return self.max_reclaim_count
        timeouts = self.timeout_policy
        return RECLAIM_COUNT_MAX if timeouts is None else timeouts.max_reclaim_count

    @property
    def required_capabilities(self) -> tuple[str, ...]:
        """The capabilities that a worker needs in order to claim the execution, sorted."""
        routing = self.routing_requirements
        return () if routing is None else tuple(sorted(set(routing.required_capabilities)))


def parse_policy(text: str | bytes) -> ExecutionPolicy | None:
    """Parse a policy from JSON. Return None for blank text, ``null`` or ``{}``.

    Raises:
        InvalidPolicyJson: the text is not JSON, or a field cannot be honoured.
        InvalidCapabilities: the required capabilities break a rule.
    """
    return policy_from_builtins(_decode_json(text))


def parse_retry_policy(text: str) -> RetryPolicy | None:
    """Parse a retry policy from JSON. Return None for blank text, ``null`` or ``{}``.

    Raises:
        InvalidPolicyJson: the text is not a retry policy, or a field cannot be honoured.
    """
    raw = _decode_json(text)
    if raw == {}:
        return None
    policy = policy_from_builtins({"retry_policy": raw})
    return None if policy is None else policy.retry_policy


def _decode_json(text: str | bytes) -> Any:
    if not text.strip():
        return None
    if len(text) > JSON_CHARS_MAX:
        raise InvalidPolicyJson(field="policy", rule="too_long")
    try:
        return msgspec.json.decode(text)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise InvalidPolicyJson(field="policy", rule="malformed") from error


def policy_from_builtins(raw: Any) -> ExecutionPolicy | None:
    """Build a policy from decoded JSON. Return None for ``None`` or an empty dict.

    Raises:
        InvalidPolicyJson: a field cannot be honoured.
        InvalidCapabilities: the required capabilities break a rule.
    """
    if raw is None or raw == {}:
        return None
    if not isinstance(raw, dict):
        raise InvalidPolicyJson(field="policy", rule="not_object")
    raw = _normalise_routing(raw)
    _reject_unknown_fields(raw, ExecutionPolicy, "policy")
    for name, part in _NESTED_POLICIES.items():
        inner = raw.get(name)
        if isinstance(inner, dict):
            _reject_unknown_fields(inner, part, f"policy.{name}")
    try:
        return msgspec.convert(raw, ExecutionPolicy)
    except msgspec.ValidationError as error:
        raise InvalidPolicyJson(field="policy", rule=f"malformed: {error}", rule_is="problem") from error


def _normalise_routing(raw: dict[str, Any]) -> dict[str, Any]:
    """Check the required capabilities, and move those given at the top level to the routing requirements."""
    raw = raw.copy()
    routing, top_level = raw.get("routing_requirements"), raw.pop("required_capabilities", None)
    if routing is None and _is_empty(top_level):
        return raw
    routing = {} if routing is None else routing
    if not isinstance(routing, dict):
        raise InvalidPolicyJson(
            field="policy.routing_requirements", rule="routing_requirements:not_object", rule_is="problem"
        )
    required = check_capabilities(routing.get("required_capabilities", ()))
    if not _is_empty(top_level):
        required = check_capabilities((*required, *check_capabilities(top_level)))
    return {**raw, "routing_requirements": {**routing, "required_capabilities": required}}


# The struct type of each nested policy, used to reject unknown fields instead of silently dropping them.
_NESTED_POLICIES: dict[str, type[Value]] = {
    "retry_policy": RetryPolicy,
    "timeout_policy": TimeoutPolicy,
    "suspension_policy": SuspensionPolicy,
    "routing_requirements": RoutingRequirements,
    "stream_policy": StreamPolicy,
    "on_failure": FailureHook,
}


def _reject_unknown_fields(raw: dict[str, Any], struct_type: type[Value], path: str) -> None:
    for name, value in raw.items():
        if name not in struct_type.__struct_fields__ and not _is_empty(value):
            raise InvalidPolicyJson(field=f"{path}.{name}", rule=f"{name}:not_supported", rule_is="problem")


def _is_empty(value: Any) -> bool:
    """Return whether a value is null, an empty list, or an object that contains only such values."""
    return value in (None, []) or (isinstance(value, dict) and all(map(_is_empty, value.values())))


def check_capabilities(tokens: Any, side: str = "required") -> tuple[str, ...]:
    """Validate capability tokens and return them sorted, without duplicates.

    Raises:
        InvalidCapabilities: the rule is ``<side>:<problem>``. The side is ``required`` or ``worker``, and
            the problem is ``not_array``, ``non_string_token``, ``empty_token``, ``comma_in_token``,
            ``control_or_whitespace``, ``too_many_tokens`` or ``too_many_bytes``.
    """
    if not isinstance(tokens, (list, tuple, set, frozenset)):
        raise _capability_error(side, "not_array")
    for token in tokens:
        _check_token(token, side)
    ordered = tuple(sorted(set(tokens)))
    if len(ordered) > CAPS_MAX_TOKENS:
        raise _capability_error(side, "too_many_tokens", str(len(ordered)))
    size = len(",".join(ordered).encode())
    if size > CAPS_MAX_BYTES:
        raise _capability_error(side, "too_many_bytes", f"{size} bytes")
    return ordered


def _check_token(token: Any, side: str) -> None:
    if not isinstance(token, str):
        raise _capability_error(side, "non_string_token")
    if not token:
        raise _capability_error(side, "empty_token", "''")
    if "," in token:
        raise _capability_error(side, "comma_in_token", repr(token[:64]))
    if _NOT_IN_A_TOKEN.search(token):
        raise _capability_error(side, "control_or_whitespace", repr(token[:64]))


def _capability_error(side: str, rule: str, value: str | None = None) -> InvalidCapabilities:
    field = f"{side}_capabilities"
    value_detail = {} if value is None else {"value": value}
    return InvalidCapabilities(field=field, rule=f"{side}:{rule}", **value_detail, rule_is="problem")


def capabilities_match(required: Iterable[str], offered: Iterable[str]) -> bool:
    """Return whether the offered capabilities include all the required capabilities."""
    return set(required).issubset(offered)


def missing_capabilities(required: Iterable[str], offered: Iterable[str]) -> tuple[str, ...]:
    """Return the required capabilities that are not offered, sorted."""
    return tuple(sorted(set(required).difference(offered)))


def require_capabilities(required: Iterable[str], offered: Iterable[str]) -> None:
    """Check that a worker offers all the required capabilities.

    Raises:
        CapabilityMismatch: some are missing. The detail ``missing`` lists them, sorted and comma-separated.
    """
    missing = missing_capabilities(required, offered)
    if missing:
        raise CapabilityMismatch(missing=",".join(missing))
