"""Quota policies: how many claims there may be in a sliding window, and how many at the same time."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import (
    Amount,
    DurationMs,
    ExecutionId,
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
from flowfabric.errors import InvalidQuotaSpec

JitterMs: TypeAlias = Annotated[int, Meta(ge=0, le=QUOTA_JITTER_MS_MAX)]


class QuotaPolicyCreated(Outcome, tag="Created"):
    """The quota policy exists now."""

    quota_policy_id: QuotaPolicyId


class QuotaPolicyExists(Outcome, tag="AlreadySatisfied"):
    """The same quota policy existed before."""

    quota_policy_id: QuotaPolicyId


CreateQuotaPolicyResult: TypeAlias = QuotaPolicyCreated | QuotaPolicyExists


class CreateQuotaPolicyArgs(Command[CreateQuotaPolicyResult]):
    """Create a quota policy. A limit of 0 means that there is none.

    A policy with a name has the id that ``quota_policy_id_of`` makes of the namespace and the name.
    """

    quota_policy_id: QuotaPolicyId
    window_seconds: Amount
    max_requests_per_window: Amount
    max_concurrent: Amount
    namespace: Namespace | None = None
    """The caller's own when absent; ``default`` for a caller who has none."""
    name: OptionalName = ""
    now: TimestampMs | None = None
    existing_only: bool = False
    """Only confirm that the same one is there. The server sets it for who may not create any."""

    def validate(self) -> None:
        """Check the number of requests in a window, and the window unless they are unlimited."""
        require_valid_rate(self.window_seconds, self.max_requests_per_window)


class DeclareQuotaPolicyArgs(Command[Declared]):
    """Create a quota policy, or give it newly declared limits. Those that an operator has overridden stay."""

    quota: CreateQuotaPolicyArgs
    declarer: Declarer = Declarer()

    def validate(self) -> None:
        """Check the policy."""
        self.quota.validate()


class QuotaLimitsChanged(Outcome, tag="Changed"):
    """These limits hold from now on."""

    window_seconds: Amount
    max_requests_per_window: Amount
    max_concurrent: Amount


class ChangeQuotaLimitsArgs(Command[QuotaLimitsChanged]):
    """Override the limits that are named; the others stay. Running work is not stopped."""

    quota_policy_id: QuotaPolicyId
    window_seconds: Amount | None = None
    max_requests_per_window: Amount | None = None
    max_concurrent: Amount | None = None
    reason: Text = ""


class RemoveQuotaOverridesArgs(Command[OverridesRemoved]):
    """Return to the declared limits of a quota policy."""

    quota_policy_id: QuotaPolicyId
    settings: SettingNames = ()
    """Of ``window_seconds``, ``max_requests`` and ``max_concurrent``; all overrides when empty."""
    reason: Text = ""


class QuotaPolicyLimits(Value):
    """The limits of a quota policy, and how much of them is taken."""

    quota_policy_id: QuotaPolicyId
    window_seconds: Amount
    max_requests_per_window: Amount
    max_concurrent: Amount
    active: Amount
    """How many are admitted now."""
    name: str = ""
    created_at: TimestampMs | None = None
    window_full_until: TimestampMs | None = None
    """When the window has room again; None while it has."""
    namespace: str = ""
    overrides: tuple[Override, ...] = ()

    @property
    def unlimited(self) -> bool:
        """Whether the policy admits everything."""
        return not (self.max_requests_per_window or self.max_concurrent)


class ReadQuotaPolicyLimitsArgs(Command[QuotaPolicyLimits | None]):
    """Read a quota policy; None if there is none."""

    quota_policy_id: QuotaPolicyId


class QuotaPoliciesPage(Value):
    """Quota policies in the order of their names."""

    quotas: tuple[QuotaPolicyLimits, ...]
    next_cursor: str | None = None


class ListQuotaPoliciesArgs(Command[QuotaPoliciesPage]):
    """List the quota policies of one namespace, or of all that the caller may see."""

    namespace: Namespace | None = None
    cursor: Text | None = None
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = 100


class QuotaKeyUsage(Value):
    """How busy one key of a quota policy is."""

    key: str
    active: Amount
    waiting: Amount
    """How many executions are held back, counted up to 10,000."""
    begun: Amount
    """How many have begun since the key came into use."""


class QuotaKeys(Value):
    """Keys in use: first those for which work waits, then by how much runs and has begun."""

    keys: tuple[QuotaKeyUsage, ...]


class ListQuotaKeysArgs(Command[QuotaKeys]):
    """List the busiest keys of a quota policy."""

    quota_policy_id: QuotaPolicyId
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = 10


class AdmissionGranted(Outcome, tag="Admitted"):
    """The execution may be claimed once."""


class AlreadyAdmitted(Outcome, tag="AlreadyAdmitted"):
    """The execution was admitted to this claim before. Nothing was counted again."""


class AdmissionRateExceeded(Outcome, tag="RateExceeded"):
    """The window is full."""

    retry_after_ms: DurationMs
    """When the window has room again, counted from now."""


class AdmissionConcurrencyExceeded(Outcome, tag="ConcurrencyExceeded"):
    """As many are admitted as may be at the same time."""


CheckAdmissionResult: TypeAlias = (
    AdmissionGranted | AlreadyAdmitted | AdmissionRateExceeded | AdmissionConcurrencyExceeded
)


class CheckAdmissionArgs(Command[CheckAdmissionResult]):
    """Admit the next claim of an execution, if the quota policy has room for it.

    The policy's limits decide. A caller that names limits has to name those in force or the declared ones.
    """

    quota_policy_id: QuotaPolicyId
    execution_id: ExecutionId
    now: TimestampMs | None = None
    window_seconds: Amount | None = None
    rate_limit: Amount | None = None
    concurrency_cap: Amount | None = None
    jitter_ms: JitterMs | None = None
    """Up to so much is added to ``retry_after_ms`` by chance, to spread those who are refused."""
    quota_key: OptionalName | None = None
    """The key whose limits are asked."""


class AdmissionReleased(Outcome, tag="Released"):
    """The execution is not counted as running any more. The window remembers that it was admitted."""


ReleaseAdmissionResult: TypeAlias = AdmissionReleased


class ReleaseAdmissionArgs(Command[ReleaseAdmissionResult]):
    """Give an admission back. Doing so twice is harmless."""

    quota_policy_id: QuotaPolicyId
    execution_id: ExecutionId


class QuotaReconciled(Outcome, tag="Reconciled"):
    """The counter was ``consistent`` with the admissions, was ``corrected``, or is ``busy``."""

    action: str
    active: Amount


class ReconcileQuotaCountersArgs(Command[QuotaReconciled]):
    """Count the admissions, and correct the counter if it differs."""

    quota_policy_id: QuotaPolicyId


def require_valid_rate(window_seconds: int, max_requests: int) -> None:
    """Refuse too many requests, too long a window, and limited requests without a window."""
    shortest = 1 if max_requests else 0
    if not shortest <= window_seconds <= QUOTA_WINDOW_S_MAX:
        rule = f"from {shortest} to {QUOTA_WINDOW_S_MAX}"
        raise InvalidQuotaSpec(field="window_seconds", value=window_seconds, rule=rule)
    if max_requests > QUOTA_REQUESTS_MAX:
        rule = f"at most {QUOTA_REQUESTS_MAX}"
        raise InvalidQuotaSpec(field="max_requests_per_window", value=max_requests, rule=rule)
