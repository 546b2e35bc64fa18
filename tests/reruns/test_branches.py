"""Parts of a handler that run at the same time keep their places in the journal apart."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from flowfabric import Depends, FixedBackoff, FlowFabric, Retry
from flowfabric.contracts.states import PublicState
from flowfabric.task import SyncTask, Task
from tests.worker.stage import run_once, work_once

AT_ONCE = FixedBackoff(delay_ms=0)
ARTICLES = ["lamp", "chair", "table", "desk"]


class Shop:
    """Prices articles in two steps each, which take another time in each run, and counts its work."""

    def __init__(self, seed: int) -> None:
        self.asked: Counter[str] = Counter()
        self.random = random.Random(seed)

    async def pause(self) -> None:
        for _ in range(self.random.randrange(20)):
            await asyncio.sleep(0)

    async def price(self, task: Task, article: str) -> str:
        async def fetch() -> str:
            self.asked[article] += 1
            await self.pause()
            return article

        await self.pause()
        found = await task.step("fetch", fetch)
        await self.pause()
        return await task.step("price", lambda: f"price of the {found}")


async def gathered(calls: list[Any]) -> Any:
    return await asyncio.gather(*calls)


async def grouped(calls: list[Any]) -> list[str]:
    async with asyncio.TaskGroup() as group:
        branches = [group.create_task(call, name="any") for call in calls]
    return [branch.result() for branch in branches]


async def nested(calls: list[Any]) -> list[str]:
    halves = await asyncio.gather(grouped(calls[:2]), gathered(calls[2:]))
    return [*halves[0], *halves[1]]


async def beside_others(calls: list[Any]) -> Any:
    """As with a library that begins tasks of its own when it has to connect."""
    for _ in range(random.randrange(4)):
        await asyncio.create_task(asyncio.sleep(0))
    return await asyncio.gather(*calls)


@pytest.mark.parametrize("run", [gathered, grouped, nested, beside_others])
@pytest.mark.parametrize("seed", range(3))
async def test_each_branch_finds_its_own_results_in_any_order_of_completion(
    run: Callable[[list[Any]], Any], seed: int
) -> None:
    shop = Shop(seed)
    async with FlowFabric("memory://") as app:

        @app.handler(retries=3, backoff=AT_ONCE)
        async def price_all(task: Task) -> list[str]:
            prices = await run([shop.price(task, article) for article in ARTICLES])
            if task.attempt < 3:
                raise Retry("again")
            return list(prices)

        view = await work_once(app, price_all)
    assert (
        view.result == b'["price of the lamp","price of the chair","price of the table","price of the desk"]'
    )
    assert shop.asked == dict.fromkeys(ARTICLES, 1)


async def test_a_branch_inside_a_step_belongs_to_that_step(ff, sim) -> None:
    shop = Shop(0)

    @ff.handler(retries=1, backoff=AT_ONCE)
    async def price_twice(task: Task) -> list[list[str]]:
        async def price_all() -> list[str]:
            return await asyncio.gather(*(shop.price(task, article) for article in ARTICLES[:2]))

        prices = await asyncio.gather(task.step("all", price_all), task.step("all", price_all))
        if task.attempt == 0:
            raise Retry("again")
        return list(prices)

    view = await run_once(ff, price_twice)
    assert (
        view.result
        == b'[["price of the lamp","price of the chair"],["price of the lamp","price of the chair"]]'
    )
    assert shop.asked == {"lamp": 2, "chair": 2}


@pytest.mark.central
@pytest.mark.slow
async def test_threads_without_an_order_may_use_each_name_once(ff, sim) -> None:
    def price(task: SyncTask, name: str) -> str:
        return task.step(name, lambda: name)

    @ff.handler(retries=1, backoff=AT_ONCE)
    def in_threads(task: SyncTask, names: list[str]) -> list[str]:
        with ThreadPoolExecutor(2) as pool:
            found = list(pool.map(lambda name: price(task, name), names))
        if task.attempt == 0:
            raise Retry("again")
        return found

    assert (await run_once(ff, in_threads, ["a", "b", "c"])).result == b'["a","b","c"]'
    view = await run_once(ff, in_threads, ["a", "b", "a"])
    assert (view.failure_category, view.total_attempt_count) == ("journal_mismatch", 1)
    assert "Give each use a name of its own" in view.failure_reason


@pytest.mark.slow
async def test_reports_of_usage_in_threads_count_once_in_any_order(ff, sim) -> None:
    await ff.create_budget("team")

    @ff.handler(retries=1, backoff=AT_ONCE)
    def spend(task: SyncTask) -> None:
        amounts = [1, 10, 100, 10]
        with ThreadPoolExecutor(2) as pool:
            order = amounts if task.attempt else reversed(amounts)
            list(pool.map(lambda tokens: task.report_usage("team", tokens=tokens), order))
        if task.attempt == 0:
            raise Retry("again")

    await run_once(ff, spend)
    assert (await ff.budget("team").status()).usage == {"tokens": 121}


@pytest.mark.parametrize("error", [SystemExit(2), KeyboardInterrupt()], ids=repr)
async def test_an_exit_in_a_branch_fails_its_work_and_not_the_worker(
    app: FlowFabric, error: BaseException
) -> None:
    async def leave() -> None:
        raise error

    @app.handler
    async def in_a_branch() -> None:
        await asyncio.gather(leave(), asyncio.sleep(0))

    @app.handler
    async def in_a_step(task: Task) -> None:
        await asyncio.gather(task.step("leave", leave), asyncio.sleep(0))

    @app.handler
    def in_the_loop(task: SyncTask) -> None:
        task.step("leave", leave)

    for handler in (in_a_branch, in_a_step, in_the_loop):
        view = await work_once(app, handler)
        assert (view.public_state, view.failure_category) == (PublicState.FAILED, "handler_panic")
        assert type(error).__name__ in view.failure_reason


def own_factory(loop: asyncio.AbstractEventLoop, coroutine: Any, **_options: Any) -> asyncio.Task[Any]:
    return asyncio.Task(coroutine, loop=loop, name="of the user")


FACTORIES = [own_factory, asyncio.eager_task_factory]


@pytest.mark.parametrize("factory", FACTORIES)
async def test_nested_dependencies_of_a_worker_open_and_close_with_any_task_factory(factory: Any) -> None:
    asyncio.get_running_loop().set_task_factory(factory)
    closed = []

    async def pool():
        yield "pool"
        closed.append("pool")

    async def client(inner=Depends(pool, scope="worker")):
        return inner

    async with FlowFabric("memory://") as app:

        @app.handler(retries=0)
        async def use(task: Task, found=Depends(client, scope="worker")):
            return found

        assert (await work_once(app, use)).public_state is PublicState.COMPLETED
    assert closed == ["pool"]


@pytest.mark.parametrize("factory", FACTORIES)
async def test_a_task_factory_of_the_user_goes_on_making_the_tasks(factory: Any) -> None:
    loop: Any = asyncio.get_running_loop()
    loop.set_task_factory(factory)
    shop = Shop(0)
    seen: list[Any] = []
    async with FlowFabric("memory://") as app:

        @app.handler(retries=1, backoff=AT_ONCE)
        async def price_all(task: Task) -> list[str]:
            seen.append((loop.get_task_factory().__code__, asyncio.create_task(asyncio.sleep(0)).get_name()))
            prices = await asyncio.gather(*(shop.price(task, article) for article in ARTICLES))
            if task.attempt == 0:
                raise Retry("again")
            return list(prices)

        view = await work_once(app, price_all)
    assert view.public_state is PublicState.COMPLETED
    assert shop.asked == dict.fromkeys(ARTICLES, 1)
    assert [code for code, _ in seen] == [factory.__code__] * 2
    assert loop.get_task_factory() is factory
    loop.set_task_factory(None)
