"""The cases of ``bench.breadth``. A name ends with its interface, unless that is Python."""

import asyncio
import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from bench.breadth.app import make_app
from bench.breadth.meter import Case, Meter, Work, as_command, in_python, over_http
from flowfabric import FlowFabric, sync
from flowfabric.testing import simulate

APP, KEY, LAST = "bench.breadth.app:ff", "the-run", "last"
RUNS, CALLS, WAITS, VALUES = 130, 170, 70, 900
"""The smaller sizes: of a store's runs, and of one run's calls, waits and values."""
BATCH = 100


async def until_count(ff: FlowFabric, size: int, **selection: object) -> None:
    while await ff.runs(**selection).count() < size:
        await asyncio.sleep(0.1)


async def ends_of(runs: list) -> list[str]:
    return [(await run.wait()).public_state for run in runs]


# Seeds


def orders(then: str, state: str) -> Work:
    async def seed(ff: FlowFabric, size: int) -> None:
        inputs = [{"id": number, "then": then, "email": f"c{number}@example.org"} for number in range(size)]
        await ff.submit_many("order", inputs, tags={"shop": "a"})
        await until_count(ff, size, state=state)

    return seed


COMPLETED, FAILED, WAITING = orders("", "completed"), orders("fail", "failed"), orders("wait", "suspended")


def long_run(kind: str, state: str = "completed") -> Work:
    async def run(ff: FlowFabric, size: int) -> None:
        started = await ff.submit(kind, size, idempotency_key=KEY)
        for _ in range(size if kind.endswith("signals") else 0):
            await started.ask("item")
        if state == "suspended":
            await until_count(ff, 1, state=state)
        else:
            view = await started.wait()
            assert view.public_state == state, view.failure_reason
            assert state != "completed" or await started.result() == size

    return run


async def backlog(ff: FlowFabric, size: int) -> None:
    """Queue runs of a tenant in a lane without a worker."""
    await ff.submit_many("job", range(size), lane="unserved", tenant="large")
    await ff.submit("job", 0, lane="unserved", tenant="large", idempotency_key=LAST)


async def approvals(ff: FlowFabric, size: int) -> None:
    await ff.submit_many("approval", range(size))
    await until_count(ff, size, state="suspended")


async def run_with_key(ff: FlowFabric, key: str):
    [run] = [run async for run in ff.runs(idempotency_key=key)]
    return run


# In Python


def jobs(kind: str = "job", **options: object) -> Work:
    async def run(ff: FlowFabric, size: int) -> None:
        await ff.create_quota("api", max_concurrent=10)
        await ff.create_budget("provider", hard={"requests": max(size // 3, 1)}, per=1)
        assert await ends_of(await ff.submit_many(kind, range(size), **options)) == ["completed"] * size

    return run


async def tenants(ff: FlowFabric, size: int) -> None:
    submitted = (ff.submit("job", number, tenant=f"tenant {number // 3}") for number in range(size))
    assert await ends_of(await asyncio.gather(*submitted)) == ["completed"] * size


async def submit_singly(ff: FlowFabric, size: int) -> None:
    for number in range(size):
        await ff.submit("job", number, tenant="acme")


async def fan_in(ff: FlowFabric, size: int) -> None:
    flow = ff.flow("fan")
    flow.add("job", 0, name="last", after=[flow.add("job", one, name=f"job {one}") for one in range(size)])
    await (await ff.submit_flow(flow)).result()


async def list_all(ff: FlowFabric, size: int) -> None:
    assert len([run async for run in ff.runs(tags={"shop": "a"})]) == size


async def list_approvals(ff: FlowFabric, size: int) -> None:
    assert len([one async for one in ff.approvals()]) == size


async def cancel_all(ff: FlowFabric, size: int) -> None:
    await ff.runs(state="open").cancel()
    await until_count(ff, size, state="cancelled")


async def replay_all(ff: FlowFabric, size: int) -> None:
    await ff.runs(state="failed").replay()
    await until_count(ff, size, state="open")


async def position(ff: FlowFabric, size: int) -> None:
    assert await (await run_with_key(ff, LAST)).position() == min(size, 1_000)


async def rerun(ff: FlowFabric, size: int) -> None:
    await (run := await run_with_key(ff, KEY)).signal("go")
    assert await run.result() == size


async def follow(ff: FlowFabric, size: int) -> None:
    assert len([update async for update in (await run_with_key(ff, KEY)).follow()]) >= size


def simulated(kind: str, **options: object):
    async def run(size: int) -> None:
        async with simulate(ff := make_app(), **options):
            assert await (await ff.submit(kind, size)).result() == size

    def act(_url: str, size: int, meter: Meter) -> None:
        with meter:
            asyncio.run(run(size))

    return act


# Celery


@contextmanager
def celery_task(url: str) -> Iterator[tuple[sync.FlowFabric, object]]:
    """Yield a started app, and a task of a Celery app that is attached to it."""
    from celery import Celery

    from flowfabric.integrations.celery import attach

    with sync.FlowFabric(url) as ff, tempfile.TemporaryDirectory() as folder:
        # Celery's cache backends read a chord's whole header for each member, which would hide all else.
        app = Celery("bench", broker="memory://", backend=f"file://{folder}", set_as_current=False)
        app.conf.update(worker_pool="threads", worker_concurrency=8)
        attach(app, ff)

        @app.task(name="echo", shared=False)
        def echo(value: object) -> object:
            return value

        yield ff, echo


def celery_delay(url: str, size: int, meter: Meter) -> None:
    with celery_task(url) as (ff, echo):
        with meter:
            for number in range(size):
                echo.delay(number)
        assert ff.runs(kind="echo").count() == size


def celery_group(url: str, size: int, meter: Meter, *, revokes: bool = False) -> None:
    from celery import group

    with celery_task(url) as (ff, echo):
        with meter:
            result = group([echo.s(number) for number in range(size)], app=echo.app).delay()
        if revokes:
            with meter:
                result.revoke()
        assert ff.runs(kind="echo", state="cancelled" if revokes else "open").count() == size


def celery_chord(url: str, size: int, meter: Meter) -> None:
    from celery import chord

    with celery_task(url) as (ff, echo), ff.worker(), meter:
        header = [echo.s(number) for number in range(size)]
        assert len(chord(header, echo.s(), app=echo.app).delay().get(interval=0.1)) == size


# On the command line


def submit_file(url: str, size: int, meter: Meter) -> None:
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder, "inputs.jsonl")).write_text("\n".join(map(json.dumps, range(size))))
        as_command("submit", "job", "--many", str(path), "--tenant", "acme")(url, size, meter)


def copy(url: str, size: int, meter: Meter) -> None:
    with tempfile.TemporaryDirectory() as folder:
        as_command("copy", f"sqlite:///{folder}/copy.db")(url, size, meter)


# Over HTTP


async def post_singly(client, size: int) -> None:
    for number in range(size):
        await client.post("/v1/runs", json={"kind": "job", "input": number, "tenant": "acme"})


async def post_batches(client, size: int) -> None:
    for first in range(0, size, BATCH):
        runs = [{"kind": "job", "input": number} for number in range(first, min(first + BATCH, size))]
        await client.post("/v1/runs/batch", json={"runs": runs})


def bulk(act: str, **selection: object):
    async def run(client, size: int) -> None:
        view = (await client.post("/v1/bulk", json={"act": act, "filter": selection})).json()
        while not view.get("ended_at"):
            await asyncio.sleep(0.05)
            view = (await client.get(f"/v1/bulk/{view['bulk_id']}")).json()
        assert view["done"] == size, view

    return over_http(run)


def get(path: str, key: str = KEY):
    """Return the act of one request. ``{run}`` stands for the id of the run with the key."""

    async def run(client, _size: int) -> None:
        found = (await client.get(f"/v1/runs/by-key/{key}")).json() if "{run}" in path else {}
        assert (await client.get(path.replace("{run}", found.get("execution_id", "")))).content

    return over_http(run)


LONG_RUNS = {
    CALLS: "steps sync_steps mapped_steps sync_mapped_steps mapped_children sync_mapped_children "
    "gathered_children background_steps",
    WAITS: "children sync_children sleeps sync_sleeps signals sync_signals undone_losers",
    VALUES: "progress sync_progress frames typed_rows untyped_rows",
}
STEPS, FRAMES = long_run("steps_then_wait", "suspended"), long_run("frames")
WITHOUT_WORKER = partial(in_python, has_worker=False)

CASES = (
    Case("jobs", RUNS, in_python(jobs())),
    Case("sync jobs", RUNS, in_python(jobs("sync_job"))),
    Case("jobs under a lock", WAITS, in_python(jobs(lock="all"))),
    Case("jobs under a quota", RUNS, in_python(jobs(quota="api"))),
    Case("jobs of many tenants", RUNS, in_python(tenants)),
    Case("calls under a limit", RUNS, in_python(jobs("paid_call", tenant="acme"))),
    Case("a flow's fan-in", WAITS, in_python(fan_in)),
    *(
        Case(kind.replace("_", " "), size, in_python(long_run(kind)))
        for size, kinds in LONG_RUNS.items()
        for kind in kinds.split()
    ),
    Case("rollback", WAITS, in_python(long_run("rollback", "failed"))),
    Case("re-run", CALLS, in_python(rerun), STEPS),
    Case("debug, command", CALLS, as_command("debug", APP, "--key", KEY), STEPS),
    Case("check, command", RUNS, as_command("check", APP, shows="{size} unfinished runs checked"), WAITING),
    Case("simulated sleeps", WAITS, simulated("sleeps")),
    Case("simulated sync sleeps, strict", WAITS, simulated("sync_sleeps", strict=True)),
    Case("submit singly", RUNS, WITHOUT_WORKER(submit_singly)),
    Case("submit singly, HTTP", RUNS, over_http(post_singly)),
    Case("submit many", VALUES, WITHOUT_WORKER(lambda ff, size: ff.submit_many("job", range(size)))),
    Case("submit many, command", VALUES, submit_file),
    Case("submit many, HTTP", VALUES, over_http(post_batches)),
    Case("Celery's delay", RUNS, celery_delay),
    Case("Celery's group", RUNS, celery_group),
    Case("Celery's revoke", WAITS, partial(celery_group, revokes=True)),
    Case("Celery's chord", WAITS, celery_chord),
    Case("list", RUNS, WITHOUT_WORKER(list_all), COMPLETED),
    Case("list, command", RUNS, as_command("list", "--limit", "{size}", shows="order"), COMPLETED),
    Case("list, HTTP", RUNS, get("/v1/runs?tag=shop=a"), COMPLETED),
    Case(
        "search, command", RUNS, as_command("list", "--contains", "c1@example.org", shows="order"), COMPLETED
    ),
    Case("export, command", RUNS, as_command("export", shows="c1@example.org"), COMPLETED),
    Case("export, HTTP", RUNS, get("/v1/view/export"), COMPLETED),
    Case("events, command", RUNS, as_command("events"), COMPLETED),
    Case("audit, command", RUNS, as_command("audit"), COMPLETED),
    Case("copy, command", RUNS, copy, COMPLETED),
    Case("delete, command", RUNS, as_command("delete", "--state", "completed", "--yes"), COMPLETED),
    Case("delete, HTTP", RUNS, bulk("delete", state="completed"), COMPLETED),
    Case(
        "groups of errors, command", RUNS, as_command("list", "--failure", "HTTP 501", shows="order"), FAILED
    ),
    Case("groups of errors, HTTP", RUNS, get("/v1/view/reasons"), FAILED),
    Case("overview, page", RUNS, get("/ui/"), FAILED),
    Case("replay", RUNS, WITHOUT_WORKER(replay_all), FAILED),
    Case("replay, command", RUNS, as_command("replay", "--state", "failed", "--yes"), FAILED),
    Case("replay, HTTP", RUNS, bulk("replay", state="failed"), FAILED),
    Case("replay's dialog, page", RUNS, get("/ui/replay?state=failed"), FAILED),
    Case("cancel with clean-up", RUNS, in_python(cancel_all), WAITING),
    Case("cancel, command", RUNS, as_command("cancel", "--open", "--yes"), WAITING),
    Case("cancel, HTTP", RUNS, bulk("cancel", open=True), WAITING),
    Case("approvals", RUNS, WITHOUT_WORKER(list_approvals), approvals),
    Case("approvals, command", RUNS, as_command("approvals", shows="Ship"), approvals),
    Case("approvals, HTTP", RUNS, get("/v1/view/inbox"), approvals),
    Case("position", RUNS, WITHOUT_WORKER(position), backlog),
    Case("position, command", RUNS, as_command("explain", "--key", LAST), backlog),
    Case("position, HTTP", RUNS, get("/v1/runs/{run}", LAST), backlog),
    Case("a run's steps, command", CALLS, as_command("steps", "--key", KEY, shows="double"), STEPS),
    Case("a run's steps, HTTP", CALLS, get("/v1/runs/{run}/steps"), STEPS),
    Case("timeline of steps, page", CALLS, get("/ui/executions/{run}"), STEPS),
    Case("timeline of children, page", CALLS, get("/ui/executions/{run}"), long_run("mapped_children")),
    Case("follow", VALUES, WITHOUT_WORKER(follow), FRAMES),
    Case("follow, command", VALUES, as_command("tail", "--key", KEY, "--all", shows="word 1"), FRAMES),
    Case("follow, HTTP", VALUES, get("/v1/runs/{run}/follow"), FRAMES),
)
