"""How users call the public API. It is never run; mypy reads it as it reads their code."""

import sqlite3
from typing import Any, assert_type

import apsw
import psycopg
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker

from flowfabric import (
    BoundCall,
    ExponentialBackoff,
    FlowFabric,
    Member,
    PublishedWaitpoint,
    ReceivedSignal,
    Run,
    SyncTask,
    Task,
    any_of,
    quorum,
    sync,
)
from flowfabric.contracts import (
    FLOW_PARTITIONS,
    Amount,
    BudgetStatus,
    GetBudgetStatusArgs,
    ResumeCondition,
    flow_partition,
)
from flowfabric.integrations.sqlalchemy import once

ff = FlowFabric("memory://")
blocking = sync.FlowFabric("memory://")


class Document:
    """What users make themselves."""


async def fetch(url: str, *, tries: int = 1) -> bytes:
    """An async step."""
    return url.encode() * tries


def measure(data: bytes) -> int:
    """A plain step."""
    return len(data)


@ff.handler
async def bare(task: Task, document: Document) -> str:
    """Decorated without options."""
    assert_type(await task.step("fetch", fetch, "url", tries=2), bytes)
    assert_type(await task.step("measure", measure, b""), int)
    assert_type(await task.step("lambda", lambda: [1.5]), list[float])
    assert_type(await task.create_waitpoint("w"), PublishedWaitpoint)
    assert_type(await task.wait_for_signal("go", timeout=5), ReceivedSignal)
    assert_type(task.attempt, int)
    await task.step("wrong argument", fetch, 5)  # type: ignore[call-overload]
    await task.step("unknown keyword", fetch, "url", attempts=5)  # type: ignore[call-arg]
    task.no_such_thing()  # type: ignore[attr-defined]
    return "done"


@ff.handler(name="configured", retries=3, backoff=ExponentialBackoff(), timeout=5, capabilities={"gpu"})
async def configured(task: Task) -> list[int]:
    """Decorated with options."""
    return [task.attempt]


@ff.handler
def plain(task: SyncTask, number: int) -> bytes:
    """A plain function."""
    assert_type(task.step("measure", measure, b""), int)
    assert_type(task.step("fetch", fetch, "url"), bytes)
    assert_type(task.wait_for_signal("go"), ReceivedSignal)
    assert_type(task.attempt, int)
    task.no_such_thing()  # type: ignore[attr-defined]
    return b""


@ff.handler
def with_keywords(task: SyncTask, condition: ResumeCondition) -> None:
    """The keyword arguments of a sync task are checked like those of an async one."""
    assert_type(task.with_options(retries=3, backoff=ExponentialBackoff(), timeout=5), SyncTask)
    waitpoint = task.create_waitpoint("w", expires_in=60, payload_type=bool)
    assert_type(task.waitpoint_link(waitpoint, "go", choices={"Yes": True}), str)
    task.wait_for_signal("go", waitpoint=waitpoint, timeout=5, choices=["Yes", "No"])
    task.wait_for_approval(of=["ada", "bob"], quorum=2, notify=lambda request: request.person)
    task.suspend(condition, (), timeout=5, name="either")
    task.with_options(retry=3)  # type: ignore[call-arg]
    task.with_options(retries="3")  # type: ignore[arg-type]
    task.create_waitpoint("w", expires_in="1d")  # type: ignore[arg-type]
    task.waitpoint_link(waitpoint, "go", url="https://example.com")  # type: ignore[call-arg]
    task.wait_for_signal("go", timeout="5s")  # type: ignore[call-overload]
    task.wait_for_approval(approvers=["ada"])  # type: ignore[call-arg]
    task.suspend(condition, ("w",))  # type: ignore[arg-type]
    task.suspend(condition, (), timeout_ms=5)  # type: ignore[call-arg]


@ff.handler(lane="plain")
def configured_plain(number: int) -> None:
    """A plain function with options."""


async def submits() -> None:
    """Submitting gives runs of what the handlers result in."""
    assert_type(await ff.submit(bare, Document()), Run[str])
    assert_type(await ff.submit(configured, priority=5, tags={"team.name": "a"}), Run[list[int]])
    assert_type(await ff.submit(plain, 5), Run[bytes])
    assert_type(await ff.submit(configured_plain, 5), Run[None])
    assert_type(await ff.submit("by name", 5), Run[Any])
    assert_type(await ff.submit_many(bare, [Document()]), list[Run[str]])
    assert_type(await (await ff.submit(bare, Document())).result(timeout=5), str)
    await ff.submit(bare, lanes="x")  # type: ignore[call-overload]
    await ff.submit(bare, priority="high")  # type: ignore[call-overload]
    ff.handler(retry=3)  # type: ignore[call-overload]
    ff.handler(priority="high")  # type: ignore[call-overload]


@ff.handler(retries=3)
async def send(task: Task, to: str, size: int, *, priority: str = "normal") -> str:
    """Several parameters after the task."""
    return to * size + priority


@ff.handler
def add(a: int, b: int) -> int:
    """Several parameters without a task."""
    return a + b


@ff.handler
def loose(data: dict[str, Any], limit: int) -> int:
    """A first parameter that is partly untyped."""
    return len(data) + limit


@ff.handler
async def any_first(value: object, limit: int) -> int:
    """A first parameter that would accept the task, but is an argument."""
    return limit


@ff.handler
async def untyped_later(task: Task, value: dict[str, Any]) -> int:
    """A partly untyped parameter after the task leaves ``bind`` unchecked, but the result typed."""
    return len(value)


async def binds(task: Task, blocking_task: SyncTask) -> None:
    """The arguments of a bound call are checked, and its run has the handler's result type."""
    call = send.bind("ada", 3, priority="low")
    assert_type(call, BoundCall[str])
    assert_type(await ff.submit(call, priority=9), Run[str])
    assert_type(await ff.submit_many(send, [call]), list[Run[str]])
    assert_type(await task.call(add.bind(1, b=2)), int)
    assert_type(await task.submit(call), Run[str])
    assert_type(blocking_task.call(counted.bind(Document())), int)
    assert_type(blocking.submit(call), sync.Run[str])
    assert_type(ff.flow("kind").add(call), Member[str])
    assert_type(loose.bind({}, 1), BoundCall[int])
    assert_type(any_first.bind(None, 1), BoundCall[int])
    assert_type(await ff.submit(untyped_later, {}), Run[int])
    await ff.submit(untyped_later.bind({}))
    send.bind("ada")  # type: ignore[call-arg]
    send.bind("ada", "3")  # type: ignore[arg-type]
    send.bind("ada", 3, colour="red")  # type: ignore[call-arg]
    add.bind(1)  # type: ignore[call-arg]
    loose.bind({})  # type: ignore[call-arg]
    counted.bind(5)  # type: ignore[arg-type]


async def extend(session: AsyncSession, user: int) -> list[int]:
    """A database step."""
    return [user]


async def database_steps(task: Task, sessions: async_sessionmaker[AsyncSession]) -> None:
    """A function of ``once`` keeps its other parameters and its result."""
    assert_type(await task.step("extend", once(task, sessions, extend), 7), list[int])
    await once(task, sessions, extend)("7")  # type: ignore[arg-type]


async def within(
    awaited: psycopg.AsyncConnection, blocking: psycopg.Connection, file: sqlite3.Connection
) -> None:
    """Methods are awaited where the connection is."""
    assert_type(await ff.within(awaited).submit(bare, Document()), Run[str])
    assert_type(await ff.within(awaited).submit_many("by name", [5]), list[Run[Any]])
    assert_type(ff.within(blocking).submit(configured), Run[list[int]])
    assert_type(ff.within(file).submit(plain, 5), Run[bytes])
    assert_type(ff.within(apsw.Connection(":memory:")).submit_many(plain, [5]), list[Run[bytes]])
    ff.within(awaited).submit(bare, lanes="x")  # type: ignore[call-overload]


async def flows() -> None:
    """Members and their runs result in what the handlers do."""
    flow = ff.flow("kind")
    first = flow.add(bare, Document())
    second = flow.add(plain, 5, after=[first], priority=5)
    assert_type(second, Member[bytes])
    assert_type(flow.add("by name", after=any_of(first, second, cancel_remaining=False)), Member[Any])
    flow.add(configured, after=quorum(2, [first, second]), name="third")
    run = await ff.submit_flow(flow, idempotency_key="today")
    assert_type(await run.member(first).result(), str)
    assert_type(run.member("third"), Run[Any])
    flow.add(bare, lanes="x")  # type: ignore[call-overload]


async def calls() -> None:
    """A handler that is called directly takes what its function takes."""
    await configured(5)  # type: ignore[arg-type]
    plain(number="five")  # type: ignore[call-arg, arg-type]


@blocking.handler
def counted(task: SyncTask, document: Document) -> int:
    """A handler of the app that blocks."""
    return task.attempt


def use_blocking_app() -> None:
    """Nothing of it is awaited."""
    with blocking as app:
        run = app.submit(counted, Document(), priority=5)
        assert_type(run, sync.Run[int])
        assert_type(run.result(timeout=5), int)
        assert_type(app.submit("kind").result(), Any)
        assert_type(app.submit_many(counted, [Document()]), list[sync.Run[int]])
        app.submit(counted, colour="red")  # type: ignore[call-overload]
        run.no_such_thing()  # type: ignore[attr-defined]


async def use_contracts(spent: Amount) -> None:
    """Operations are made of names that one package offers."""
    assert_type(spent, int)
    assert_type(flow_partition("a flow") % FLOW_PARTITIONS, int)
    assert_type(await ff.engine.execute(GetBudgetStatusArgs(budget_id="b")), BudgetStatus)
    GetBudgetStatusArgs(budget_name="b")  # type: ignore[call-arg]


async def use_requests_and_restarts(task: Task, run: Run[int]) -> int:
    """A restart fits any result type."""
    assert_type(await run.ask("add", reply_type=Document), Document)
    assert_type(await run.wait_for_note("link", note_type=str), str)
    await task.on_end("release", len, 1)  # type: ignore[arg-type]
    return await task.restart(Document())


def use_blocking_restart(task: SyncTask) -> None:
    """It also fits a handler without a result."""
    return task.restart()
