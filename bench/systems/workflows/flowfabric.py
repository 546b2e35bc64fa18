"""The workflows on FlowFabric, and the orders of ``bench.scale``.

This module uses only the public API and the store's ``commit``, so that it also runs on a baseline.
"""

import asyncio
import inspect
import random
import time
from collections.abc import Callable
from typing import Any

import asyncpg

from bench.systems.marks import mark
from bench.systems.workflows import POLL_PAUSE_S, STEPS, check_status, nap_s, reply, small_step
from flowfabric import FlowFabric, SyncTask, Task
from flowfabric.stores.base import Commit, Conflict

BUDGET = QUOTA = "shared"
RESERVED_TOKENS, SPENT_TOKENS = 1_000, 400
PROBE_PAUSE_S = 0.02
STAY: dict[str, Any] = {"stay": 1} if "stay" in inspect.signature(FlowFabric.handler).parameters else {}


async def ten_steps(task: Task, number: int) -> None:
    for _ in range(STEPS):
        await task.step("step", small_step)
    mark("done", number)


def ten_sync_steps(task: SyncTask, number: int) -> None:
    for _ in range(STEPS):
        task.step("step", small_step)
    mark("done", number)


async def signal_loop(task: Task, turns: int) -> None:
    for turn in range(turns):
        await task.wait_for_signal("say")
        await task.step("reply", reply, turn)


async def polling_loop(task: Task, rounds: dict[str, int]) -> None:
    for number in range(rounds["total"]):
        await task.step("check", check_status, number)
        await task.sleep(POLL_PAUSE_S if number >= rounds["hurried"] else 0)


def sync_signal_loop(task: SyncTask, turns: int) -> None:
    for turn in range(turns):
        task.wait_for_signal("say")
        task.step("reply", reply, turn)


def sync_polling_loop(task: SyncTask, rounds: dict[str, int]) -> None:
    for number in range(rounds["total"]):
        task.step("check", check_status, number)
        task.sleep(POLL_PAUSE_S if number >= rounds["hurried"] else 0)


async def nap(number: int) -> None:
    await asyncio.sleep(nap_s())
    mark("nap", number)


async def nap_steps(task: Task, number: int) -> None:
    for step in range(STEPS):
        await task.step("nap", nap, number * STEPS + step)


async def nap_budget(task: Task, number: int) -> None:
    async def paid_nap(number: int) -> None:
        async with task.reserve(BUDGET, tokens=RESERVED_TOKENS) as reservation:
            await nap(number)
            reservation.settle(tokens=SPENT_TOKENS)

    for step in range(STEPS):
        await task.step("nap", paid_nap, number * STEPS + step)


async def parent(task: Task, children: int) -> None:
    await task.map("nap", range(children))


async def empty(name: str) -> None:
    mark(name)


async def occupy(_number: int) -> None:
    mark("occupied")
    await asyncio.Event().wait()


async def steps_then_wait(task: Task, steps: int) -> None:
    results = [await task.step("step", small_step) for _ in range(steps)]
    mark("waiting")
    await task.wait_for_signal("say")
    mark("resumed", len(results))


HANDLERS: tuple[Callable[..., Any], ...] = (
    ten_steps,
    ten_sync_steps,
    signal_loop,
    polling_loop,
    sync_signal_loop,
    sync_polling_loop,
    nap,
    nap_steps,
    nap_budget,
    parent,
    empty,
    occupy,
    steps_then_wait,
)


class System:
    """Defaults."""

    def __init__(self, url: str) -> None:
        self.ff = FlowFabric(url)
        for handler in HANDLERS:
            self.ff.handler(handler)
        self.ff.handler(name="nap_quota", quota=QUOTA)(nap)
        self.ff.handler(name="polling_stay", **STAY)(polling_loop)

    async def prepare_client(self) -> None:
        """Start as a client, and create a budget and a quota whose limits are never reached."""
        await self.ff.start(scanners=False)
        await self.ff.create_budget(BUDGET, hard={"tokens": 10**12})
        await self.ff.create_quota(QUOTA, max_concurrent=10_000)

    async def prepare_worker(self, slots: int, poll_s: float) -> None:
        await self.ff.start()
        self._mark_commits()
        self.worker = self.ff.worker(concurrency=slots)

    async def work(self) -> None:
        await self.worker.run()

    def _mark_commits(self) -> None:
        # A wrapper around the whole store would hide its optional methods from the engine.
        if (store := getattr(self.ff.engine, "store", None)) is None:
            return  # The commits are the server's.
        commit = store.commit

        async def marked_commit(change: Commit) -> Any:
            try:
                version = await commit(change)
            except Conflict:
                mark("commit", 1)
                raise
            mark("commit", 0)
            return version

        store.commit = marked_commit

    async def start(self, kind: str, inputs: list[Any]) -> list[str]:
        return [run.execution_id for run in await self.ff.submit_many(self.ff.handlers[kind], inputs)]

    async def count(self, kind: str, state: str) -> int:
        return await self.ff.runs(kind=kind, state=state).count()

    async def send(self, run_id: str) -> float:
        begun = time.monotonic()
        await self.ff.run(run_id).signal("say", "hello")
        return begun

    async def start_parent(self, children: int) -> None:
        """Run a parent until it has submitted all its children, on a worker that cannot run them."""
        app = FlowFabric(self.ff.url)
        handler = app.handler(parent)
        async with app, app.worker():
            run = await app.submit(handler, children)
            while await run.state() != "waiting_children":
                await asyncio.sleep(0.05)

    async def count_paid_naps(self) -> int:
        return (await self.ff.budget(BUDGET).status()).usage["tokens"] // SPENT_TOKENS

    async def submit_naps(self, numbers: list[int], seconds: float) -> list[float]:
        """Submit naps one by one at random times within a period, and return the seconds that each took."""

        async def submit(number: int) -> float:
            await asyncio.sleep(random.uniform(0, seconds))
            begun = time.monotonic()
            await self.ff.submit(self.ff.handlers["nap"], number)
            return time.monotonic() - begun

        return await asyncio.gather(*map(submit, numbers))

    async def probe(self, seconds: float) -> list[float]:
        """Run empty jobs in turn for a period, and return the seconds from each submission to its result."""
        durations: list[float] = []
        end = time.monotonic() + seconds
        while (begun := time.monotonic()) < end or not durations:
            await (await self.ff.submit(self.ff.handlers["empty"], "probe")).result()
            durations.append(time.monotonic() - begun)
            await asyncio.sleep(PROBE_PAUSE_S)
        return durations

    async def submit_singly(self, count: int) -> list[float]:
        """Run empty jobs in turn, and return the time at which each submission began."""
        times = []
        for _ in range(count):
            times.append(time.monotonic())
            await (await self.ff.submit(self.ff.handlers["empty"], "single")).result()
            await asyncio.sleep(PROBE_PAUSE_S)
        return times

    async def hold_transaction(self, key: str, seconds: float) -> None:
        """Submit a job in a transaction of the application, and commit it after a pause."""
        connection = await asyncpg.connect(self.ff.url)
        async with connection.transaction():
            await self.ff.within(connection).submit(self.ff.handlers["empty"], "held", idempotency_key=key)
            mark("opened")
            await asyncio.sleep(seconds)
            mark("closing")
        await connection.close()
