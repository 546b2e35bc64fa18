"""One app that several event loops use: a call works or raises with advice, and never hangs."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from flowfabric import FlowFabric
from flowfabric.engine import event_loop
from flowfabric.errors import Unavailable
from tests.server.threaded import served_from_a_thread
from tests.worker.stage import working

PATIENCE_S = 20


async def greet(name: str = "you") -> str:
    return f"hello {name}"


@pytest.fixture(params=["memory", "sqlite", pytest.param("http", marks=pytest.mark.server)])
async def app(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[FlowFabric]:
    """A started app with a worker, in the event loop of the test."""
    if request.param == "http":
        url = await asyncio.to_thread(request.getfixturevalue, "server")
    else:
        url = "memory://" if request.param == "memory" else f"sqlite:///{tmp_path}/work.db"
    app = FlowFabric(url)
    app.handler(greet)
    async with app, working(app):
        yield app


@pytest.fixture
def server() -> Any:
    with served_from_a_thread() as address:
        yield address


async def elsewhere(make: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    """What a coroutine gives in an event loop of its own, in a thread."""
    return await asyncio.to_thread(lambda: asyncio.run(make()))


async def test_another_event_loop_submits_follows_and_waits(app: FlowFabric) -> None:
    async def use() -> Any:
        run = await app.submit("greet", "ada")
        first, second = await app.submit_many("greet", ["bob", "eve"], delay=0.01)
        results = [await one.result(PATIENCE_S) for one in (run, first, second)]
        events = app.subscribe("completion", after="start", execution_id=run.execution_id)
        return results, (await anext(events)).execution_id == run.execution_id

    assert await elsewhere(use) == (["hello ada", "hello bob", "hello eve"], True)


async def test_an_event_loop_that_ends_in_the_middle_of_a_call_disturbs_no_other_caller(
    app: FlowFabric,
) -> None:
    async def leave(patience: int) -> None:
        submitting = asyncio.create_task(app.submit("greet", "nobody"))
        for _ in range(patience):
            await asyncio.sleep(0)
        submitting.cancel()

    for patience in range(12):
        with suppress(asyncio.CancelledError):
            await elsewhere(lambda patience=patience: leave(patience))  # type: ignore[misc]
        assert await (await app.submit("greet", "ada")).result(PATIENCE_S) == "hello ada"


def test_each_event_loop_that_starts_an_app_has_an_engine_of_its_own(tmp_path: Path) -> None:
    """As in a web server that gives each request an event loop: the first one to end takes nothing along."""
    app = FlowFabric(f"sqlite:///{tmp_path}/work.db")
    both_started, first_ended = threading.Barrier(2), threading.Event()

    async def serve(is_first: bool) -> str:
        async with app:
            await asyncio.to_thread(both_started.wait, PATIENCE_S)
            if not is_first:
                await asyncio.to_thread(first_ended.wait, PATIENCE_S)
            return (await (await app.submit("greet")).view()).public_state

    with ThreadPoolExecutor(2) as threads:
        second = threads.submit(lambda: asyncio.run(serve(is_first=False)))
        assert threads.submit(lambda: asyncio.run(serve(is_first=True))).result(PATIENCE_S) == "waiting"
        first_ended.set()
        assert second.result(PATIENCE_S) == "waiting"


async def test_event_loops_share_a_store_in_memory_until_the_last_has_stopped() -> None:
    app = FlowFabric("memory://")
    async with app:
        run = await app.submit("greet")

        async def use() -> str:
            async with app:
                return (await app.run(run.execution_id).view()).public_state

        assert await elsewhere(use) == "waiting"
        assert await run.state() == "waiting"


def test_an_app_whose_event_loop_has_ended_says_so_and_can_be_started_again(tmp_path: Path) -> None:
    app = FlowFabric(f"sqlite:///{tmp_path}/work.db")

    async def begin() -> Any:
        await app.start(scanners=False)
        return await app.submit("greet")

    async def go_on() -> Any:
        async with app:
            return await run.state()

    run = asyncio.run(begin())
    for use in (lambda: app.submit("greet"), run.view):
        with pytest.raises(Unavailable, match=r"flowfabric\.sync"):
            asyncio.run(use())
    assert asyncio.run(go_on()) == "waiting"


async def test_an_app_that_was_started_before_a_fork_says_so_and_can_be_started_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = FlowFabric(f"sqlite:///{tmp_path}/work.db")

    async def go_on() -> Any:
        with pytest.raises(Unavailable, match="this one was forked from"):
            await app.submit("greet")
        async with app:
            return await (await app.submit("greet")).state()

    async with app:
        with monkeypatch.context() as after_fork:
            after_fork.setattr(event_loop, "os", SimpleNamespace(getpid=lambda: -1))
            assert await elsewhere(go_on) == "waiting"


async def test_a_call_raises_if_the_event_loop_that_must_answer_is_blocked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As in a notebook, where a helper runs coroutines in a thread and waits for that."""
    monkeypatch.setattr(event_loop, "BLOCKED_S", 0.0)
    monkeypatch.setattr(event_loop, "POLL_S", 0.01)
    async with FlowFabric("memory://") as app:
        with ThreadPoolExecutor(1) as threads:
            submitting = threads.submit(lambda: asyncio.run(app.submit("greet")))
            with pytest.raises(Unavailable, match="is blocked, so nothing was done"):
                submitting.result(PATIENCE_S)
        feed = app.subscribe("execution", after="start")
        async with feed:
            assert not feed._page
