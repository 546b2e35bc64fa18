"""The server time of pages and lists beside 100,000 executions, and the memory of exporting them."""

from __future__ import annotations

import asyncio
import logging
import re
import sys
import time
from statistics import median

import httpx

from bench.scene import Figure
from flowfabric import Flow, FlowFabric, Task
from flowfabric.engine.engine import Engine
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.stores.urls import store_for

BATCH = 500
PATHS = (
    "/ui/",
    "/ui/?since=7d",
    "/ui/executions",
    "/ui/executions?state=failed",
    "/ui/executions?kind=invoice&lane=mail&since=24h",
    "/ui/executions?kind=archive",
    "/ui/executions?tag=batch.id=0",
    "/ui/executions?reason=mailbox",
    "/ui/executions?parent={archive}",
    "/ui/search?q=the-archive",
    "/ui/replay?state=failed",
    "/ui/delete?tag=batch.id=0",
    "/ui/delete?kind=invoice",
    "/ui/executions/{archive}",
    "/ui/executions/{archive}/steps",
    "/ui/executions/{archive}/logs",
    "/ui/executions/{archive}/replay",
    "/ui/start?kind=invoice",
    "/ui/kinds",
    "/ui/costs?by=batch.id",
    "/ui/inbox",
    "/ui/flows",
    "/ui/{flow}",
    "/ui/lanes",
    "/ui/budgets",
    "/ui/schedules",
    "/v1/runs?kind=archive",
    "/v1/runs?idempotency_key=the-archive",
    "/v1/runs?state=failed",
    "/v1/runs/{archive}/steps?order=slowest",
    "/v1/runs/{archive}/logs",
    "/v1/view/kinds",
    "/v1/view/costs?by=batch.id",
)
EXPORT = """
import re, sys
from flowfabric.cli import main
try:
    sys.exit(main())
finally:
    print(re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1], file=sys.stderr)
"""
"""The command line, followed by its peak memory in KiB."""

log = logging.getLogger("bench.archive")
log.setLevel(logging.INFO)
log.propagate = False


async def invoice(task: Task, order: dict) -> None:
    if order["number"] % 4 == 3:
        await task.report_usage(cents=2)
    if order["number"] % 50 == 1:
        raise (TimeoutError, LookupError, OSError)[order["number"] % 3](f"mailbox {order['number']} is full")


async def refund(task: Task, number: int) -> None:
    await task.wait_for_approval(question=f"Refund order {number}?")


async def archive(task: Task, size: int) -> None:
    """Take three steps, log one record and start two children for each unit of ``size``."""
    for number in range(3 * size):
        await task.step("file", abs, number)
    for number in range(size):
        log.info("filed order %d", number)
    await task.map("invoice", [{"number": 2 * number} for number in range(2 * size)])


async def fill(url: str, count: int) -> str:
    """Run the executions with a real worker, and return the id of the oldest, which is a long one.

    One in fifty fails, and one in four has costs.
    Beside them are 60 questions, 500 runs that no worker takes, a flow and a budget.
    """
    ff = FlowFabric(url)
    for handler in (invoice, refund, archive):
        ff.handler(handler)
    async with ff, ff.worker(lanes=("default", "mail"), concurrency=64):
        long_run = await ff.submit("archive", count // 100, idempotency_key="the-archive")
        await long_run.result()
        await ff.create_budget("research", hard={"tokens": 1_000_000})
        await ff.submit_many("refund", range(60))
        await ff.submit_many("transcribe", range(500), lane="audio")
        flow = Flow("import")
        first = [flow.add("invoice", {"number": number}) for number in range(200)]
        flow.add("invoice", {"number": 0}, after=first)
        await ff.submit_flow(flow)
        for batch in range(count // BATCH):
            orders = [{"number": batch * BATCH + number, "customer": "ada"} for number in range(BATCH)]
            tags = {"batch.id": str(batch), "tenth": str(batch % 10)}
            runs = await ff.submit_many("invoice", orders, lane=("default", "mail")[batch % 2], tags=tags)
            await runs[-1].wait()
    return long_run.execution_id


async def time_paths(url: str, archive_id: str, samples: int) -> list[Figure]:
    """Request each path from an app in this process, and return the median times."""
    figures = []
    async with Engine(store_for(url)) as engine:
        transport = httpx.ASGITransport(make_app(Service(engine, ServerOptions())))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            flow = re.findall(r'"row" href="/ui/(.*?)"', (await client.get("/ui/flows")).text)[0]
            for path in PATHS:
                times = []
                for _ in range(samples):
                    begun = time.perf_counter()
                    answer = await client.get(path.format(archive=archive_id, flow=flow))
                    times.append(1_000 * (time.perf_counter() - begun))
                    assert answer.status_code < 400, (path, answer.text)
                note = f"{answer.num_bytes_downloaded / 1_000:.1f} kB"
                figures.append(Figure(name=path, value=median(times), unit="ms", ceiling=100, note=note))
    return figures


async def export(url: str, *options: str) -> tuple[int, int]:
    """Run ``flowfabric export``, and return the number of runs and the peak memory in KiB."""
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.PIPE}
    command = sys.executable, "-c", EXPORT, "export", "--url", url, *options
    process, runs = await asyncio.create_subprocess_exec(*command, **pipes), 0
    while chunk := await process.stdout.read(1 << 16):
        runs += chunk.count(b"\n")
    report = await process.stderr.read()
    assert await process.wait() == 0, report
    return runs, int(report.split()[-1])


async def measure(url: str, *, count: int = 100_000, samples: int = 11) -> list[Figure]:
    """Fill the store, time each path, and export a tenth of the runs and all of them."""
    logging.getLogger("flowfabric.worker").disabled = True  # thousands of failures are meant
    try:
        archive_id = await fill(url, count)
    finally:
        logging.getLogger("flowfabric.worker").disabled = False
    figures = await time_paths(url, archive_id, samples)
    (few, small), (many, large) = await export(url, "--tag", "tenth=0"), await export(url)
    assert many > count >= few > 0
    note = f"{large // 1_024} MiB for {many:,} runs, {small // 1_024} MiB for {few:,}"
    name = "memory of an export, all against a tenth"
    return [*figures, Figure(name=name, value=large / small, unit="x", ceiling=1.1, note=note)]
