"""Handlers report their usage, and meet the limits."""

from typing import Any

import pytest

from flowfabric import Fatal, FixedBackoff, FlowFabric, Retry
from flowfabric.contracts.budgets import ReportUsageArgs, UsageApplied, UsageHardBreach, UsageSoftBreach
from flowfabric.contracts.limits import DAY_MS
from flowfabric.contracts.states import PublicState
from flowfabric.engine.layers import EntryPoint
from flowfabric.errors import BudgetConflict, BudgetExceeded, Contention, InvalidInput, QuotaPolicyNotFound
from flowfabric.stores.memory import MemoryStore
from flowfabric.task import SyncTask, Task
from flowfabric.testing import ManualClock
from tests.worker.stage import ended, until_state, work_once, working


async def used(app: FlowFabric, name: str = "team") -> int:
    return (await app.budget(name).status()).usage.get("tokens", 0)


async def test_a_report_counts_and_returns_the_limit_that_it_passed(app):
    await app.create_budget("team", soft={"tokens": 5})
    answers = []

    @app.handler
    async def spend(task: Task) -> None:
        answers.append(await task.report_usage("team", tokens=3))
        answers.append(await task.report_usage("team", tokens=4))

    await work_once(app, spend)
    assert answers == [UsageApplied(), UsageSoftBreach(dimension="tokens", current_usage=7, soft_limit=5)]
    assert await used(app) == 7


async def test_a_plain_function_reports_as_well(app):
    await app.create_budget("team")

    @app.handler
    def spend(task: SyncTask) -> None:
        task.report_usage("team", tokens=3)

    await work_once(app, spend)
    assert await used(app) == 3


async def test_a_step_that_runs_again_has_spent_again(app):
    """And a report outside of steps counts once, however often the handler runs."""
    await app.create_budget("team")

    @app.handler(retries=1, backoff=FixedBackoff(delay_ms=0))
    async def spend(task: Task) -> None:
        await task.report_usage("team", tokens=100)
        await task.step("ask", ask, task)
        await task.report_usage("team", tokens=100)

    async def ask(task: Task) -> None:
        await task.report_usage("team", tokens=10)
        if task.attempt == 0:
            raise Retry("half-way")

    view = await work_once(app, spend)
    assert view.public_state is PublicState.COMPLETED
    assert await used(app) == 220


async def test_a_report_outside_of_steps_counts_once_also_after_days():
    store, clock = MemoryStore(), ManualClock()
    clock.attach(store)
    async with FlowFabric(store=store) as app:
        await app.create_budget("team")

        @app.handler
        async def spend(task: Task) -> None:
            await task.report_usage("team", tokens=3)
            await task.wait_for_signal("go on")

        async with working(app):
            run = await app.submit(spend)
            await until_state(run, PublicState.SUSPENDED)
            clock.advance(3 * DAY_MS)
            await run.signal("go on")
            await ended(run)
        assert await used(app) == 3


async def test_a_report_whose_answer_was_lost_counts_once():
    class Forgetful:
        """Has done the first report, and says that others were faster."""

        def __init__(self, layered: EntryPoint) -> None:
            self.execute_many = layered.execute_many
            self._entry_point, self._has_forgotten = layered, False

        async def execute(self, command: Any, **told: Any) -> Any:
            answer = await self._entry_point.execute(command, **told)
            if isinstance(command, ReportUsageArgs) and not self._has_forgotten:
                self._has_forgotten = True
                raise Contention
            return answer

    async with FlowFabric("memory://", layers=[Forgetful]) as app:
        await app.create_budget("team")

        @app.handler
        async def spend(task: Task) -> None:
            await task.step("ask", task.report_usage, "team", tokens=3)

        await work_once(app, spend)
        assert await used(app) == 3


async def test_a_hard_limit_raises_in_the_handler_and_the_usage_still_counts(app):
    await app.create_budget("team", hard={"tokens": 5})

    @app.handler
    async def spend(task: Task) -> int:
        with pytest.raises(BudgetExceeded) as caught:
            await task.report_usage("team", tokens=6)
        with pytest.raises(BudgetExceeded):
            await task.report_usage("team", tokens=1)
        return int(caught.value.details["hard_limit"])

    view = await work_once(app, spend)
    assert view.public_state is PublicState.COMPLETED
    assert await used(app) == 7


async def test_a_report_for_several_budgets_counts_in_all_of_them(app):
    """Although the first one has had enough."""
    for name, limit in (("team", 5), ("customer", 100)):
        await app.create_budget(name, hard={"tokens": limit})

    @app.handler(budgets=["team", "customer"])
    async def spend(task: Task) -> None:
        with pytest.raises(BudgetExceeded, match="team"):
            await task.report_usage("team", "customer", tokens=6)

    assert (await work_once(app, spend)).public_state is PublicState.COMPLETED
    assert (await used(app), await used(app, "customer")) == (6, 6)
    async with working(app):
        run = await app.submit(spend)
        await until_state(run, PublicState.RATE_LIMITED)


async def test_an_execution_that_does_not_catch_it_fails_for_that_reason(app):
    await app.create_budget("team", hard={"tokens": 5})

    @app.handler
    async def spend(task: Task) -> None:
        await task.report_usage("team", tokens=6)

    view = await work_once(app, spend)
    assert (view.public_state, view.failure_category) == (PublicState.FAILED, "budget_exceeded")


async def test_a_budget_that_pauses_puts_the_execution_aside_until_there_is_headroom(app):
    budget = await app.create_budget("team", hard={"tokens": 5}, on_hard_limit="pause")
    runs = []

    @app.handler(budgets=["team"])
    async def spend(task: Task) -> str:
        runs.append(task.attempt)
        await task.report_usage("team", tokens=4)
        await task.report_usage("team", tokens=3)
        return "done"

    async with working(app):
        run = await app.submit(spend)
        await until_state(run, PublicState.RATE_LIMITED)
        assert await used(app) == 7
        await budget.change_limits(hard={"tokens": 10})
        assert (await ended(run)).public_state is PublicState.COMPLETED
    assert runs == [0, 0]
    assert await used(app) == 7


@pytest.mark.parametrize("is_async", [True, False], ids=["async", "plain"])
async def test_the_result_of_a_paid_step_is_kept_when_its_budget_pauses(app, is_async):
    budget = await app.create_budget("team", hard={"tokens": 5}, on_hard_limit="pause")
    calls = []

    async def ask(task: Task, question: str) -> str:
        calls.append(question)
        await task.report_usage("team", tokens=6)
        return question.upper()

    def ask_plainly(task: SyncTask, question: str) -> str:
        calls.append(question)
        task.report_usage("team", tokens=6)
        return question.upper()

    async def research(task: Task) -> list[str]:
        return [await task.step("ask", ask, task, question) for question in ("a", "b")]

    def research_plainly(task: SyncTask) -> list[str]:
        return [task.step("ask", ask_plainly, task, question) for question in ("a", "b")]

    async with working(app):
        run = await app.submit(app.handler(budgets=["team"])(research if is_async else research_plainly))
        await until_state(run, PublicState.RATE_LIMITED)
        assert (calls, await used(app)) == (["a"], 6)
        await budget.reset()
        assert await run.result() == ["A", "B"]
    assert (calls, await used(app)) == (["a", "b"], 6)


async def test_a_breach_that_was_caught_is_raised_again_when_the_handler_runs_again(app):
    """Although there is headroom by then, so that the handler takes the same way."""
    budget = await app.create_budget("team", hard={"tokens": 5})

    @app.handler
    async def spend(task: Task) -> str:
        try:
            await task.report_usage("team", tokens=6)
        except BudgetExceeded as error:
            await task.wait_for_signal("go on")
            return f"saved at {error.details['current_usage']}"
        return "spent"

    async with working(app):
        run = await app.submit(spend)
        await until_state(run, PublicState.SUSPENDED)
        await budget.reset()
        await run.signal("go on")
        assert await run.result() == "saved at 6"


async def test_a_pausing_budget_raises_in_an_execution_that_is_not_attached_to_it(app):
    """An execution that the budget is not attached to would be claimed again at once."""
    await app.create_budget("team", hard={"tokens": 5}, on_hard_limit="pause")

    @app.handler
    async def spend(task: Task) -> None:
        try:
            await task.report_usage("team", tokens=6)
        except BudgetExceeded as error:
            raise Fatal("spent") from error

    assert (await work_once(app, spend)).public_state is PublicState.FAILED


async def test_no_more_handlers_run_at_once_than_the_quota_admits(app):
    await app.create_quota("one", max_concurrent=1)
    running, most = 0, 0

    @app.handler(quota="one")
    async def work(task: Task) -> None:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await task.progress(50)
        running -= 1

    async with working(app):
        for run in [await app.submit(work) for _ in range(5)]:
            await ended(run)
    assert most == 1
    limits = await app.quota("one").limits()
    assert limits.active == 0


async def test_a_submission_may_name_its_own_budgets(app):
    budget = await app.create_budget("team", hard={"tokens": 1})

    @app.handler
    async def idle(task: Task) -> None:
        pass

    assert await budget.report({"tokens": 1}, key="a") == UsageApplied()
    assert isinstance(await budget.report({"tokens": 1}), UsageHardBreach)
    async with working(app):
        run = await app.submit(idle, budgets=["team"])
        await until_state(run, PublicState.RATE_LIMITED)
        await budget.reset()
        await ended(run)


async def test_conflicting_invalid_and_missing_budgets_raise_their_errors(app):
    await app.create_budget("team", hard={"tokens": 1})
    await app.create_budget("team", hard={"tokens": 1})
    with pytest.raises(BudgetConflict):
        await app.create_budget("team", hard={"tokens": 2})
    with pytest.raises(InvalidInput, match="on_hard_limit"):
        await app.create_budget("other", on_hard_limit="explode")
    with pytest.raises(QuotaPolicyNotFound):
        await app.quota("nobody").limits()
    assert repr(app.budget("team")) == f"<Budget 'team' in {app.namespace!r}>"


async def test_an_executions_usage_can_be_released(app):
    budget = await app.create_budget("team")

    @app.handler
    async def spend(task: Task) -> None:
        await task.report_usage("team", tokens=3)

    async with working(app):
        run = await app.submit(spend)
        await ended(run)
    assert await budget.release(run.execution_id) == {"tokens": 3}
    assert await budget.release(run.execution_id) == {}
    assert await used(app) == 0
