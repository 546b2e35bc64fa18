"""A budget's or quota's limit of 0 allows nothing, and None means no limit."""

import httpx
import pytest
from msgspec.structs import replace

from flowfabric import Task, step
from flowfabric.client.budgets import budget_creation, quota_creation
from flowfabric.contracts import ExplainExecutionArgs, GetBudgetStatusArgs
from flowfabric.errors import InvalidInput
from flowfabric.server import ServerOptions, Service, make_app
from tests.support.simulations import everywhere


@pytest.fixture
def paid(ff):
    """The ids of the runs of ``chat`` that have made their paid call."""
    ids = []

    @step
    async def ask(task: Task) -> None:
        async with task.reserve(tokens=100, cents=10):
            ids.append(task.execution_id)

    @ff.handler
    async def chat(task: Task) -> None:
        await ask(task)

    return ids


async def explanation(sim, run):
    return (await sim.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))).sentence


@everywhere
async def test_a_budget_of_zero_spends_nothing_until_it_is_lifted(ff, paid, sim):
    budget = await ff.create_budget("acme", hard={"cents": 0, "tokens": None})
    run = await ff.submit("chat", budgets=["acme"])
    await sim.advance(600)
    assert not paid
    assert "acme" in await explanation(sim, run)
    assert (await budget.status()).hard_limits == {"cents": 0}
    await budget.change_limits(hard={"cents": None})
    await run.result()
    status = await budget.status()
    assert (status.hard_limits, [*map(str, status.overrides)]) == ({}, ["hard.cents = none (declared: 0)"])
    await budget.remove_overrides()
    await ff.submit("chat", budgets=["acme"])
    await sim.advance(600)
    assert paid == [run.execution_id]


async def test_a_declared_zero_in_a_window_refuses_the_call(ff, paid, sim):
    await ff.create_budget("llm", hard={"cents": 0}, per=60)
    run = await ff.submit("chat", budgets=["llm"])
    assert ((await run.wait()).failure_category, paid) == ("budget_exceeded", [])


@pytest.mark.central
@pytest.mark.parametrize("options", [{"per": 60}, {"on_hard_limit": "pause"}, {}])
@pytest.mark.parametrize("declared", [100, None])
async def test_runs_wait_while_an_operator_has_set_a_budget_to_zero(ff, paid, sim, options, declared):
    budget = await ff.create_budget("llm", hard={"cents": declared}, **options)
    await budget.change_limits(hard={"cents": 0})
    runs = await ff.submit_many("chat", [None] * 3, budgets=["llm"])
    await sim.advance(130)
    assert not paid
    await budget.remove_overrides()
    for run in runs:
        await run.result()


async def test_a_report_is_refused_by_a_hard_zero_and_flagged_by_a_soft_one(ff, sim):
    budget = await ff.create_budget("acme", hard={"cents": 0}, soft={"tokens": 0})
    outcomes = [await budget.report({name: 1}) for name in ("cents", "tokens", "other")]
    assert [type(one).__name__ for one in outcomes] == ["UsageHardBreach", "UsageSoftBreach", "UsageApplied"]


@everywhere
async def test_a_quota_of_zero_starts_nothing_until_it_is_lifted(ff, paid, sim):
    for limit in ("max_concurrent", "max_requests"):
        quota = await ff.create_quota(limit, **{limit: 0})
        for _ in range(2):
            runs = [await ff.submit("chat", quota=limit, quota_key=key) for key in (None, "acme")]
            await sim.advance(600)
            assert not paid
            assert all(["limit of 0" in await explanation(sim, run) for run in runs])
            await quota.change_limits(**{limit: None})
            for run in runs:
                await run.result()
            paid.clear()
            await quota.remove_overrides()


async def test_a_quota_s_limits_can_be_restored_as_they_were_read(ff, paid, sim):
    quota = await ff.create_quota("mail", max_requests=5)
    before = await quota.limits()
    await quota.change_limits(max_concurrent=0)
    during = await quota.limits()
    assert (during.max_requests_per_window, during.max_concurrent) == (5, 0)
    await quota.change_limits(max_concurrent=before.max_concurrent)
    await (await ff.submit("chat", quota="mail")).result()
    assert (await quota.limits()).overrides == ()


async def test_the_zero_of_a_command_still_means_no_limit(ff, paid, sim):
    budget = budget_creation("old", ff.namespace, hard={"cents": 0})
    quota = quota_creation("old", ff.namespace, window_ms=60_000, max_requests=0, max_concurrent=0)
    for creation in (budget, quota):
        with pytest.raises(InvalidInput, match="zero_limits"):
            await sim.engine.execute(replace(creation, zero_limits=("hard.unknown",)))
        await sim.engine.execute(replace(creation, zero_limits=()))
    await (await ff.submit("chat", budgets=["old"], quota="old")).result()
    status = await sim.engine.execute(GetBudgetStatusArgs(budget_id=budget.budget_id))
    assert (status.hard_limits, (await ff.budget("old").status()).hard_limits) == ({"cents": 0}, {})


@pytest.mark.slow
async def test_the_routes_take_zero_and_null(ff, sim):
    budget = await ff.create_budget("llm", hard={"cents": 5, "tokens": 5, "calls": 5})
    quota = await ff.create_quota("mail", max_requests=5, max_concurrent=5)
    service = Service(sim.engine, ServerOptions())
    transport = httpx.ASGITransport(make_app(service))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost/v1") as client:
        changes = [
            (f"budgets/{budget.budget_id}", {"hard": {"cents": 0, "tokens": None}}),
            (f"quotas/{quota.quota_policy_id}", {"max_concurrent": 0}),
            (f"quotas/{quota.quota_policy_id}", {"max_requests_per_window": None}),
        ]
        for path, change in changes:
            (await client.post(f"{path}/limits", json=change)).raise_for_status()
    service.close()
    limits = await quota.limits()
    assert (limits.max_requests_per_window, limits.max_concurrent) == (None, 0)
    assert (await budget.status()).hard_limits == {"cents": 0, "calls": 5}
