"""Handlers that share Django's connection pool."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from asgiref.sync import sync_to_async
from django.db import OperationalError, connections, transaction

from flowfabric import Depends, FlowFabric, SyncTask, Task
from tests.integrations.django_project import configure

# ruff: noqa: PLW0108 - the lambdas hide a parameter, or look the connection up in the calling thread

pytestmark = [pytest.mark.server, pytest.mark.slow]


@pytest.fixture(autouse=True)
def pool():
    """Add the alias ``pooled``, whose pool has one connection."""
    configure()
    options = {"pool": {"min_size": 1, "max_size": 1, "timeout": 5}}
    connections.settings["pooled"] = connections.settings["default"] | {"OPTIONS": options}
    yield connections["pooled"].pool
    connections["pooled"].close_pool()
    del connections["pooled"], connections.settings["pooled"]


def query(sql: str = "SELECT 1") -> int:
    with connections["pooled"].cursor() as cursor:
        cursor.execute(sql)
    return 1


async def result_of(function):
    ff = FlowFabric("memory://")
    ff.handler(name="child")(lambda: query())
    handler = ff.handler(function)
    async with ff, ff.worker():
        return await (await ff.submit(handler)).result(30)


def in_branches(task, wait):
    return task.map(lambda _: [task.step("read", query), wait()][0], range(2))[0]


WAITS = {
    "map": lambda task: task.map(lambda _: task.step("read", query), range(3))[0],
    "gather": lambda task: task.gather(query, query)[0],
    "race": lambda task: task.race(query),
    "quorum": lambda task: task.quorum(2, [query, query])[0],
    "timeout": lambda task: task.with_options(timeout=20).step("read", query),
    "async step": lambda task: task.step("read", sync_to_async(query)),
    "nested": lambda task: in_branches(task, lambda: task.gather(query)),
    "inside a step": lambda task: task.step("outer", lambda: query() and task.gather(query)[0]),
    "children of branches": lambda task: in_branches(task, lambda: task.call("child")),
}


@pytest.mark.parametrize("wait", WAITS)
async def test_a_waiting_thread_leaves_its_connection_to_others(wait):
    def report(task: SyncTask, provided: int = Depends(lambda: query())) -> int:
        return provided + query() + task.step("load", query) + WAITS[wait](task) + task.step("save", query)

    assert await result_of(report) == 5


async def test_an_idle_thread_of_an_executor_holds_no_connection():
    both = threading.Barrier(2)

    def read():
        both.wait(20)
        return query()

    async def report(task: Task) -> list[int]:
        run = asyncio.get_running_loop().run_in_executor
        return await task.step("read", lambda: asyncio.gather(run(threads, read), run(threads, read)))

    with ThreadPoolExecutor(2) as threads:
        assert await result_of(report) == [1, 1]


@contextmanager
def statements(first, last="SELECT 1"):
    query(first)
    yield
    query(last)


@contextmanager
def manual_commits():
    transaction.set_autocommit(False, using="pooled")
    yield
    transaction.set_autocommit(True, using="pooled")


PINS = {
    "setting": lambda: statements("SET app.tenant = 'acme'"),
    "role": lambda: statements("-- as the owner\n set role postgres"),
    "set_config": lambda: statements("SELECT set_config('app.tenant', 'acme', false)"),
    "advisory lock": lambda: statements("SELECT pg_advisory_lock(1)", "SELECT pg_advisory_unlock(1)"),
    "temporary table": lambda: statements("CREATE TEMP TABLE rows (id int)", "DROP TABLE rows"),
    "listen": lambda: statements("LISTEN orders"),
    "prepared statement": lambda: statements("PREPARE one AS SELECT 1", "EXECUTE one"),
    "begin": lambda: statements("BEGIN", "COMMIT"),
    "atomic": lambda: transaction.atomic(using="pooled"),
    "manual commits": manual_commits,
    "cursor": lambda: connections["pooled"].cursor(),
    "iterator": lambda: connections["pooled"].chunked_cursor(),
}


@pytest.mark.parametrize("pin", PINS)
async def test_a_connection_with_session_state_stays_with_its_thread(pool, pin):
    def report(task: SyncTask) -> bool:
        with PINS[pin]():
            pool.timeout = 0.2
            return isinstance(task.gather(query, return_exceptions=True)[0], OperationalError)

    assert await result_of(report)
