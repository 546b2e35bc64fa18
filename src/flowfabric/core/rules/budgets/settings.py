"""Budget settings: creating and declaring a budget, overriding its limits, and removing overrides."""

from flowfabric import errors
from flowfabric.contracts.budgets import (
    BudgetCreated,
    BudgetExists,
    BudgetLimitsChanged,
    ChangeBudgetLimitsArgs,
    CreateBudgetArgs,
    CreateBudgetResult,
    DeclareBudgetArgs,
    EnforcementMode,
    OnHardLimit,
    OnSoftLimit,
    RemoveBudgetOverridesArgs,
)
from flowfabric.contracts.ids import budget_id_of
from flowfabric.contracts.limits import LEDGERS_JOINED_EVERY_MS
from flowfabric.contracts.overrides import Declared, OverridesRemoved, SettingValue
from flowfabric.contracts.zero_limits import HARD, SOFT, setting_numbers, setting_values
from flowfabric.core.records import FORGOTTEN, PER, Budget, BudgetUsage, Settings, budget_identity
from flowfabric.core.registry import rule
from flowfabric.core.rules.budgets.manage import (
    begin_period,
    budget_subject,
    date_settled_usage,
    get_budget,
    get_usage,
    log_budget_action,
    next_reset_at,
    open_or_close,
    require_dimensions,
    usage_keys,
)
from flowfabric.core.rules.budgets.usage import charge, ledger_of
from flowfabric.core.rules.shared import overrides
from flowfabric.core.rules.shared.names import owner_of, require_unreserved
from flowfabric.core.rules.shared.operator_log import creation_denied, format_amounts
lazy from flowfabric.core.work import Work


@rule(CreateBudgetArgs, subject=budget_subject, reads=usage_keys)
def create_budget(work: Work, args: CreateBudgetArgs) -> CreateBudgetResult:
    """Create a budget. If it already exists with the same declared values, leave it unchanged.

    Raises:
        InvalidInput: the namespace is not the caller's, or the id is not derived from the name.
        BudgetConflict: a budget with this id exists with a different definition.
    """
    namespace, existing = _find_own(work, args)
    values = _declared_values(args)
    if existing is not None:
        if _settings_of(existing).declared != values:
            raise errors.BudgetConflict(budget_id=args.budget_id, name=args.name)
        return BudgetExists(budget_id=args.budget_id)
    if args.existing_only:
        raise creation_denied("budget", args.name)
    require_unreserved(work, args.namespace, args.name, "budget_id", args.budget_id)
    budget = Budget(
        budget_id=args.budget_id,
        namespace=namespace,
        name=args.name,
        created_at=work.now,
        last_updated_at=work.now,
        # Executions may already be waiting for this budget to exist, so schedule their wake-up.
        waking_at=work.now,
        joining_at=work.now + LEDGERS_JOINED_EVERY_MS,
    )
    _store(work, budget, overrides.new_settings(values, overrides.digest_of(values)))
    work.add(budget)
    work.add(usage := BudgetUsage(budget_id=args.budget_id, namespace=namespace))
    log_budget_action(work, budget, "budget_created", new=format_amounts(budget.hard))
    if budget.zero_limits:
        open_or_close(work, work.edit(budget), usage)
    return BudgetCreated(budget_id=args.budget_id)


@rule(
    DeclareBudgetArgs,
    subject=lambda args: budget_subject(args.budget),
    reads=lambda args: usage_keys(args.budget),
    idempotent=False,
)
def declare_budget(work: Work, args: DeclareBudgetArgs) -> Declared:
    """Create a budget or update its declared values, keeping its usage and overrides.

    Raises:
        InvalidInput: see ``create_budget``.
        BudgetConflict: the id belongs to another namespace.
    """
    namespace, budget = _find_own(work, args.budget)
    if budget is None:
        create_budget(work, args.budget)
        return Declared(changed=True)
    before, values = _settings_of(budget), _declared_values(args.budget)
    if args.budget.existing_only:
        return Declared(changed=False, is_accepted=before.declared == values, overrides=before.overrides)
    after = overrides.declare(
        work,
        before,
        values,
        digest=overrides.digest_of(values),
        namespace=namespace,
        declarer=args.declarer,
        is_overridable=_is_limit,
    )
    if after is None:
        return Declared(changed=False, is_accepted=False, overrides=before.overrides)
    if after != before:
        _apply(work, work.edit(budget), after)
    if changed := values != before.declared:
        change = overrides.differences(before.declared, values)
        log_budget_action(
            work, budget, "budget_declared", **change, overridden=overrides.overridden(after.overrides)
        )
    return Declared(changed=changed, overrides=after.overrides)


@rule(ChangeBudgetLimitsArgs, subject=budget_subject, reads=usage_keys, idempotent=False)
def change_budget_limits(work: Work, args: ChangeBudgetLimitsArgs) -> BudgetLimitsChanged:
    """Override a budget's limits, with effect from the next usage report and the next claim.

    Raises:
        BudgetNotFound: the budget does not exist.
        InvalidInput: the budget would have too many dimensions.
    """
    budget = work.edit(get_budget(work, args.budget_id))
    old_hard, old_soft = budget.hard, budget.soft
    changes, known = dict[str, int](), {*_settings_of(budget).in_force, *args.zero_limits}
    for dimension, hard, soft in zip(args.dimensions, args.hard_limits, args.soft_limits, strict=True):
        if hard is not None:
            changes[HARD + dimension] = hard
        # A caller that sends both limits gives 0 for a soft limit that does not exist.
        if soft is not None and (soft or SOFT + dimension in known):
            changes[SOFT + dimension] = soft
    values = setting_values(changes, args.zero_limits)
    _apply(work, budget, overrides.override(work, _settings_of(budget), values, args.reason))
    require_dimensions(budget.hard_limits)
    # The budget may be closed because it refused a usage report. Reopen it even if no limit has changed.
    open_or_close(work, budget, get_usage(work, budget))
    log_budget_action(
        work,
        budget,
        "budget_limits_changed",
        old=format_amounts(old_hard),
        new=format_amounts(budget.hard),
        old_soft=format_amounts(old_soft),
        new_soft=format_amounts(budget.soft),
        reason=args.reason,
    )
    return BudgetLimitsChanged(
        hard_limits=budget.hard_limits, soft_limits=budget.soft_limits, zero_limits=budget.zero_limits
    )


@rule(RemoveBudgetOverridesArgs, subject=budget_subject, reads=usage_keys, idempotent=False)
def remove_budget_overrides(work: Work, args: RemoveBudgetOverridesArgs) -> OverridesRemoved:
    """Remove overrides from a budget, restoring its declared limits.

    Raises:
        BudgetNotFound: the budget does not exist.
        InvalidInput: a setting name is not one of the budget's limits.
    """
    budget = get_budget(work, args.budget_id)
    before = _settings_of(budget)
    limits = {prefix + dimension for prefix in (HARD, SOFT) for dimension in budget.hard_limits}
    after, removed = overrides.remove_overrides(before, args.settings, limits.__contains__)
    if removed:
        _apply(work, work.edit(budget), after)
        log_budget_action(
            work,
            budget,
            "budget_overrides_removed",
            settings=overrides.overridden(removed),
            **overrides.differences(before.in_force, after.in_force),
            reason=args.reason,
        )
    return OverridesRemoved(removed=removed)


def _find_own(work: Work, args: CreateBudgetArgs) -> tuple[str, Budget | None]:
    """Return the namespace for the command's budget, and the existing budget or None."""
    namespace = owner_of(work, args.namespace)
    if args.name and args.budget_id != budget_id_of(namespace, args.name):
        raise errors.InvalidInput(field="budget_id", value=args.budget_id, rule="the id of the name")
    existing = work.read(Budget, budget_identity(args.budget_id))
    if existing is not None and (existing.namespace, existing.name) != (namespace, args.name):
        raise errors.BudgetConflict(budget_id=args.budget_id, name=args.name)
    return namespace, existing


def _is_limit(setting: str) -> bool:
    return setting.startswith((HARD, SOFT))


def _declared_values(args: CreateBudgetArgs) -> dict[str, SettingValue]:
    hard = dict(zip(args.dimensions, args.hard_limits, strict=True))
    values = _values(args, hard, dict(zip(args.dimensions, args.soft_limits, strict=True)))
    # The interval only makes the budget due; see `next_reset_at`.
    return values | {PER: args.per_ms, "reset_interval_ms": args.per_ms} if args.per_ms else values


def _values(
    budget: Budget | CreateBudgetArgs, hard: dict[str, int], soft: dict[str, int]
) -> dict[str, SettingValue]:
    # Store FAIL as its synonym DENY, so that releases that support only DENY can read the record.
    on_hard_limit = OnHardLimit.DENY if budget.on_hard_limit is OnHardLimit.FAIL else budget.on_hard_limit
    limits = {HARD + name: limit for name, limit in hard.items()}
    limits |= {SOFT + name: limit for name, limit in soft.items()}
    return {
        "scope_type": budget.scope_type,
        "scope_id": budget.scope_id,
        "enforcement_mode": str(budget.enforcement_mode),
        "on_hard_limit": str(on_hard_limit),
        "on_soft_limit": str(budget.on_soft_limit),
        "reset_interval_ms": budget.reset_interval_ms,
        **setting_values(limits, budget.zero_limits),
    }


def _settings_of(budget: Budget) -> Settings:
    """Return the budget's settings, deriving them from its fields if an earlier release stored it.

    Store formats 1 and 2 do not show reliably whether an operator has changed a limit, because a reset also
    sets ``last_updated_at``. Any budget that was updated in those formats is therefore marked with
    ``may_hide_overrides``.
    """
    return budget.settings or Settings(
        declared=_values(budget, budget.hard_limits, budget.soft_limits),
        may_hide_overrides=budget.last_updated_at != budget.created_at
        or ChangeBudgetLimitsArgs.__name__ in overrides.recent_command_names(budget),
    )


def _apply(work: Work, budget: Budget, settings: Settings) -> None:
    """Store a budget's settings, and open or close the budget if its effective values have changed.

    ``budget`` must be an editable copy.
    """
    has_changed = settings.in_force != _settings_of(budget).in_force
    had_per = budget.per_ms
    _store(work, budget, settings)
    if not has_changed:
        return
    budget.last_updated_at = work.now
    usage = work.edit(get_usage(work, budget)) if had_per or budget.per_ms else get_usage(work, budget)
    if had_per and not budget.per_ms:
        # The ledgers include expired amounts, so a new period takes over only what still counts.
        counting = usage.usage
        begin_period(work, budget)
        usage.usage, usage.promises = counting, ()
        charge(ledger_of(work, budget, FORGOTTEN), counting)
    elif had_per and had_per != budget.per_ms:
        usage.expiring = tuple((at - had_per + budget.per_ms, part) for at, part in usage.expiring)
    open_or_close(work, budget, usage)
    date_settled_usage(work, budget, usage)


def _store(work: Work, budget: Budget, settings: Settings) -> None:
    values = settings.in_force
    dimensions = dict.fromkeys(setting.partition(".")[2] for setting in values if _is_limit(setting))
    budget.settings = settings
    numbers, budget.zero_limits = setting_numbers(values)
    budget.hard_limits = {name: numbers.get(HARD + name, 0) for name in dimensions}
    budget.soft_limits = {name: numbers.get(SOFT + name, 0) for name in dimensions}
    budget.scope_type, budget.scope_id = str(values["scope_type"]), str(values["scope_id"])
    budget.enforcement_mode = EnforcementMode(str(values["enforcement_mode"]))
    budget.on_hard_limit = OnHardLimit(str(values["on_hard_limit"]))
    budget.on_soft_limit = OnSoftLimit(str(values["on_soft_limit"]))
    budget.reset_interval_ms = int(values["reset_interval_ms"])
    # Do not skip a reset that is already due, or put off an expiry.
    earlier, reset_at = budget.next_reset_at, next_reset_at(budget, work.now)
    if earlier is None or (earlier > work.now and not (budget.per_ms and earlier < (reset_at or 0))):
        budget.next_reset_at = reset_at
