"""Tenants and limits in a window, while the last release works beside today's code.

Each function is one act of a process. Only today's code submits, because the release knows neither option.
"""

import asyncio
import time

from flowfabric import Task
from tests.project.compat.cases.base import PATIENCE_S, same, soon

NAMESPACE = "sharing"
KINDS = ("plain", "limited", "rated", "periodic")
REQUESTS, WINDOW_S = 10, 1
EACH = 10
BACKLOG = 200


def declared(actor):
    """Return the process's app, with its handlers. Each appends its run's id and the time to a file."""
    if NAMESPACE in actor.apps:
        return actor.apps[NAMESPACE]
    ff = actor.apps[NAMESPACE] = actor.app(NAMESPACE)

    async def effect(task):
        with (actor.folder / "sharing.txt").open("a", encoding="utf-8") as file:
            file.write(f"{task.execution_id} {time.time()}\n")
        await asyncio.sleep(0.01)

    async def call(task):
        async with task.reserve(requests=1):
            await effect(task)

    async def job(task: Task, number: int) -> None:
        if task.kind == "limited":
            await task.sleep(0.01)
        await task.step("work", call, task)

    ff.handler(name="plain")(job)
    ff.handler(name="limited", quota="shared")(job)
    ff.handler(name="rated", budgets=["window"])(job)
    ff.handler(name="periodic", budgets=["period"])(job)
    return ff


def effects(actor):
    lines = (actor.folder / "sharing.txt").read_text("utf-8").splitlines()
    return [(execution_id, float(at)) for execution_id, at in map(str.split, lines)]


async def join(actor):
    await declared(actor).start()


async def submit(actor):
    """Queue two tenants' runs for a lane, a quota and both kinds of budget."""
    ff = declared(actor)
    await ff.create_quota("shared", max_concurrent=2)
    await ff.create_budget("window", hard={"requests": REQUESTS}, per=WINDOW_S)
    await ff.create_budget("period", hard={"requests": REQUESTS}, reset_every=WINDOW_S, on_hard_limit="pause")
    for kind in KINDS:
        for tenant in ("large", "small"):
            await ff.submit_many(kind, range(EACH), tenant=tenant)


async def work(actor):
    """Work until no run is left, and check that each has had its effect once."""
    ff = declared(actor)
    async with ff.worker(concurrency=4):
        await soon("open runs", ff.runs(state="open").count, 0)
    ids = [execution_id for execution_id, _ in effects(actor)]
    same("runs with an effect", (len(ids), len(set(ids))), (await ff.runs(state="completed").count(),) * 2)
    same("failed runs", await ff.runs(state="failed").count(), 0)


async def alone(actor):
    """Check both features once only today's code works, among the rows that the release has left behind."""
    ff = declared(actor)
    same("a tenant's runs", await ff.runs(tenant="small").count(), 2 * EACH * len(KINDS))
    await asyncio.sleep(WINDOW_S)  # The release resets the budget, and so may have counted too little.
    before = len(effects(actor))
    await ff.submit_many("plain", range(BACKLOG), tenant="large")
    small = await ff.submit("plain", 0, tenant="small")
    rated = await ff.submit_many("rated", range(3 * REQUESTS), tenant="large")
    await asyncio.wait_for(work(actor), PATIENCE_S + 10)
    made = effects(actor)[before:]
    place = [execution_id for execution_id, _ in made].index(small.execution_id)
    same(f"the small tenant's place, {place}, is early", place < 32, True)
    times = sorted(at for execution_id, at in made if execution_id in {run.execution_id for run in rated})
    most = max(sum(first <= at < first + WINDOW_S for at in times) for first in times)
    same(f"the most calls in a window, {most}, are within the limit", most <= REQUESTS, True)

    async def usage():
        return (await ff.budget("window").status()).usage

    await soon("the window's usage", usage, {"requests": 0})
