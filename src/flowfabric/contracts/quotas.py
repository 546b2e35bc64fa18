"""Quota policies, which limit the rate of claims in a sliding window and the number of concurrent claims."""

from typing import Annotated, Self, TypeAlias

from msgspec import Meta
from msgspec.structs import replace

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.counts import CappedCount
from flowfabric.contracts.ids import (
    Amount,
    AttemptIndex,
    DurationMs,
    ExecutionId,
    LeaseFence,
    Namespace,
    OptionalName,
    QuotaPolicyId,
    Text,
    TimestampMs,
)
from flowfabric.contracts.limits import (
    PAGE_ROWS_MAX,
    QUOTA_JITTER_MS_MAX,
    QUOTA_REQUESTS_MAX,
    QUOTA_WINDOW_S_MAX,
)
from flowfabric.contracts.overrides import Declared, Declarer, Override, OverridesRemoved, SettingNames
from flowfabric.contracts.zero_limits import stated_limit
from flowfabric.errors import InvalidQuotaSpec

JitterMs: TypeAlias = Annotated[int, Meta(ge=0, le=QUOTA_JITTER_MS_MAX)]


class QuotaPolicyCreated(Outcome, tag="Created"):
    """The quota policy was created."""

    quota_policy_id: QuotaPolicyId


class QuotaPolicyExists(Outcome, tag="AlreadySatisfied"):
    """An identical quota policy already exists."""

    quota_policy_id: QuotaPolicyId


CreateQuotaPolicyResult: TypeAlias = QuotaPolicyCreated | QuotaPolicyExists


class CreateQuotaPolicyArgs(Command[CreateQuotaPolicyResult]):
    """Create a quota policy. A limit of 0 means unlimited, unless ``zero_limits`` names it.

    A named policy must use the id ``quota_policy_id_of(namespace, name)``.
    """

    quota_policy_id: QuotaPolicyId
    window_seconds: Amount
    max_requests_per_window: Amount
    max_concurrent: Amount
    namespace: Namespace | None = None
    """The quota policy's namespace.

    Defaults to the caller's namespace, or to ``default`` if the caller is not bound to a namespace.
    """
    name: OptionalName = ""
    now: TimestampMs | None = None
    existing_only: bool = False
    """If true, create nothing, and only check that an identical quota policy exists.

    The server sets this flag if the caller's API token is not permitted to create quota policies.
    """
    zero_limits: SettingNames = ()
    """Those of ``max_requests`` and ``max_concurrent`` whose 0 allows nothing, instead of being no limit."""

    def validate(self) -> None:
        """Validate the rate limit and the length of its window."""
        require_valid_rate(self.window_seconds, self.max_requests_per_window)


class DeclareQuotaPolicyArgs(Command[Declared]):
    """Create a quota policy or update its declared limits. Operator overrides stay in force."""

    quota: CreateQuotaPolicyArgs
    declarer: Declarer = Declarer()

    def validate(self) -> None:
        """Validate the nested quota policy definition."""
        self.quota.validate()


class QuotaLimitsChanged(Outcome, tag="Changed"):
    """The quota policy's limits were changed. The fields give the new limits."""

    window_seconds: Amount
    max_requests_per_window: Amount
    max_concurrent: Amount
    zero_limits: SettingNames = ()
    """Those of ``max_requests`` and ``max_concurrent`` whose 0 allows nothing, instead of being no limit."""


class ChangeQuotaLimitsArgs(Command[QuotaLimitsChanged]):
    """Override the given limits of a quota policy. Other limits and running handlers are unaffected."""

    quota_policy_id: QuotaPolicyId
    window_seconds: Amount | None = None
    max_requests_per_window: Amount | None = None
    max_concurrent: Amount | None = None
    reason: Text = ""
    zero_limits: SettingNames = ()
    """Those of ``max_requests`` and ``max_concurrent`` whose 0 allows nothing, instead of being no limit."""


class RemoveQuotaOverridesArgs(Command[OverridesRemoved]):
    """Remove operator overrides from a quota policy, restoring its declared limits."""

    quota_policy_id: QuotaPolicyId
    settings: SettingNames = ()
    """The overrides to remove. If empty, all overrides are removed.

    The possible values are ``window_seconds``, ``max_requests`` and ``max_concurrent``.
    """
    reason: Text = ""


class QuotaPolicyLimits(Value):
    """A quota policy's limits and current usage. A limit is None only in the form that ``stated`` returns."""

    quota_policy_id: QuotaPolicyId
    window_seconds: Amount
    max_requests_per_window: Amount | None
    max_concurrent: Amount | None
    active: Amount
    """The number of executions that currently hold a quota slot."""
    name: str = ""
    created_at: TimestampMs | None = None
    window_full_until: TimestampMs | None = None
    """The time at which the rate limit will allow another claim, or None if it allows one now."""
    namespace: str = ""
    overrides: tuple[Override, ...] = ()
    zero_limits: SettingNames = ()
    """Those of ``max_requests`` and ``max_concurrent`` whose 0 allows nothing, instead of being no limit."""

    def stated(self) -> Self:
        """Return the limits as users state them: None for no limit, and 0 if one allows nothing."""
        return replace(
            self,
            max_requests_per_window=stated_limit(
                self.max_requests_per_window, "max_requests", self.zero_limits
            ),
            max_concurrent=stated_limit(self.max_concurrent, "max_concurrent", self.zero_limits),
        )

    @property
    def unlimited(self) -> bool:
        """Whether the policy has neither a rate limit nor a concurrency limit."""
        return not (self.max_requests_per_window or self.max_concurrent or self.zero_limits)


class ReadQuotaPolicyLimitsArgs(Command[QuotaPolicyLimits | None]):
    """Read a quota policy's limits and usage; ``None`` if it does not exist."""

    quota_policy_id: QuotaPolicyId


class QuotaPoliciesPage(Value):
    """A page of quota policies, sorted by name."""

    quotas: tuple[QuotaPolicyLimits, ...]
    next_cursor: str | None = None


class ListQuotaPoliciesArgs(Command[QuotaPoliciesPage]):
    """List the quota policies of one namespace, or of all namespaces that the caller can access."""

    namespace: Namespace | None = None
    cursor: Text | None = None
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = 100


class QuotaKeyUsage(Value):
    """The usage of a quota policy by one quota key, such as a customer's id."""

    key: str
    active: Amount
    waiting: Amount
    """The number of executions waiting for admission under this key, capped at 10,000."""
    begun: Amount
    """The number of executions admitted under this key since the key came into use."""


class QuotaKeys(Value):
    """The quota keys that are in use, busiest first.

    Keys are sorted by the number of waiting runs. Ties are broken by the number that are running, and then by
    the number of started runs.
    """

    keys: tuple[QuotaKeyUsage, ...]
    waiting: CappedCount = CappedCount(count=0)
    """The number of executions that wait for the policy, with any key or without one."""


class ListQuotaKeysArgs(Command[QuotaKeys]):
    """List the busiest keys of a quota policy."""

    quota_policy_id: QuotaPolicyId
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = 10


class AdmissionGranted(Outcome, tag="Admitted"):
    """The quota policy admitted the run for one claim."""


class AlreadyAdmitted(Outcome, tag="AlreadyAdmitted"):
    """The run was already admitted for this claim, and was not counted again."""


class AdmissionRateExceeded(Outcome, tag="RateExceeded"):
    """Admission was denied because the quota's rate limit has been reached."""

    retry_after_ms: DurationMs
    """The number of milliseconds until the rate limit allows another claim."""


class AdmissionConcurrencyExceeded(Outcome, tag="ConcurrencyExceeded"):
    """Admission was denied because the quota's concurrency limit has been reached."""


CheckAdmissionResult: TypeAlias = (
    AdmissionGranted | AlreadyAdmitted | AdmissionRateExceeded | AdmissionConcurrencyExceeded
)


class CheckAdmissionArgs(Command[CheckAdmissionResult]):
    """Admit a run's next claim if the quota policy has capacity.

    The engine always enforces the policy's stored limits. If the command also states limits, they must equal
    either the limits in force or the declared limits (without operator overrides).
    """

    quota_policy_id: QuotaPolicyId
    execution_id: ExecutionId
    now: TimestampMs | None = None
    window_seconds: Amount | None = None
    rate_limit: Amount | None = None
    concurrency_cap: Amount | None = None
    jitter_ms: JitterMs | None = None
    """The maximum random delay added to ``retry_after_ms``, to spread out retries."""
    quota_key: OptionalName | None = None
    """The quota key whose limits are checked."""


class AdmissionReleased(Outcome, tag="Released"):
    """The run's quota slot was freed. Its admission still counts towards the rate limit."""


ReleaseAdmissionResult: TypeAlias = AdmissionReleased


class ReleaseAdmissionArgs(Command[ReleaseAdmissionResult]):
    """Release a run's quota slot. The command is idempotent."""

    quota_policy_id: QuotaPolicyId
    execution_id: ExecutionId


class QuotaReconciled(Outcome, tag="Reconciled"):
    """The result of checking a quota policy's slot counter against the slots that are actually held.

    ``action`` is ``consistent`` if the counter was right, ``corrected`` if it was wrong, or ``busy`` if the
    usage changed during the check.
    """

    action: str
    active: Amount


class ReconcileQuotaCountersArgs(Command[QuotaReconciled]):
    """Recount the runs that hold a quota policy's slots, and correct its counter if it is wrong."""

    quota_policy_id: QuotaPolicyId


def require_valid_rate(window_seconds: int, max_requests: int) -> None:
    """Raise ``InvalidQuotaSpec`` if the rate or window is too large, or a rate limit has no window."""
    shortest = 1 if max_requests else 0
    if not shortest <= window_seconds <= QUOTA_WINDOW_S_MAX:
        rule = f"from {shortest} to {QUOTA_WINDOW_S_MAX}"
        raise InvalidQuotaSpec(field="window_seconds", value=window_seconds, rule=rule)
    if max_requests > QUOTA_REQUESTS_MAX:
        rule = f"at most {QUOTA_REQUESTS_MAX}"
        raise InvalidQuotaSpec(field="max_requests_per_window", value=max_requests, rule=rule)


class QuotaKeyChanged(Outcome, tag="Changed"):
    """The run has its new quota key, and is back in its queue."""


class ChangeQuotaKeyArgs(Command[QuotaKeyChanged]):
    """Set the quota key of a run whose input was replaced. Requires and releases its lease."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    quota_key: OptionalName
