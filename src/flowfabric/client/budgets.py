"""The client's handles to budgets and quota policies, and the commands that create them."""

from collections.abc import Mapping
from datetime import timedelta
from enum import StrEnum
from types import EllipsisType
from typing import Any, TypeAlias, cast

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.client.run_calls import Sender, send
from flowfabric.contracts.budgets import (
    BudgetStatus,
    ChangeBudgetLimitsArgs,
    CreateBudgetArgs,
    EnforcementMode,
    GetBudgetStatusArgs,
    HoldBudgetArgs,
    OnHardLimit,
    OnSoftLimit,
    ReleaseBudgetArgs,
    RemoveBudgetOverridesArgs,
    ReportUsageAdminArgs,
    ReportUsageResult,
    ResetBudgetArgs,
    SpendReleased,
)
from flowfabric.contracts.ids import budget_id_of, quota_policy_id_of
from flowfabric.contracts.limits import BUDGET_HOLD_MS_MAX
from flowfabric.contracts.overrides import Override
from flowfabric.contracts.quotas import (
    ChangeQuotaLimitsArgs,
    CreateQuotaPolicyArgs,
    ListQuotaKeysArgs,
    QuotaKeyUsage,
    QuotaPolicyLimits,
    ReadQuotaPolicyLimitsArgs,
    RemoveQuotaOverridesArgs,
)
from flowfabric.contracts.spending import BudgetSummary
from flowfabric.contracts.zero_limits import HARD, SOFT, stated_limits, zeros_among
from flowfabric.util.arguments import amounts, milliseconds, refusal, require
lazy from flowfabric.engine.interface import AnyEngine
lazy from flowfabric.engine.layers import EntryPoint

Amounts: TypeAlias = Mapping[str, int]
Limits: TypeAlias = Mapping[str, int | None]


class Budget:
    """A handle to a budget, by name or id. Creating the handle does not query the store.

    In a handler, ``report``, ``release``, ``reset`` and ``hold`` are journalled, like the calls of a ``Run``.

    Attributes:
        name: the name or id that the handle was created with.
        budget_id: the budget's id, as used in the commands of ``flowfabric.contracts``.
    """

    def __init__(self, engine: EntryPoint, namespace: str, name: str) -> None:
        require(name, str, "name", "the name or id of a budget")
        self.name = name
        self.budget_id = budget_id_of(namespace, name)
        self._engine = engine
        self._namespace = namespace
        # The journalled calls only execute commands, which any entry point can do.
        self._sender = Sender(lambda: cast("AnyEngine", engine), namespace)

    def __repr__(self) -> str:
        return f"<Budget {self.name!r} in {self._namespace!r}>"

    async def status(self) -> BudgetStatus:
        """Return the budget's limits, overrides, usage, breach counts and next reset.

        A dimension is absent from the limits if it has none.

        Raises:
            BudgetNotFound: the budget does not exist.
        """
        query = GetBudgetStatusArgs(budget_id=self.budget_id)
        return as_stated(await self._engine.execute(query, namespace=self._namespace))

    async def report(self, amounts: Amounts, *, key: str | None = None) -> ReportUsageResult:
        """Report usage that belongs to no run. Handlers use ``task.report_usage`` instead.

        Args:
            amounts: the usage to add, by dimension.
            key: a deduplication key. Reports with the same key and amounts count once within 24 hours.

        Returns:
            The outcome of the report. ``UsageHardBreach`` means that the usage was not counted.
        """
        report = ReportUsageAdminArgs(
            budget_id=self.budget_id, dimensions=tuple(amounts), deltas=tuple(amounts.values()), dedup_key=key
        )
        return await send(self._sender, ("budget.report", self.name), report)

    async def release(self, execution_id: str) -> dict[str, int]:
        """Subtract a run's usage in the current period from the budget, and return the amounts.

        A budget with ``per`` releases nothing, because its amounts expire by themselves.
        """
        release = ReleaseBudgetArgs(budget_id=self.budget_id, execution_id=execution_id)
        released = await send(self._sender, ("budget.release", self.name, execution_id), release)
        return released.released if isinstance(released, SpendReleased) else {}

    async def reset(self) -> None:
        """Reset the budget's usage to zero now. The times of scheduled resets do not change."""
        await send(self._sender, ("budget.reset", self.name), ResetBudgetArgs(budget_id=self.budget_id))

    async def hold(self, duration: timedelta | float, *, reason: str = "") -> None:
        """Grant no reservation for a time, for example because the provider has answered 429.

        Calls in progress continue, and a longer hold stays in force.

        Args:
            duration: the time in seconds or as a timedelta. More than five minutes count as five minutes.
            reason: the reason to record in the operator log.

        Raises:
            BudgetNotFound: the budget does not exist.
            InvalidInput: the duration is invalid, or the budget has no ``per``.
        """
        if (duration_ms := milliseconds(duration, "duration")) is None:
            raise refusal("duration", duration, "seconds or a timedelta, 0 or more")
        hold = HoldBudgetArgs(
            budget_id=self.budget_id, duration_ms=min(duration_ms, BUDGET_HOLD_MS_MAX), reason=reason
        )
        await send(self._sender, ("budget.hold", self.name), hold)

    async def change_limits(
        self, *, hard: Limits | None = None, soft: Limits | None = None, reason: str = ""
    ) -> None:
        """Override the budget's limits for the given dimensions, and log the reason.

        0 allows nothing, and None means no limit. Limits that are not given stay unchanged.

        Raises:
            BudgetNotFound: the budget does not exist.
        """
        await self._engine.execute(
            limits_change(self.budget_id, hard, soft, reason), namespace=self._namespace
        )

    async def remove_overrides(self, *settings: str, reason: str = "") -> tuple[Override, ...]:
        """Restore the declared limits, and return the removed overrides.

        Args:
            settings: the limits to restore, such as ``hard.tokens`` or ``soft.tokens``. Defaults to all.
            reason: the reason to record in the operator log.

        Raises:
            BudgetNotFound: the budget does not exist.
            InvalidInput: a setting is unknown.
        """
        command = RemoveBudgetOverridesArgs(budget_id=self.budget_id, settings=settings, reason=reason)
        return (await self._engine.execute(command, namespace=self._namespace)).removed


def budget_creation(
    name: str,
    namespace: str,
    *,
    hard: Limits | None = None,
    soft: Limits | None = None,
    on_hard_limit: str | None = None,
    on_soft_limit: str = OnSoftLimit.WARN,
    enforcement_mode: str = EnforcementMode.STRICT,
    reset_interval_ms: int = 0,
    per_ms: int = 0,
    scope: tuple[str, str] = ("", ""),
) -> CreateBudgetArgs:
    """Return the command that creates a budget.

    Raises:
        InvalidInput: a policy or mode is unknown, or a limit is not a number.
    """
    require(name, str, "name", "the name of a budget")
    hard, soft, zero_limits = _numbers_of(hard, soft)
    dimensions = tuple(dict.fromkeys((*hard, *soft)))
    if on_hard_limit is None:
        on_hard_limit = OnHardLimit.PAUSE if per_ms else OnHardLimit.DENY
    return CreateBudgetArgs(
        budget_id=budget_id_of(namespace, name),
        namespace=namespace,
        name="" if name == budget_id_of(namespace, name) else name,
        scope_type=scope[0],
        scope_id=scope[1],
        reset_interval_ms=reset_interval_ms,
        per_ms=per_ms,
        dimensions=dimensions,
        hard_limits=_limits(dimensions, hard),
        soft_limits=_limits(dimensions, soft),
        zero_limits=zero_limits,
        on_hard_limit=_parse_choice(OnHardLimit, "on_hard_limit", on_hard_limit),
        on_soft_limit=_parse_choice(OnSoftLimit, "on_soft_limit", on_soft_limit),
        enforcement_mode=_parse_choice(EnforcementMode, "enforcement_mode", enforcement_mode),
    )


def limits_change(
    budget_id: str, hard: Limits | None, soft: Limits | None, reason: str
) -> ChangeBudgetLimitsArgs:
    """Return the command that changes the given limits of a budget, and no others."""
    hard, soft, zero_limits = _numbers_of(hard, soft)
    dimensions = tuple(dict.fromkeys((*hard, *soft)))
    return ChangeBudgetLimitsArgs(
        budget_id=budget_id,
        dimensions=dimensions,
        hard_limits=tuple(map(hard.get, dimensions)),
        soft_limits=tuple(map(soft.get, dimensions)),
        zero_limits=zero_limits,
        reason=reason,
    )


def as_stated[B: (BudgetStatus, BudgetSummary)](budget: B) -> B:
    """Return a budget with only the limits that are set, among which 0 allows nothing."""
    return replace(
        budget,
        hard_limits=stated_limits(budget.hard_limits, HARD, budget.zero_limits),
        soft_limits=stated_limits(budget.soft_limits, SOFT, budget.zero_limits),
    )


def _numbers_of(
    hard: Limits | None, soft: Limits | None
) -> tuple[dict[str, int], dict[str, int], tuple[str, ...]]:
    """Validate a budget's limits, and return them as commands take them, with their ``zero_limits``."""
    numbers, zero_limits = [], tuple[str, ...]()
    for prefix, limits in ((HARD, hard), (SOFT, soft)):
        given: Any = limits
        if isinstance(limits, Mapping):
            zero_limits += zeros_among({f"{prefix}{name}": limit for name, limit in limits.items()})
            given = {name: 0 if limit is None else limit for name, limit in limits.items()}
        numbers.append(amounts(given, prefix.rstrip(".")))
    return numbers[0], numbers[1], zero_limits


def _parse_choice[W: StrEnum](choices: type[W], field: str, word: str) -> W:
    if word not in tuple(choices):
        raise errors.InvalidInput(field=field, value=repr(word), rule=f"one of {', '.join(choices)}")
    return choices(word)


def _limits(dimensions: tuple[str, ...], limits: Amounts) -> tuple[int, ...]:
    return tuple(limits.get(dimension, 0) for dimension in dimensions)


class Quota:
    """A handle to a quota policy, by name or id. Creating the handle does not query the store."""

    def __init__(self, engine: EntryPoint, namespace: str, name: str) -> None:
        require(name, str, "name", "the name or id of a quota policy")
        self.name = name
        self.quota_policy_id = quota_policy_id_of(namespace, name)
        self._engine = engine
        self._namespace = namespace

    def __repr__(self) -> str:
        return f"<Quota {self.name!r} in {self._namespace!r}>"

    async def limits(self) -> QuotaPolicyLimits:
        """Return the policy's current limits, its overrides, and the number of runs that hold a slot.

        A limit is None if there is none.

        Raises:
            QuotaPolicyNotFound: the policy does not exist.
        """
        policy = await self._engine.execute(
            ReadQuotaPolicyLimitsArgs(quota_policy_id=self.quota_policy_id), namespace=self._namespace
        )
        if policy is None:
            raise errors.QuotaPolicyNotFound(name=self.name)
        return policy.stated()

    async def change_limits(
        self,
        *,
        per: timedelta | float | None = None,
        max_requests: int | EllipsisType | None = ...,
        max_concurrent: int | EllipsisType | None = ...,
        reason: str = "",
    ) -> None:
        """Override the given limits of the policy, for all its quota keys.

        A limit of 0 lets no run start or resume. Running handlers are not stopped.

        Args:
            per: the length of the rate limit's sliding window, in seconds or as a timedelta.
            max_requests: the maximum number of claims per window; None for no limit.
            max_concurrent: the maximum number of concurrent runs; None for no limit.
            reason: the reason to record in the operator log.

        Raises:
            QuotaPolicyNotFound: the policy does not exist.
            InvalidQuotaSpec: a limit or the window is invalid.
        """
        window_ms = milliseconds(per, "per")
        window_seconds = None if window_ms is None else _whole_seconds(window_ms)
        command = quota_change(self.quota_policy_id, window_seconds, max_requests, max_concurrent, reason)
        await self._engine.execute(command, namespace=self._namespace)

    async def remove_overrides(self, *settings: str, reason: str = "") -> tuple[Override, ...]:
        """Restore the declared limits, and return the removed overrides.

        Args:
            settings: any of ``window_seconds``, ``max_requests`` and ``max_concurrent``. Defaults to all of
                them.
            reason: the reason to record in the operator log.

        Raises:
            QuotaPolicyNotFound: the policy does not exist.
            InvalidInput: a setting is unknown.
        """
        command = RemoveQuotaOverridesArgs(
            quota_policy_id=self.quota_policy_id, settings=settings, reason=reason
        )
        return (await self._engine.execute(command, namespace=self._namespace)).removed

    async def busiest_keys(self, limit: int = 10) -> tuple[QuotaKeyUsage, ...]:
        """Return the busiest quota keys, each with its numbers of running and waiting runs."""
        query = ListQuotaKeysArgs(quota_policy_id=self.quota_policy_id, limit=limit)
        return (await self._engine.execute(query, namespace=self._namespace)).keys


def quota_creation(
    name: str, namespace: str, *, window_ms: int, max_requests: int | None, max_concurrent: int | None
) -> CreateQuotaPolicyArgs:
    """Return the command that creates a quota policy.

    Raises:
        InvalidQuotaSpec: the window is not a whole number of seconds.
    """
    require(name, str, "name", "the name of a quota policy")
    policy_id = quota_policy_id_of(namespace, name)
    return CreateQuotaPolicyArgs(
        quota_policy_id=policy_id,
        namespace=namespace,
        name="" if name == policy_id else name,
        window_seconds=_whole_seconds(window_ms),
        max_requests_per_window=0 if max_requests is None else max_requests,
        max_concurrent=0 if max_concurrent is None else max_concurrent,
        zero_limits=zeros_among({"max_requests": max_requests, "max_concurrent": max_concurrent}),
    )


def quota_change(
    quota_policy_id: str,
    window_seconds: int | None,
    max_requests: int | EllipsisType | None,
    max_concurrent: int | EllipsisType | None,
    reason: str,
) -> ChangeQuotaLimitsArgs:
    """Return the command that changes a quota policy's limits, except those that are given as ``...``."""
    stated = {"max_requests": max_requests, "max_concurrent": max_concurrent}
    numbers = {name: 0 if limit is None else limit for name, limit in stated.items() if limit is not ...}
    return ChangeQuotaLimitsArgs(
        quota_policy_id=quota_policy_id,
        window_seconds=window_seconds,
        max_requests_per_window=numbers.get("max_requests"),
        max_concurrent=numbers.get("max_concurrent"),
        zero_limits=zeros_among(stated),
        reason=reason,
    )


def _whole_seconds(window_ms: int) -> int:
    if window_ms % 1_000:
        raise errors.InvalidQuotaSpec(field="window", value=f"{window_ms} ms", rule="whole seconds")
    return window_ms // 1_000
