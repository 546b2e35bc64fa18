"""Budgets and quota policies as users of ``FlowFabric`` hold them: by name."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, TypeAlias, TypeVar

from flowfabric import errors
from flowfabric.contracts.budgets import (
    BudgetStatus,
    ChangeBudgetLimitsArgs,
    CreateBudgetArgs,
    EnforcementMode,
    GetBudgetStatusArgs,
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
from flowfabric.util.arguments import amounts, milliseconds, require

if TYPE_CHECKING:
    from flowfabric.engine.layers import EntryPoint

Amounts: TypeAlias = Mapping[str, int]
W = TypeVar("W", bound=StrEnum)


class Budget:
    """A budget of one namespace, by its name or id. Making one asks the store nothing.

    Attributes:
        name: the name or id.
        budget_id: the id that the contracts know it by.
    """

    def __init__(self, engine: EntryPoint, namespace: str, name: str) -> None:
        require(name, str, "name", "the name or id of a budget")
        self.name = name
        self.budget_id = budget_id_of(namespace, name)
        self._engine = engine
        self._namespace = namespace

    def __repr__(self) -> str:
        return f"<Budget {self.name!r} in {self._namespace!r}>"

    async def status(self) -> BudgetStatus:
        """Limits, overrides, usage, breaches and the next reset.

        Raises:
            BudgetNotFound: there is no such budget.
        """
        return await self._engine.execute(
            GetBudgetStatusArgs(budget_id=self.budget_id), namespace=self._namespace
        )

    async def report(self, amounts: Amounts, *, key: str | None = None) -> ReportUsageResult:
        """Count what was spent outside of any execution; handlers use ``task.report_usage``.

        Args:
            amounts: how much of which dimension.
            key: a report with the same key and content counts once in 24 hours.

        Returns:
            What became of it. ``UsageHardBreach`` says that nothing was counted.
        """
        return await self._engine.execute(
            ReportUsageAdminArgs(
                budget_id=self.budget_id,
                dimensions=tuple(amounts),
                deltas=tuple(amounts.values()),
                dedup_key=key,
            ),
            namespace=self._namespace,
        )

    async def release(self, execution_id: str) -> dict[str, int]:
        """Take back what an execution has spent in this period. Returns how much that was."""
        released = await self._engine.execute(
            ReleaseBudgetArgs(budget_id=self.budget_id, execution_id=execution_id), namespace=self._namespace
        )
        return released.released if isinstance(released, SpendReleased) else {}

    async def reset(self) -> None:
        """Begin a new period now: usage is zero again. Scheduled resets stay where they are."""
        await self._engine.execute(ResetBudgetArgs(budget_id=self.budget_id), namespace=self._namespace)

    async def change_limits(
        self, *, hard: Amounts | None = None, soft: Amounts | None = None, reason: str = ""
    ) -> None:
        """Override limits by dimension; 0 means none. Those that are not named stay. The reason is logged.

        Raises:
            BudgetNotFound: there is no such budget.
        """
        hard, soft = amounts(hard, "hard"), amounts(soft, "soft")
        change = limits_change(await self.status(), hard, soft, reason)
        await self._engine.execute(change, namespace=self._namespace)

    async def remove_overrides(self, *settings: str, reason: str = "") -> tuple[Override, ...]:
        """Return to the declared limits, and return the overrides that were removed.

        Args:
            settings: such as ``hard.tokens`` or ``soft.tokens``; all overrides when none is named.
            reason: why, for the operators' log.

        Raises:
            BudgetNotFound: there is no such budget.
            InvalidInput: it has no such setting.
        """
        command = RemoveBudgetOverridesArgs(budget_id=self.budget_id, settings=settings, reason=reason)
        return (await self._engine.execute(command, namespace=self._namespace)).removed


def budget_creation(
    name: str,
    namespace: str,
    *,
    hard: Amounts | None = None,
    soft: Amounts | None = None,
    on_hard_limit: str = OnHardLimit.DENY,
    on_soft_limit: str = OnSoftLimit.WARN,
    enforcement_mode: str = EnforcementMode.STRICT,
    reset_interval_ms: int = 0,
    scope: tuple[str, str] = ("", ""),
) -> CreateBudgetArgs:
    """The command that creates a budget of this name.

    Raises:
        InvalidInput: a word is none of those that there are, or a limit is no number.
    """
    require(name, str, "name", "the name of a budget")
    hard, soft = amounts(hard, "hard"), amounts(soft, "soft")
    dimensions = tuple(dict.fromkeys((*hard, *soft)))
    return CreateBudgetArgs(
        budget_id=budget_id_of(namespace, name),
        namespace=namespace,
        name="" if name == budget_id_of(namespace, name) else name,
        scope_type=scope[0],
        scope_id=scope[1],
        reset_interval_ms=reset_interval_ms,
        dimensions=dimensions,
        hard_limits=_limits(dimensions, hard),
        soft_limits=_limits(dimensions, soft),
        on_hard_limit=_word(OnHardLimit, "on_hard_limit", on_hard_limit),
        on_soft_limit=_word(OnSoftLimit, "on_soft_limit", on_soft_limit),
        enforcement_mode=_word(EnforcementMode, "enforcement_mode", enforcement_mode),
    )


def limits_change(current: BudgetStatus, hard: Amounts, soft: Amounts, reason: str) -> ChangeBudgetLimitsArgs:
    """The command that sets these limits. It needs both limits of a dimension, so the other one is kept."""
    dimensions = tuple(dict.fromkeys((*hard, *soft)))
    return ChangeBudgetLimitsArgs(
        budget_id=current.budget_id,
        dimensions=dimensions,
        hard_limits=_limits(dimensions, {**current.hard_limits, **hard}),
        soft_limits=_limits(dimensions, {**current.soft_limits, **soft}),
        reason=reason,
    )


def _word(known: type[W], field: str, word: str) -> W:
    if word not in tuple(known):
        raise errors.InvalidInput(field=field, value=repr(word), rule=f"one of {', '.join(known)}")
    return known(word)


def _limits(dimensions: tuple[str, ...], limits: Amounts) -> tuple[int, ...]:
    return tuple(limits.get(dimension, 0) for dimension in dimensions)


class Quota:
    """A quota policy of one namespace, by its name or id. Making one asks the store nothing."""

    def __init__(self, engine: EntryPoint, namespace: str, name: str) -> None:
        require(name, str, "name", "the name or id of a quota policy")
        self.name = name
        self.quota_policy_id = quota_policy_id_of(namespace, name)
        self._engine = engine
        self._namespace = namespace

    def __repr__(self) -> str:
        return f"<Quota {self.name!r} in {self._namespace!r}>"

    async def limits(self) -> QuotaPolicyLimits:
        """The limits in force, the overrides, and how many are active.

        Raises:
            QuotaPolicyNotFound: there is no such policy.
        """
        found = await self._engine.execute(
            ReadQuotaPolicyLimitsArgs(quota_policy_id=self.quota_policy_id), namespace=self._namespace
        )
        if found is None:
            raise errors.QuotaPolicyNotFound(name=self.name)
        return found

    async def change_limits(
        self,
        *,
        per: timedelta | float | None = None,
        max_requests: int | None = None,
        max_concurrent: int | None = None,
        reason: str = "",
    ) -> None:
        """Override the limits that are named, for all keys too. Running work is not stopped.

        Args:
            per: the length of the sliding window, in seconds or as a timedelta.
            max_requests: how many claims there may be in one window; 0 for any number.
            max_concurrent: how many executions may run at the same time; 0 for any number.
            reason: why, for the operators' log.

        Raises:
            QuotaPolicyNotFound: there is no such policy.
            InvalidQuotaSpec: a number breaks a rule.
        """
        window_ms = milliseconds(per, "per")
        command = ChangeQuotaLimitsArgs(
            quota_policy_id=self.quota_policy_id,
            window_seconds=None if window_ms is None else _whole_seconds(window_ms),
            max_requests_per_window=max_requests,
            max_concurrent=max_concurrent,
            reason=reason,
        )
        await self._engine.execute(command, namespace=self._namespace)

    async def remove_overrides(self, *settings: str, reason: str = "") -> tuple[Override, ...]:
        """Return to the declared limits, and return the overrides that were removed.

        Args:
            settings: of ``window_seconds``, ``max_requests`` and ``max_concurrent``; all when none is named.
            reason: why, for the operators' log.

        Raises:
            QuotaPolicyNotFound: there is no such policy.
            InvalidInput: it has no such setting.
        """
        command = RemoveQuotaOverridesArgs(
            quota_policy_id=self.quota_policy_id, settings=settings, reason=reason
        )
        return (await self._engine.execute(command, namespace=self._namespace)).removed

    async def busiest_keys(self, limit: int = 10) -> tuple[QuotaKeyUsage, ...]:
        """Keys that are in use, with how much of their work runs and waits."""
        asked = ListQuotaKeysArgs(quota_policy_id=self.quota_policy_id, limit=limit)
        return (await self._engine.execute(asked, namespace=self._namespace)).keys


def quota_creation(
    name: str, namespace: str, *, window_ms: int, max_requests: int, max_concurrent: int
) -> CreateQuotaPolicyArgs:
    """The command that creates a quota policy of this name.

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
        max_requests_per_window=max_requests,
        max_concurrent=max_concurrent,
    )


def _whole_seconds(window_ms: int) -> int:
    if window_ms % 1_000:
        raise errors.InvalidQuotaSpec(field="window", value=f"{window_ms} ms", rule="whole seconds")
    return window_ms // 1_000
