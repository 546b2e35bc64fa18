"""Each further try of a step inside a ``reserve`` block needs room of its own in a budget with ``per``."""

from collections import Counter

import pytest

from flowfabric import SyncTask, Task, errors
from tests.support.simulations import everywhere


class Provider:
    """Fails the first tries of each call, and notes the time of each request."""

    def __init__(self, sim, failures, requests=1):
        self.sim, self.failures, self.requests = sim, failures, requests
        self.tries, self.times = Counter(), []

    def ask(self, call):
        self.times += [self.sim.now.timestamp()] * self.requests
        self.tries[call] += 1
        if self.tries[call] <= self.failures(call):
            raise ConnectionError("503")

    @property
    def peak(self):
        return max(sum(0 <= other - at < 60 for other in self.times) for at in self.times)


async def finish(ff, handler, runs):
    for run in await ff.submit_many(handler, list(range(runs))):
        await run.result()


@everywhere
@pytest.mark.parametrize("limit", [1, 3])
async def test_the_tries_of_a_step_keep_the_limit(ff, sim, limit):
    provider = Provider(sim, lambda _: 2)
    budget = await ff.create_budget("model", hard={"requests": limit}, per=60)

    @ff.handler(budgets=["model"])
    async def translate(task: Task, number: int):
        async with task.reserve(requests=1):
            await task.with_options(retries=2, backoff=1).step("ask", provider.ask, number)

    await finish(ff, translate, 3)
    assert (provider.peak, len(provider.times)) == (limit, 9)
    await sim.advance(70)
    status = await budget.status()
    assert not any((*status.usage.values(), *status.reserved.values()))


@pytest.mark.parametrize("shape", ["sync", "named", "in a step", "around an outer step", "with a crash"])
@pytest.mark.parametrize("requests", [1, 2])
async def test_every_kind_of_block_keeps_the_limit(ff, sim, shape, requests):
    provider = Provider(sim, lambda _: 2, requests)
    await ff.create_budget("model", hard={"requests": 4}, per=60)

    async def ask(task, number):
        await task.with_options(retries=2, backoff=5).step("ask", provider.ask, number)

    async def in_block(task, number):
        async with task.reserve("model" if shape == "named" else None, requests=requests):
            await (task.step("outer", ask, task, number) if "outer" in shape else ask(task, number))

    @ff.handler(budgets=[] if shape == "named" else ["model"])
    async def translate(task: Task, number: int):
        await (task.step("all", in_block, task, number) if shape == "in a step" else in_block(task, number))

    @ff.handler(budgets=["model"])
    def in_thread(task: SyncTask, number: int):
        with task.reserve(requests=requests):
            task.with_options(retries=2, backoff=5).step("ask", provider.ask, number)

    runs = await ff.submit_many(in_thread if shape == "sync" else translate, list(range(5)))
    for _ in range(4 if "crash" in shape else 0):
        await sim.advance(33)
        await sim.crash()
    for run in runs:
        await run.result()
    assert (provider.peak, len(provider.times)) == (4, 15 * requests)


@pytest.mark.parametrize("failing", [0, 2, 4])
@pytest.mark.parametrize("retries", ["step", "handler"])
async def test_a_block_around_several_steps_keeps_the_limit(ff, sim, retries, failing):
    provider = Provider(sim, lambda call: call[1] == failing)
    await ff.create_budget("model", hard={"requests": 5}, per=60)

    @ff.handler(budgets=["model"], retries=int(retries == "handler"))
    async def translate(task: Task, number: int):
        async with task.reserve(requests=5):
            for page in range(5):
                await task.with_options(retries=int(retries == "step")).step(
                    "ask", provider.ask, (number, page)
                )

    await finish(ff, translate, 3)
    assert provider.peak <= 5
    assert len(provider.times) == 18


async def test_a_try_among_many_steps_takes_only_its_share(ff, sim):
    provider = Provider(sim, lambda page: page < 2)
    budget = await ff.create_budget("model", hard={"requests": 12}, per=60)

    @ff.handler(budgets=["model"])
    async def translate(task: Task, _number: int):
        retrying = task.with_options(retries=1, backoff=1)
        async with task.reserve(requests=10):
            await task.gather(*(retrying.step("ask", provider.ask, page) for page in range(10)))

    await finish(ff, translate, 1)
    assert provider.times[-1] - provider.times[0] < 3
    assert (await budget.status()).usage == {"requests": 12}


async def test_other_budgets_and_the_limits_of_the_run_count_the_block_once(ff, sim):
    provider, budget = Provider(sim, lambda _: 2), await ff.create_budget("month", hard={"requests": 1})

    @ff.handler(budgets=["month"], limits={"requests": 1})
    async def translate(task: Task, number: int):
        async with task.reserve(requests=1):
            await task.with_options(retries=2).step("ask", provider.ask, number)

    await finish(ff, translate, 1)
    assert (await budget.status()).usage == {"requests": 1}


async def test_a_budget_that_denies_refuses_the_try(ff, sim):
    provider = Provider(sim, lambda _: 2)
    await ff.create_budget("model", hard={"requests": 2}, per=60, on_hard_limit="deny")

    @ff.handler(budgets=["model"])
    async def translate(task: Task, number: int):
        async with task.reserve(requests=1):
            await task.with_options(retries=2, backoff=1).step("ask", provider.ask, number)

    with pytest.raises(errors.RunFailed, match="no room for 1 more requests"):
        await finish(ff, translate, 1)
    assert len(provider.times) == 2


async def single_requests(ff, provider, runs):
    """Submit runs that take any room that the budget has left."""

    async def ask(task, number):
        async with task.reserve(requests=1):
            provider.times.append(provider.sim.now.timestamp())

    @ff.handler(budgets=["model"])
    async def single(task: Task, number: int):
        await task.step("ask", ask, task, number)

    return await ff.submit_many(single, list(range(runs)))


@pytest.mark.parametrize("failing", [(0,), (1,), (0, 1, 5)])
@pytest.mark.parametrize("shape", ["in turn", "two at a time", "all begun"])
async def test_the_steps_after_a_further_try_keep_their_room(ff, sim, shape, failing):
    provider = Provider(sim, lambda page: page in failing)
    budget = await ff.create_budget("model", hard={"requests": 20}, per=60)

    async def ask(task, page):
        if shape == "all begun":
            await task.sleep(15 * page)
        provider.ask(page)

    async def translate(task, page):
        await task.with_options(retries=1, backoff=1).step("ask", ask, task, page)
        await task.sleep(15)

    @ff.handler(budgets=["model"])
    async def book(task: Task):
        at_once = {"in turn": 1, "two at a time": 2, "all begun": 10}[shape]
        async with task.reserve(requests=10):
            await task.map(lambda page: translate(task, page), range(10), concurrency=at_once)

    run = await ff.submit(book)
    await sim.advance(5)
    for one in [run, *await single_requests(ff, provider, 60)]:
        await one.result()
    assert provider.peak <= 20
    await sim.advance(70)
    status = await budget.status()
    assert not any((*status.usage.values(), *status.reserved.values()))


async def test_a_step_may_send_all_requests_although_another_has_prepared_them(ff, sim):
    provider = Provider(sim, lambda _: 1, requests=4)
    await ff.create_budget("model", hard={"requests": 6}, per=60)

    @ff.handler(budgets=["model"])
    async def translate(task: Task, number: int):
        async with task.reserve(requests=4):
            await task.step("prepare", str, number)
            await task.with_options(retries=1, backoff=1).step("ask", provider.ask, number)

    await finish(ff, translate, 1)
    assert (provider.peak, len(provider.times)) == (4, 8)


@pytest.mark.parametrize("limit", [6, 12, 14])
@pytest.mark.parametrize("steps", [2, 6])
async def test_blocks_whose_steps_all_fail_together_do_not_wait_for_each_other(ff, sim, steps, limit):
    provider = Provider(sim, lambda _: 1, requests=6 // steps)
    await ff.create_budget("model", hard={"requests": limit}, per=60)

    @ff.handler(budgets=["model"])
    async def translate(task: Task, number: int):
        retrying = task.with_options(retries=1, backoff=1)
        async with task.reserve(requests=6):
            await task.gather(*(retrying.step("ask", provider.ask, (number, page)) for page in range(steps)))

    await finish(ff, translate, 3)
    assert provider.peak <= limit


async def test_blocks_that_wait_for_several_tries_are_not_refused(ff, sim):
    provider = Provider(sim, lambda call: call[1] != 1)
    await ff.create_budget("model", hard={"requests": 6}, per=60)

    @ff.handler(budgets=["model"])
    async def translate(task: Task, number: int):
        retrying = task.with_options(retries=1, backoff=1)
        async with task.reserve(requests=3):
            await task.gather(*(retrying.step("ask", provider.ask, (number, page)) for page in range(3)))

    await finish(ff, translate, 6)
    assert (provider.peak, len(provider.times)) == (6, 30)
