"""The execution policy: retries, timeouts, suspension, routing, streams, and its parsing.

A policy field is honoured or refused with ``invalid_policy_json``, never ignored. These are
refused: ``fallback_policy``, ``preferred_locality`` and ``isolation_level`` of
``routing_requirements``, and names that no policy has.
``priority`` and ``delay_until`` apply when the create command leaves its own unset.
In JSON, ``required_capabilities`` may also stand at the top level; both lists are then required.
"""

from __future__ import annotations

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
    """What happens when a suspension's deadline strikes."""

    FAIL = "fail"
    CANCEL = "cancel"
    EXPIRE = "expire"
    AUTO_RESUME_WITH_TIMEOUT_SIGNAL = "auto_resume_with_timeout_signal"
    ESCALATE = "escalate"

    @classmethod
    def _missing_(cls, value: object) -> Self | None:
        """Accept ``auto_resume``, the short spelling that the contracts also use."""
        return cls("auto_resume_with_timeout_signal") if value == "auto_resume" else super()._missing_(value)


class DurabilityMode(Word):
    """How soon a stream's frames must be on disk. Both are on disk before they are acknowledged."""

    BUFFERED = "buffered"
    DURABLE = "durable"


class FixedBackoff(Value, tag_field="type", tag="fixed"):
    """Wait the same time before every retry."""

    delay_ms: DurationMs = 1_000


class ExponentialBackoff(Value, tag_field="type", tag="exponential"):
    """Wait longer before each retry, up to a maximum."""

    initial_delay_ms: DurationMs = 1_000
    max_delay_ms: DurationMs = 60_000
    multiplier: Annotated[float, Meta(ge=1.0, le=1_000.0)] = 2.0
    jitter: bool = False


Backoff: TypeAlias = FixedBackoff | ExponentialBackoff


class RetryPolicy(Value):
    """How failures are retried. No categories means that every failure is retried."""

    max_retries: Tally = RETRIES_DEFAULT
    backoff: Backoff = ExponentialBackoff()
    retryable_categories: Annotated[tuple[OptionalName, ...], Meta(max_length=CATEGORIES_MAX)] = ()


class TimeoutPolicy(Value):
    """How long an attempt and the whole execution may take."""

    attempt_timeout_ms: PositiveMs | None = None
    execution_deadline_ms: PositiveMs | None = None
    max_reclaim_count: Tally = RECLAIM_COUNT_MAX


class SuspensionPolicy(Value):
    """What a suspension does that names no timeout of its own."""

    default_timeout_ms: DurationMs | None = None
    timeout_behavior: TimeoutBehavior = TimeoutBehavior.FAIL


class RoutingRequirements(Value):
    """What a worker must be able to do."""

    required_capabilities: tuple[str, ...] = ()


class StreamPolicy(Value):
    """How the frame streams of an execution are kept."""

    durability_mode: DurabilityMode = DurabilityMode.BUFFERED
    retention_maxlen: Tally = STREAM_RETENTION_MAXLEN
    """How many durable frames of an attempt are kept, the newest; 0 keeps all of them. What is removed is
    told to readers by a ``frames_removed``."""
    retention_ttl_ms: PositiveMs | None = None
    """How long after its end the execution, and its streams with it, is kept at least."""


class ExecutionPolicy(Value, gc=True, weakref=True):
    """How one execution is to be treated. The execution's policy wins over the handler's."""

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
    """The signals that may be sent before anything waits for them, each with a JSON Schema or nothing."""
    budget_ids: Annotated[tuple[Name, ...], Meta(max_length=BUDGETS_PER_EXECUTION_MAX)] | None = None
    """Ids or names of the budgets that must have headroom before the execution is claimed."""
    quota_policy_id: Name | None = None
    """Id or name of the quota policy that must admit each claim of the execution."""
    limits: AmountByDimension | None = None
    """How much the execution and all its descendants may spend together."""

    @property
    def reclaim_cap(self) -> int:
        """How often the execution may be reclaimed; the top-level field wins."""
        if self.max_reclaim_count is not None:
            return self.max_reclaim_count
        timeouts = self.timeout_policy
        return RECLAIM_COUNT_MAX if timeouts is None else timeouts.max_reclaim_count

    @property
    def required_capabilities(self) -> tuple[str, ...]:
        """What a worker must be able to do, sorted."""
        routing = self.routing_requirements
        return () if routing is None else tuple(sorted(set(routing.required_capabilities)))


def parse_policy(text: str | bytes) -> ExecutionPolicy | None:
    """Parse a policy from JSON. Blank text, ``null`` and ``{}`` mean that there is none.

    Raises:
        InvalidPolicyJson: the text is not JSON, or a field cannot be honoured.
        InvalidCapabilities: the required capabilities break a rule.
    """
    return policy_from_builtins(_decoded(text))


def parse_retry_policy(text: str) -> RetryPolicy | None:
    """Parse a retry policy from JSON. Blank text, ``null`` and ``{}`` mean that there is none.

    Raises:
        InvalidPolicyJson: the text is not a retry policy, or a field cannot be honoured.
    """
    raw = _decoded(text)
    if raw == {}:
        return None
    policy = policy_from_builtins({"retry_policy": raw})
    return None if policy is None else policy.retry_policy


def _decoded(text: str | bytes) -> Any:
    if not text.strip():
        return None
    if len(text) > JSON_CHARS_MAX:
        raise InvalidPolicyJson(field="policy", rule="too_long")
    try:
        return msgspec.json.decode(text)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise InvalidPolicyJson(field="policy", rule="malformed") from error


def policy_from_builtins(raw: Any) -> ExecutionPolicy | None:
    """Make a policy from what a JSON decoder returns.

    Raises:
        InvalidPolicyJson: a field cannot be honoured.
        InvalidCapabilities: the required capabilities break a rule.
    """
    if raw is None or raw == {}:
        return None
    if not isinstance(raw, dict):
        raise InvalidPolicyJson(field="policy", rule="not_object")
    raw = _normalise_routing(raw)
    _refuse_names(raw, ExecutionPolicy, "policy")
    for name, part in _PARTS.items():
        inner = raw.get(name)
        if isinstance(inner, dict):
            _refuse_names(inner, part, f"policy.{name}")
    try:
        return msgspec.convert(raw, ExecutionPolicy)
    except msgspec.ValidationError as error:
        raise InvalidPolicyJson(field="policy", rule=f"malformed: {error}") from error


def _normalise_routing(raw: dict[str, Any]) -> dict[str, Any]:
    """Check the required capabilities, and move those given at the top level to the routing requirements."""
    raw = raw.copy()
    routing, top_level = raw.get("routing_requirements"), raw.pop("required_capabilities", None)
    if routing is None and _asks_for_nothing(top_level):
        return raw
    routing = {} if routing is None else routing
    if not isinstance(routing, dict):
        raise InvalidPolicyJson(field="policy.routing_requirements", rule="routing_requirements:not_object")
    required = check_capabilities(routing.get("required_capabilities", ()))
    if not _asks_for_nothing(top_level):
        required = check_capabilities((*required, *check_capabilities(top_level)))
    return {**raw, "routing_requirements": {**routing, "required_capabilities": required}}


# Where the parts of a policy stand, so that a misplaced name is refused instead of lost.
_PARTS: dict[str, type[Value]] = {
    "retry_policy": RetryPolicy,
    "timeout_policy": TimeoutPolicy,
    "suspension_policy": SuspensionPolicy,
    "routing_requirements": RoutingRequirements,
    "stream_policy": StreamPolicy,
}


def _refuse_names(raw: dict[str, Any], known: type[Value], path: str) -> None:
    for name, value in raw.items():
        if name not in known.__struct_fields__ and not _asks_for_nothing(value):
            raise InvalidPolicyJson(field=f"{path}.{name}", rule=f"{name}:not_supported")


def _asks_for_nothing(value: Any) -> bool:
    """Whether there is nothing to refuse: an empty list, or an object of which all parts are empty."""
    return value in (None, []) or (isinstance(value, dict) and all(map(_asks_for_nothing, value.values())))


def check_capabilities(tokens: Any, side: str = "required") -> tuple[str, ...]:
    """Check capability tokens and return them sorted, each once.

    Raises:
        InvalidCapabilities: the rule is ``required:not_array``, ``:non_string_token``,
            ``:empty_token``, ``:comma_in_token``, ``:control_or_whitespace``,
            ``:too_many_tokens`` or ``:too_many_bytes`` (or the same after ``worker:``).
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
    shown = {} if value is None else {"value": value}
    return InvalidCapabilities(field=field, rule=f"{side}:{rule}", **shown)


def capabilities_match(required: Iterable[str], offered: Iterable[str]) -> bool:
    """Say whether a worker that offers these capabilities may take the work."""
    return set(required).issubset(offered)


def missing_capabilities(required: Iterable[str], offered: Iterable[str]) -> tuple[str, ...]:
    """List what the worker lacks, sorted."""
    return tuple(sorted(set(required).difference(offered)))


def require_capabilities(required: Iterable[str], offered: Iterable[str]) -> None:
    """Refuse a worker that lacks a capability.

    Raises:
        CapabilityMismatch: the detail ``missing`` lists what is lacking, sorted, with commas.
    """
    missing = missing_capabilities(required, offered)
    if missing:
        raise CapabilityMismatch(missing=",".join(missing))
