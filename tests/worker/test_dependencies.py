"""A handler's dependencies are opened before it and closed after it."""

import asyncio
import sqlite3
import threading
from contextlib import asynccontextmanager, closing, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial, wraps
from typing import TYPE_CHECKING, Annotated

import pytest

from flowfabric import Depends, RunFailed, SyncTask, Task
from flowfabric.errors import InvalidInput
from tests.support.polling import until
from tests.worker.providers import logged

if TYPE_CHECKING:
    from decimal import Decimal


def greeting():
    return "hello"


async def test_dependencies_are_no_input_wherever_and_however_they_are_written(ff, sim):
    @ff.handler
    async def greet(
        task: Task,
        first: Annotated[str, Depends(greeting)],
        name: str,
        *,
        last: Decimal = Depends(greeting),
    ):
        return [first, name, last]

    assert await (await ff.submit(greet, "ada")).result() == ["hello", "ada", "hello"]


async def test_a_provider_may_be_a_coroutine_a_class_or_a_context_manager(ff, sim):
    async def awaited():
        return 1

    @asynccontextmanager
    async def managed():
        yield 2

    class Greeter:
        def __init__(self, word: Annotated[str, Depends(greeting)]):
            self.word = word

    @ff.handler
    async def use(a=Depends(awaited), b=Depends(managed), c=Depends(Greeter), d=Depends(dict)):
        return [a, b, c.word, d]

    assert await (await ff.submit(use)).result() == [1, 2, "hello", {}]


async def test_a_run_has_each_value_once_and_closes_the_last_first_when_it_waits_or_fails(ff, sim):
    log = []
    a = logged(log, "a")
    b = logged(log, "b", Depends(a))

    @ff.handler
    async def work(task: Task, one=Depends(b), other=Depends(a)):
        await task.sleep(60)
        raise KeyError

    run = await ff.submit(work)
    await sim.settle()
    assert log == ["open a", "open b", "close b", "close a"]
    with pytest.raises(RunFailed, match="KeyError"):
        await run.result()
    assert log[4:] == ["open a", "open b", "b sees KeyError", "a sees KeyError"]


async def test_a_worker_opens_its_values_once_at_first_use_and_closes_them_when_it_ends(ff, simulating):
    log = []
    client = logged(log, "client", Depends(logged(log, "pool"), scope="worker"))

    @ff.handler
    async def work(one=Depends(client, scope="worker")):
        log.append(one)

    async with simulating(ff) as sim:
        assert log == []
        await ff.submit_many(work, [None] * 2)
        await sim.settle()
    assert log == ["open pool", "open client", "client", "client", "close client", "close pool"]


@pytest.mark.central
@pytest.mark.parametrize("scope", ["run", "worker"])
async def test_a_provider_that_fails_costs_an_attempt_and_is_asked_again(ff, sim, scope):
    divisors = [1, 0]

    @ff.handler(retries=1)
    async def work(task: Task, value=Depends(lambda: 7 // divisors.pop(), scope=scope)):
        return [task.attempt, value]

    assert await (await ff.submit(work)).result() == [1, 7]


async def test_a_failure_while_closing_fails_the_attempt(ff, sim):
    def transaction():
        yield
        raise OSError("no commit")

    @ff.handler
    async def work(_=Depends(transaction)):
        return "done"

    with pytest.raises(RunFailed, match="no commit"):
        await (await ff.submit(work)).result()


async def test_a_worker_s_value_outlives_the_handler_that_asked_first(ff, sim):
    log, connected = [], asyncio.Event()

    async def pool():
        log.append("connect")
        await connected.wait()
        return "pool"

    @ff.handler
    async def work(value=Depends(pool, scope="worker")):
        return value

    first = await ff.submit(work)
    await until(lambda: log)
    await first.cancel()
    await sim.settle()
    connected.set()
    assert (await (await ff.submit(work)).result(), log) == ("pool", ["connect"])


async def test_a_plain_handler_shares_thread_and_context_with_its_plain_providers(ff, sim):
    tenant = ContextVar("tenant")

    def connection():
        token = tenant.set("north")
        with closing(sqlite3.connect(":memory:")) as opened:
            yield opened
        tenant.reset(token)

    @ff.handler
    def work(task: SyncTask, database=Depends(connection)):
        task.sleep(60)
        return task.step("ask", lambda: database.execute("SELECT ?", [tenant.get()]).fetchone())

    assert await (await ff.submit(work)).result() == ["north"]


@pytest.mark.slow
async def test_a_plain_provider_is_not_closed_under_a_thread_that_runs_on(ff, sim):
    log, go_on = [], threading.Event()

    def connection():
        try:
            yield
        finally:
            log.append("close")

    @ff.handler
    def work(_=Depends(connection)):
        log.append("begin")
        go_on.wait()
        log.append("end")

    run = await ff.submit(work)
    await until(lambda: log)
    await run.cancel()
    await sim.settle()
    go_on.set()
    await until(lambda: len(log) == 3)
    assert log == ["begin", "end", "close"]


@pytest.mark.parametrize("scope", ["run", "worker"])
async def test_an_override_takes_the_place_of_a_provider_and_may_wrap_it(ff, sim, scope):
    @ff.handler
    async def greet(word=Depends(greeting, scope=scope)):
        return word

    ff.dependency_overrides[greeting] = lambda word=Depends(greeting, scope=scope): word.upper()
    assert await (await ff.submit(greet)).result() == "HELLO"


async def test_a_provider_sees_a_task_group_s_failure_but_not_its_suspension(ff, sim):
    log = []
    a = logged(log, "a")

    @ff.handler
    async def work(task: Task, _=Depends(a)):
        async with asyncio.TaskGroup() as outer, asyncio.TaskGroup() as inner:
            outer.create_task(task.wait_for_signal("one"))
            inner.create_task(task.wait_for_signal("two"))
            await task.sleep(60)
            raise KeyError

    run = await ff.submit(work)
    await sim.settle()
    assert log == ["open a", "close a"]
    with pytest.raises(RunFailed, match="KeyError"):
        await run.result()
    assert log[2:] == ["open a", "a sees ExceptionGroup"]


async def test_a_context_manager_function_is_opened_through_a_partial_or_an_object(ff, sim):
    closed = []

    @asynccontextmanager
    async def database(name):
        yield name
        closed.append(name)

    class Cache:
        @contextmanager
        def __call__(self, name="cache"):
            yield name
            closed.append(name)

    orders, cache, pages = partial(database, "orders"), Cache(), partial(Cache(), "pages")

    @ff.handler
    async def use(a=Depends(orders), b=Depends(cache), c=Depends(pages)):
        return [a, b, c]

    assert await (await ff.submit(use)).result() == ["orders", "cache", "pages"]
    assert closed == ["pages", "cache", "orders"]


async def test_the_result_of_any_other_partial_is_passed_as_it_is(ff, sim):
    def numbers(count):
        yield from range(count)

    listed, manager = partial(wraps(numbers)(lambda count: list(numbers(count))), 2), partial(nullcontext, 1)

    @ff.handler
    async def use(a=Depends(listed), b=Depends(manager)):
        return [a, type(b).__name__]

    assert await (await ff.submit(use)).result() == [[0, 1], "nullcontext"]


@pytest.mark.central
@pytest.mark.parametrize("scope", ["run", "worker"])
async def test_a_provider_or_an_override_need_not_be_hashable(ff, sim, scope):
    @dataclass
    class Counter:
        count: int

        def __call__(self):
            self.count += 1
            return self.count

    counter = Counter(0)

    @ff.handler
    async def use(
        a=Depends(counter, scope=scope), b=Depends(counter, scope=scope), c=Depends(greeting, scope=scope)
    ):
        return [a, b, c]

    ff.dependency_overrides[greeting] = Counter(10)
    assert await (await ff.submit(use)).result() == [1, 1, 11]


@pytest.mark.parametrize("is_in_use", [False, True])
async def test_dependants_of_a_failed_worker_value_are_reopened_and_closed_once_unused(ff, sim, is_in_use):
    log, losses = [], []

    async def connection():
        async def heartbeat():
            await lost.wait()
            raise OSError("connection lost")

        losses.append(lost := asyncio.Event())
        async with asyncio.TaskGroup() as group:
            beat = group.create_task(heartbeat())
            yield len(losses)
            beat.cancel()

    def repository(number=Depends(connection, scope="worker")):
        yield number
        log.append(f"close repository {number}")

    def service(number=Depends(repository, scope="worker")):
        yield number
        log.append(f"close service {number}")

    unrelated, started, go = logged(log, "unrelated"), asyncio.Event(), asyncio.Event()

    @ff.handler
    async def use(waits: bool, number=Depends(service, scope="worker"), _=Depends(unrelated, scope="worker")):
        started.set()
        if waits:
            await go.wait()
            log.append("used")
        return number

    first = await ff.submit(use, is_in_use)
    await (started.wait() if is_in_use else first.result())
    losses[0].set()
    for _ in range(20):
        await asyncio.sleep(0)
    go.set()
    assert await first.result() == 1
    assert [await (await ff.submit(use, False)).result() for _ in range(2)] == [2, 2]
    assert log == ["open unrelated", *["used"] * is_in_use, "close service 1", "close repository 1"]


def test_an_invalid_dependency_is_refused_where_it_is_declared():
    with pytest.raises(TypeError, match="same scope"):
        Depends(lambda word=Depends(greeting): word, scope="worker")
    with pytest.raises(TypeError, match="nothing provides 'url'"):
        Depends(lambda url: url)
    with pytest.raises(TypeError, match="the function itself"):
        Depends(greeting())
    with pytest.raises(InvalidInput, match="scope"):
        Depends(greeting, scope="request")
