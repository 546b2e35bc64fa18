"""The ``budget`` and ``quota`` subcommands."""

from argparse import Namespace
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from msgspec.structs import asdict

from flowfabric.cli.exits import UsageError
from flowfabric.cli.options import given_options
from flowfabric.cli.output import (
    field_lines,
    iso_times,
    print_each,
    print_note,
    print_result,
    shown_age,
    table,
)
from flowfabric.cli.session import execute, open_engine, pages, run
from flowfabric.cli.unknown_names import dimensions_of, warn_of_unknown
from flowfabric.cli.verbs.overrides import overridden_settings, override_fields, print_removed
from flowfabric.client.budgets import Budget, Quota, as_stated, budget_creation, quota_creation
from flowfabric.contracts.budgets import BudgetCreated, BudgetStatus, HoldBudgetArgs, ResetBudgetArgs
from flowfabric.contracts.limits import BUDGET_HOLD_MS_MAX
from flowfabric.contracts.quotas import (
    ListQuotaKeysArgs,
    ListQuotaPoliciesArgs,
    QuotaPolicyCreated,
    QuotaPolicyLimits,
)
from flowfabric.contracts.spending import BudgetSummary, ListBudgetsArgs, ListTopSpendersArgs
from flowfabric.contracts.wire import to_wire
from flowfabric.core.instants import shown_duration, shown_time
from flowfabric.errors import BudgetNotFound, QuotaPolicyNotFound

type Action = Callable[[Namespace], Coroutine[Any, Any, int]]

DIMENSION_HEADERS: Final = ("DIMENSION", "USED", "SOFT", "HARD", "RESERVED")


def manage_budget(arguments: Namespace) -> int:
    """Run ``flowfabric budget``."""
    actions: dict[str, Action] = {
        "create": _create,
        "show": _show,
        "limit": _limit,
        "reset": _reset,
        "hold": _hold,
        "list": _list,
        "top": _top,
        "remove-overrides": partial(_remove_overrides, Budget),
    }
    if arguments.name is None and arguments.action != "list":
        raise UsageError(f"the budget's name is missing. Usage: flowfabric budget {arguments.action} NAME")
    try:
        return run(actions[arguments.action](arguments))
    except BudgetNotFound as error:
        # The engine knows only the id, which is derived from the name.
        message = f"There is no budget {arguments.name!r}. Run 'budget list' to see the budgets."
        raise BudgetNotFound(message, **error.details) from error


async def _create(arguments: Namespace) -> int:
    creation = budget_creation(
        arguments.name,
        arguments.namespace,
        hard=dict(arguments.hard),
        soft=dict(arguments.soft),
        on_hard_limit=arguments.on_hard_limit,
        enforcement_mode="advisory" if arguments.advisory else "strict",
        reset_interval_ms=arguments.reset_every or 0,
        per_ms=arguments.per or 0,
    )
    outcome = await execute(arguments, creation, create=True)
    done = "was created" if isinstance(outcome, BudgetCreated) else "already exists"
    return print_result(arguments, outcome, f"budget {arguments.name} {done}")


async def _show(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        status = await Budget(engine, arguments.namespace, arguments.name).status()
        closed = shown_age(status.closed_at, await engine.now())
    headroom = f"none since {closed}" if closed else "yes"
    times = [("next reset", shown_time(status.next_reset_at) or "none")]
    if status.per_ms:
        is_full = any(limit <= status.usage.get(name, 0) for name, limit in status.hard_limits.items())
        headroom = "none for now" if is_full or status.held_until else "yes"
        times = [("per", _window(status)), ("held until", shown_time(status.held_until) or "not on hold")]
    fields = [
        ("name", status.name or status.budget_id),
        ("id", status.budget_id),
        ("enforcement", f"{status.enforcement_mode}, {status.on_hard_limit} at a hard limit"),
        ("headroom", headroom),
        ("breaches", f"{status.breach_count} hard, {status.soft_breach_count} soft"),
        *times,
        *override_fields(status.overrides),
    ]
    dimensions = table(DIMENSION_HEADERS, _dimension_rows(status), flexible=0)
    return print_result(arguments, status, *field_lines(fields), *dimensions)


def _window(status: BudgetStatus | BudgetSummary) -> str:
    return shown_duration(status.per_ms, 5) if status.per_ms else "-"


def _dimension_rows(status: BudgetStatus | BudgetSummary) -> list[list[str]]:
    names = sorted({*status.usage, *status.hard_limits, *status.soft_limits})
    reserved = {name: amount for name, amount in status.reserved.items() if amount}
    limits = (status.soft_limits, status.hard_limits, reserved)
    return [
        [name, str(status.usage.get(name, 0)), *(str(amounts.get(name, "-")) for amounts in limits)]
        for name in names
    ]


async def _list(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        budgets = [
            as_stated(budget)
            async for page in pages(engine, ListBudgetsArgs(), "after")
            for budget in page.budgets
        ]
    budgets.sort(key=lambda budget: budget.name)
    times = "closed_at", "next_reset_at", "held_until"
    documents = [asdict(budget) | iso_times(budget, *times) for budget in budgets]
    windows = ["PER", "HELD UNTIL"] if any(budget.per_ms for budget in budgets) else []
    rows = [
        [
            budget.name or budget.budget_id,
            *row,
            *([_window(budget), shown_time(budget.held_until) or "-"] if windows else []),
            str(budget.waiting),
            overridden_settings(
                [override for override in budget.overrides if override.setting.partition(".")[2] == row[0]]
            ),
        ]
        for budget in budgets
        for row in _dimension_rows(budget) or [["-"] * len(DIMENSION_HEADERS)]
    ]
    lines = table(["BUDGET", *DIMENSION_HEADERS, *windows, "WAITING", "OVERRIDES"], rows, flexible=0)
    return print_each(arguments, documents, *lines)


async def _top(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        budget = Budget(engine, arguments.namespace, arguments.name)
        status = await budget.status()
        if status.per_ms:
            print_note("these are totals since the budget was created or last reset, not only the window's")
        if arguments.dimension is not None:
            known = dimensions_of(status)
            warn_of_unknown([arguments.dimension], known, f"{arguments.name} has no usage in the dimension")
        top = await engine.execute(
            ListTopSpendersArgs(
                budget_id=budget.budget_id, dimension=arguments.dimension, limit=arguments.limit
            )
        )
    unit = top.dimension
    rows = [[row.spender, row.execution_kind, f"{row.spent.get(unit, 0)} {unit}"] for row in top.spenders]
    return print_result(arguments, top, *table(["SPENDER", "HANDLER", "SPENT"], rows, flexible=1))


async def _limit(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        budget = Budget(engine, arguments.namespace, arguments.name)
        known = dimensions_of(await budget.status())
        await budget.change_limits(
            hard=dict(arguments.hard), soft=dict(arguments.soft), reason=arguments.reason
        )
        status = await budget.status()
    problem = f"the limits were changed, but {arguments.name} has no usage or declared limit in the dimension"
    warn_of_unknown(dict(arguments.hard) | dict(arguments.soft), known, problem)
    return print_result(arguments, status, f"changed the limits of {arguments.name}")


async def _remove_overrides(kind: type[Budget | Quota], arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        subject = kind(engine, arguments.namespace, arguments.name)
        return print_removed(
            arguments, await subject.remove_overrides(*arguments.setting, reason=arguments.reason)
        )


async def _reset(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        budget = Budget(engine, arguments.namespace, arguments.name)
        outcome = await engine.execute(ResetBudgetArgs(budget_id=budget.budget_id))
    return print_result(arguments, outcome, f"reset the usage of {arguments.name}")


async def _hold(arguments: Namespace) -> int:
    if arguments.duration is None:
        raise UsageError("the length of the hold is missing. Usage: flowfabric budget hold NAME --for 30s")
    async with open_engine(arguments) as engine:
        budget_id = Budget(engine, arguments.namespace, arguments.name).budget_id
        hold = HoldBudgetArgs(budget_id=budget_id, duration_ms=arguments.duration, reason=arguments.reason)
        outcome = await engine.execute(hold)
    if arguments.duration > BUDGET_HOLD_MS_MAX:
        print_note("warning: a hold lasts at most 5m; to stop runs for longer, pause their lane")
    until = shown_time(outcome.held_until)
    return print_result(arguments, outcome, f"{arguments.name} grants no reservation before {until}")


def manage_quota(arguments: Namespace) -> int:
    """Run ``flowfabric quota``."""
    actions: dict[str, Action] = {
        "create": _create_quota,
        "list": _list_quotas,
        "show": _show_quota,
        "limit": _limit_quota,
        "remove-overrides": partial(_remove_overrides, Quota),
    }
    if arguments.name is None and arguments.action != "list":
        raise UsageError(
            f"the quota policy's name is missing. Usage: flowfabric quota {arguments.action} NAME"
        )
    try:
        return run(actions[arguments.action](arguments))
    except QuotaPolicyNotFound as error:
        message = f"There is no quota policy {arguments.name!r}. Run 'quota list' to see the policies."
        raise QuotaPolicyNotFound(message, **error.details) from error


async def _create_quota(arguments: Namespace) -> int:
    creation = quota_creation(
        arguments.name,
        arguments.namespace,
        window_ms=arguments.per,
        max_requests=arguments.requests,
        max_concurrent=arguments.concurrent,
    )
    outcome = await execute(arguments, creation, create=True)
    done = "was created" if isinstance(outcome, QuotaPolicyCreated) else "already exists"
    return print_result(arguments, outcome, f"quota policy {arguments.name} {done}")


async def _limit_quota(arguments: Namespace) -> int:
    if not (flags := given_options(arguments) & {"--per", "--requests", "--concurrent"}):
        raise UsageError("specify a limit to change: --requests, --per or --concurrent")
    async with open_engine(arguments) as engine:
        quota = Quota(engine, arguments.namespace, arguments.name)
        await quota.change_limits(
            per=arguments.per / 1_000 if "--per" in flags else None,
            max_requests=arguments.requests if "--requests" in flags else ...,
            max_concurrent=arguments.concurrent if "--concurrent" in flags else ...,
            reason=arguments.reason,
        )
        limits = await quota.limits()
    return print_result(arguments, limits, f"changed the limits of {arguments.name}")


async def _list_quotas(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        quotas = [
            quota.stated()
            async for page in pages(engine, ListQuotaPoliciesArgs(), "cursor")
            for quota in page.quotas
        ]
    rows = [
        [
            quota.name or quota.quota_policy_id,
            _rate(quota),
            _at_once(quota),
            overridden_settings(quota.overrides),
        ]
        for quota in quotas
    ]
    lines = table(["QUOTA", "RATE", "AT ONCE", "OVERRIDES"], rows, flexible=0) if rows else []
    return print_each(arguments, quotas, *lines, note="" if rows else "there are no quota policies")


def _rate(limits: QuotaPolicyLimits) -> str:
    requests = limits.max_requests_per_window
    return "no limit" if requests is None else f"{requests} in {limits.window_seconds} s"


def _at_once(limits: QuotaPolicyLimits) -> int | str:
    return "no limit" if limits.max_concurrent is None else limits.max_concurrent


async def _show_quota(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        quota = Quota(engine, arguments.namespace, arguments.name)
        limits = await quota.limits()
        use = await engine.execute(ListQuotaKeysArgs(quota_policy_id=limits.quota_policy_id))
    fields = [
        ("name", limits.name or limits.quota_policy_id),
        ("id", limits.quota_policy_id),
        ("rate", _rate(limits)),
        ("at once", _at_once(limits)),
        ("running", limits.active),
        ("waiting", f"{use.waiting.count}{'' if use.waiting.exact else '+'}"),
        *override_fields(limits.overrides),
    ]
    rows = [[usage.key, usage.active, usage.waiting, usage.begun] for usage in use.keys]
    busiest = table(["KEY", "RUNNING", "WAITING", "BEGUN"], rows, flexible=0) if rows else []
    document = {**to_wire(limits), "waiting": use.waiting, "busiest_keys": use.keys}
    return print_result(arguments, document, *field_lines(fields), *busiest)
