"""``budget`` and ``quota``: what work may spend, and how much of it may run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import asdict

from flowfabric.budgeting import Budget, Quota, budget_creation, quota_creation
from flowfabric.cli.exits import OK, UsageError
from flowfabric.cli.output import print_fields, print_json, print_result, print_table, shown_age
from flowfabric.cli.session import execute, open_engine, run
from flowfabric.contracts.budgets import BudgetCreated, ResetBudgetArgs
from flowfabric.contracts.quotas import QuotaPolicyCreated
from flowfabric.contracts.spending import BudgetSummary, ListBudgetsArgs, ListTopSpendersArgs
from flowfabric.contracts.wire import to_wire
from flowfabric.core.instants import shown_time

if TYPE_CHECKING:
    from argparse import Namespace

    from flowfabric.contracts.budgets import BudgetStatus
    from flowfabric.contracts.quotas import QuotaPolicyLimits

DIMENSION_HEADERS: Final = ("DIMENSION", "USED", "SOFT", "HARD", "RESERVED")


def manage_budget(arguments: Namespace) -> int:
    """Carry out ``budget``."""
    actions = {"create": _create, "show": _show, "limit": _limit, "reset": _reset, "list": _list, "top": _top}
    if arguments.name is None and arguments.action != "list":
        raise UsageError(f"name the budget: flowfabric budget {arguments.action} NAME")
    return run(actions[arguments.action](arguments))


async def _create(arguments: Namespace) -> int:
    creation = budget_creation(
        arguments.name,
        arguments.namespace,
        hard=dict(arguments.hard),
        soft=dict(arguments.soft),
        on_hard_limit=arguments.on_hard_limit,
        enforcement_mode="advisory" if arguments.advisory else "strict",
        reset_interval_ms=arguments.reset_every or 0,
    )
    outcome = await execute(arguments, creation, create=True)
    created = isinstance(outcome, BudgetCreated)
    done = "was created" if created else "existed before"
    return print_result(arguments, outcome, f"budget {arguments.name} {done}")


async def _show(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        status = await Budget(engine, arguments.namespace, arguments.name).status()
        now = await engine.now()
    if arguments.json:
        print_json(status)
    else:
        _print_status(status, now)
    return OK


def _print_status(status: BudgetStatus, now: int) -> None:
    print_fields(
        [
            ("name", status.name or status.budget_id),
            ("id", status.budget_id),
            ("enforcement", f"{status.enforcement_mode}, {status.on_hard_limit} at a hard limit"),
            ("headroom", _shown_headroom(status, now)),
            ("breaches", f"{status.breach_count} hard, {status.soft_breach_count} soft"),
            ("next reset", "none" if status.next_reset_at is None else shown_time(status.next_reset_at)),
        ]
    )
    print_table(list(DIMENSION_HEADERS), _dimension_rows(status), flexible=0)


def _dimension_rows(status: BudgetStatus | BudgetSummary) -> list[list[str]]:
    names = sorted({*status.usage, *status.hard_limits, *status.soft_limits})
    limits = (status.soft_limits, status.hard_limits, status.reserved)
    return [
        [name, str(status.usage.get(name, 0)), *(str(known.get(name) or "-") for known in limits)]
        for name in names
    ]


def _shown_headroom(status: BudgetStatus, now: int) -> str:
    return "yes" if status.closed_at is None else f"none since {shown_age(status.closed_at, now)}"


async def _list(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        page = await engine.execute(ListBudgetsArgs())
        budgets = list(page.budgets)
        while page.next_after is not None:
            page = await engine.execute(ListBudgetsArgs(after=page.next_after))
            budgets += page.budgets
    budgets.sort(key=lambda budget: budget.name)
    if arguments.json:
        for budget in budgets:
            instants = {"closed_at": budget.closed_at, "next_reset_at": budget.next_reset_at}
            print_json(
                asdict(budget)
                | {name: shown_time(at).replace(" ", "T") or None for name, at in instants.items()}
            )
        return OK
    rows = [
        [budget.name or budget.budget_id, *row, str(budget.waiting)]
        for budget in budgets
        for row in _dimension_rows(budget) or [["-"] * len(DIMENSION_HEADERS)]
    ]
    print_table(["BUDGET", *DIMENSION_HEADERS, "WAITING"], rows, flexible=0)
    return OK


async def _top(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        budget_id = Budget(engine, arguments.namespace, arguments.name).budget_id
        top = await engine.execute(
            ListTopSpendersArgs(budget_id=budget_id, dimension=arguments.dimension, limit=arguments.limit)
        )
    if arguments.json:
        print_json(top)
    else:
        rows = [
            [one.spender, one.execution_kind, f"{one.spent.get(top.dimension, 0)} {top.dimension}"]
            for one in top.spenders
        ]
        print_table(["SPENDER", "KIND", "SPENT"], rows, flexible=1)
    return OK


async def _limit(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        budget = Budget(engine, arguments.namespace, arguments.name)
        await budget.change_limits(
            hard=dict(arguments.hard), soft=dict(arguments.soft), reason=arguments.reason
        )
        status = await budget.status()
    return print_result(arguments, status, f"the limits of {arguments.name} hold from now on")


async def _reset(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        budget = Budget(engine, arguments.namespace, arguments.name)
        outcome = await engine.execute(ResetBudgetArgs(budget_id=budget.budget_id))
    return print_result(arguments, outcome, f"a new period of {arguments.name} has begun")


def manage_quota(arguments: Namespace) -> int:
    """Carry out ``quota``."""
    actions = {"create": _create_quota, "show": _show_quota}
    return run(actions[arguments.action](arguments))


async def _create_quota(arguments: Namespace) -> int:
    creation = quota_creation(
        arguments.name,
        arguments.namespace,
        window_ms=arguments.per,
        max_requests=arguments.requests,
        max_concurrent=arguments.concurrent,
    )
    outcome = await execute(arguments, creation, create=True)
    created = isinstance(outcome, QuotaPolicyCreated)
    done = "was created" if created else "existed before"
    return print_result(arguments, outcome, f"quota policy {arguments.name} {done}")


async def _show_quota(arguments: Namespace) -> int:
    async with open_engine(arguments) as engine:
        quota = Quota(engine, arguments.namespace, arguments.name)
        limits, keys = await quota.limits(), await quota.busiest_keys()
    if arguments.json:
        print_json({**to_wire(limits), "busiest_keys": keys})
        return OK
    _print_quota(limits)
    if keys:
        rows = [[one.key, str(one.active), str(one.waiting), str(one.begun)] for one in keys]
        print_table(["KEY", "ACTIVE", "WAITING", "BEGUN"], rows, flexible=0)
    return OK


def _print_quota(limits: QuotaPolicyLimits) -> None:
    requests, concurrent = limits.max_requests_per_window, limits.max_concurrent
    print_fields(
        [
            ("name", limits.name or limits.quota_policy_id),
            ("id", limits.quota_policy_id),
            ("rate", f"{requests} in {limits.window_seconds} s" if requests else "no limit"),
            ("at once", str(concurrent) if concurrent else "no limit"),
            ("active", str(limits.active)),
        ]
    )
