"""The defaults that no signature shows, because a function applies them in place of None.

``python -m tests.project.compat.defaults`` leaves these options out, and prints what happens, as JSON.
It runs with the source of the last release too, so it uses only public names.
"""

import asyncio
import json
import math
import sys
from datetime import UTC, datetime, timedelta

import msgspec

from flowfabric import Cron, Fatal, FlowFabric, Task
from flowfabric.testing import simulate

NOW = datetime(2026, 1, 1, tzinfo=UTC)


async def of_the_app():
    ff = FlowFabric()
    async with FlowFabric("memory://") as started:
        periods = (await started.retention()).own
    return {
        "FlowFabric(url=)": ff.url,
        "FlowFabric(namespace=)": ff.namespace,
        "FlowFabric(retention=)": f"{periods.retention_ms} ms",
        "FlowFabric(failed_retention=)": f"{periods.failed_retention_ms} ms",
    }


async def of_drift():
    def app(step):
        ff = FlowFabric()

        @ff.handler
        async def order(task: Task):
            await task.step(step, int)
            await task.sleep(60)

        return ff

    old, new = app("charge"), app("pay")
    async with simulate(old) as sim:
        await old.submit("order")
        await sim.deploy(new)
        await sim.advance(90)
        return {"FlowFabric(strict=)": bool(await new.runs(held_back=True).count())}


async def of_retries():
    ff, tries = FlowFabric(), {}

    def fail(name):
        tries.setdefault(name, []).append(round(sim.now.timestamp() - NOW.timestamp()))
        raise OSError(name)

    ff.handler(name="plain")(lambda: fail("plain"))
    ff.handler(name="paced", backoff=1)(lambda: fail("paced"))
    ff.handler(name="retried", retries=1)(lambda: None)

    @ff.handler
    async def steps(task: Task, retries: int | None):
        await task.with_options(retries=retries).step("call", fail, f"step {retries}")

    @ff.handler
    async def undone(task: Task):
        await task.on_rollback("undo", fail, "undo")
        raise Fatal("sold out")

    async with simulate(ff, now=NOW) as sim:
        for name, value in (
            ("plain", None),
            ("paced", None),
            ("steps", None),
            ("steps", 8),
            ("undone", None),
        ):
            await ff.submit(name, value)
        await sim.advance(3_600)
        [retried] = await ff.declarations("retried")
    retries = {name: len(times) - 1 for name, times in tries.items()}
    return {
        "FlowFabric.handler(retries=)": f"{retries['plain']}, or {retries['paced']} with backoff=",
        "FlowFabric.handler(backoff=)": str(msgspec.to_builtins(retried.policy.retry_policy.backoff)),
        "Task.with_options(retries=)": f"{retries['step None']}, or {retries['undo']} for an undo",
        "Task.with_options(backoff=)": f"tries at {tries['step 8']} s",
    }


async def of_periods():
    ff = FlowFabric(retention=math.inf)
    job = ff.handler(name="job")(lambda: None)

    async with simulate(ff, now=NOW) as sim:
        first = await ff.submit(job, idempotency_key="once")
        hours = 0
        while (
            hours < 240 and (await ff.submit(job, idempotency_key="once")).execution_id == first.execution_id
        ):
            hours += 1
            await sim.advance(timedelta(hours=1))
        schedule = await (await ff.create_schedule("nightly", Cron("0 3 * * *"), job)).view()
    return {
        "SubmitOptions.key_window": f"{hours} h",
        "Cron(tz=)": str(schedule.next_at),
        "Cron(overlap=)": str(schedule.overlap),
        "Cron(catch_up=)": str(schedule.catch_up),
    }


async def observe():
    return await of_the_app() | await of_drift() | await of_retries() | await of_periods()


if __name__ == "__main__":
    json.dump(asyncio.run(observe()), sys.stdout)
