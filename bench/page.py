"""The server time of pages and lists beside 100,000 executions, and the memory of exporting them.

``python -m bench.page URL`` times the pages of a store that is kept, and fills it only the first time.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import re
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from statistics import median

import httpx

from bench.scene import Figure
from flowfabric import Flow, FlowFabric, Task
from flowfabric.cli.verbs.server import YOUNG_OBJECTS_MAX
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.limits import DAY_MS, TALLY_RETENTION_MS
from flowfabric.contracts.reads import ListExecutionSummariesArgs
from flowfabric.contracts.tallies import KINDS_MAX
from flowfabric.core.commands import AddKindTalliesArgs, SaveTallyArgs
from flowfabric.core.histograms import observe
from flowfabric.core.records import KindTally, TallyRow
from flowfabric.engine.engine import Engine
from flowfabric.engine.tallies import HOUR_MS
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.stores.urls import store_for

COUNT = 100_000
SAMPLES = 11
BATCH = 500
LANES = ("default", "mail")
SELECTIONS = (
    "kind=invoice",
    "kind=transcribe",
    "tag=batch.id=0",
    "tag=tenth=0",
    "state=completed",
    "state=failed",
    "state=waiting",
    "parent={archive}",
    "state=failed&since=30d&until={middle}",
)
PATHS = (
    *(f"/ui/?since={period}" for period in ("1h", "7d", "30d")),
    "/ui/executions",
    *(f"/ui/executions?{selection}" for selection in SELECTIONS),
    "/ui/executions?kind=invoice&lane=mail&since=24h",
    "/ui/executions?reason=mailbox",
    # Filters that match little or nothing, with an index and without one.
    "/ui/executions?kind=archive",
    "/ui/executions?tag=customer=nobody",
    "/ui/executions?reason=nothing",
    "/ui/executions?version=7",
    "/ui/executions?lane=unused",
    "/ui/executions?kind=invoice&lane=audio",
    "/ui/executions?tag=tenth=0&lane=mail",
    "/ui/executions?tag=tenth=0&state=failed&version=7",
    "/ui/executions?until={middle}",
    "/ui/executions?state=completed&kind=invoice&since=30d&until={middle}",
    # A text that most runs have, and one that only an old run has: from the start and from the middle.
    "/ui/executions?contains=ada",
    "/ui/executions?contains=grace@example.org",
    "/ui/executions?contains=grace@example.org&until={middle}",
    "/ui/executions?contains=grace@example.org&state=waiting",
    "/ui/search?q=the-archive",
    "/ui/search?q=nothing",
    "/ui/search?q=01a2bbc2-8d20-76ff-b00d-ac4e7939ace1",
    "/ui/executions?tag=tenth=0&tag=batch.id=0",
    *(f"/ui/{act}?{selection}" for act in ("delete", "replay", "cancel") for selection in SELECTIONS),
    "/ui/executions/{archive}",
    "/ui/executions/{archive}?open={folds}",
    "/ui/executions/{archive}?from=200ms&to=400ms",
    "/ui/executions/{archive}/steps",
    "/ui/executions/{archive}/steps?order=slowest",
    "/ui/executions/{archive}/logs",
    *(f"/ui/executions/{{archive}}/{act}" for act in ("delete", "replay", "cancel")),
    "/ui/start?kind=invoice",
    *(f"/ui/kinds?since={period}" for period in ("1h", "6h", "24h", "7d", "15d", "30d")),
    "/ui/kinds?since=3d&kind=invoice",
    "/ui/costs",
    "/ui/costs?by=batch.id",
    *(f"/ui/costs?by=batch.id&{selection}" for selection in ("kind=invoice", "tag=tenth=0")),
    "/ui/inbox",
    "/ui/flows",
    "/ui/{flow}",
    "/ui/{flow}/delete",
    "/ui/lanes",
    "/ui/lanes?versions=1",
    "/ui/budgets",
    "/ui/budgets?since=30d",
    "/ui/log",
    "/ui/log?execution={archive}",
    "/ui/locks",
    "/ui/locks?name=lock-0",
    "/ui/schedules",
    "/v1/runs?kind=archive",
    "/v1/runs?idempotency_key=the-archive",
    "/v1/runs?state=failed",
    "/v1/runs?contains=grace@example.org",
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


async def fill(url: str, count: int) -> None:
    """Fill a store with runs and with the tallies of the time before them."""
    logging.getLogger("flowfabric.worker").disabled = True  # thousands of failures are meant
    try:
        await run_executions(url, count)
    finally:
        logging.getLogger("flowfabric.worker").disabled = False
    await add_past_tallies(url, hours=min(count // 100, TALLY_RETENTION_MS // HOUR_MS))


async def run_executions(url: str, count: int) -> None:
    """Run the executions with a real worker. The oldest is a long one.

    All have costs, and one in fifty fails.
    Beside them are 60 questions, a flow, a budget, ten locks with queues, a tenth as many runs that
    no worker takes, and as many that a bulk action has cancelled.
    """
    ff = FlowFabric(url)
    for handler in (invoice, refund, archive):
        ff.handler(handler)
    async with ff, ff.worker(lanes=LANES, concurrency=64):
        long_run = await ff.submit("archive", count // 100, idempotency_key="the-archive")
        await long_run.result()
        await ff.submit("invoice", {"number": 0, "customer": "grace@example.org"})
        await ff.create_budget("research", hard={"tokens": 1_000_000})
        await ff.submit_many("refund", range(60))
        flow = Flow("import")
        first = [flow.add("invoice", {"number": number}) for number in range(200)]
        flow.add("invoice", {"number": 0}, after=first)
        await ff.submit_flow(flow)
        for batch in range(count // BATCH):
            orders = [{"number": batch * BATCH + number, "customer": "ada"} for number in range(BATCH)]
            tags = {"batch.id": str(batch), "tenth": str(batch % 10)}
            runs = await ff.submit_many("invoice", orders, lane=LANES[batch % 2], tags=tags)
            await ff.submit_many("transcribe", range(BATCH // 10), lane="audio")
            await runs[-1].wait()
        for number in range(count // 200):
            await ff.submit("refund", number, lock=f"lock-{number % 10}")
        await ff.submit_many("announce", range(count // 10), lane="audio")
        await ff.runs(kind="announce").cancel("for the operator log")


async def add_past_tallies(url: str, hours: int) -> None:
    """Save the tallies of past hours, as if a worker for each lane had finished runs in every minute.

    Each hour has the maximum number of kinds, and their durations fill every bucket up to a day.
    """
    buckets: list[int] = []
    observe(buckets, DAY_MS)
    histogram = [1 + bucket % 7 for bucket in range(len(buckets))]
    kinds = tuple(
        KindTally(f"report-{number}", sum(histogram) - 1, 1, histogram, histogram)
        for number in range(KINDS_MAX)
    )
    ends = [(minute, False) for minute in range(60)] + [(minute, True) for minute in range(0, 60, 10)]
    async with Engine(store_for(url)) as engine:
        this_hour = await engine.store.now() // HOUR_MS * HOUR_MS
        for hour_at in range(this_hour - hours * HOUR_MS, this_hour + 1, HOUR_MS):
            hour = {"namespace": "default", "hour_at": hour_at}
            await engine.execute(AddKindTalliesArgs(writer="bench", number=1, kinds=kinds, **hour))
            for lane in LANES:
                rows = tuple(TallyRow(minute, lane, has_failed, 1) for minute, has_failed in ends)
                await engine.execute(SaveTallyArgs(tally_id=f"{lane}-{hour_at}", rows=rows, **hour))


async def find_archive(engine: Engine) -> list[str]:
    """Return the id of the long run, or nothing if the store has not been filled."""
    listed = await engine.execute(ListExecutionSummariesArgs(filter=ExecutionFilter(kind="archive")))
    return [row.execution_id for row in listed.executions]


@asynccontextmanager
async def collecting_like_a_server() -> AsyncIterator[None]:
    """Give the garbage collector the settings that ``flowfabric server`` gives it."""
    thresholds = gc.get_threshold()
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
        gc.unfreeze()


async def time_paths(url: str, samples: int) -> list[Figure]:
    """Request each path from an app in this process, and return the median times."""
    figures = []
    async with Engine(store_for(url)) as engine, collecting_like_a_server():
        [archive_id] = await find_archive(engine)
        transport = httpx.ASGITransport(make_app(Service(engine, ServerOptions())))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            flow = re.findall(r'"row" href="/ui/(.*?)"', (await client.get("/ui/flows")).text)[0]
            timeline = (await client.get(f"/ui/executions/{archive_id}")).text
            folds = ".".join(re.findall(r'class="toggle"[^>]*open=(\w+)', timeline))
            [reason, *_] = (await client.get("/v1/view/reasons")).json()
            middle = (reason["first_at"] + reason["last_at"]) // 2
            for path in PATHS:
                times = []
                for _ in range(samples):
                    begun = time.perf_counter()
                    answer = await client.get(
                        path.format(archive=archive_id, flow=flow, folds=folds, middle=middle)
                    )
                    times.append(1_000 * (time.perf_counter() - begun))
                    assert answer.status_code < 400, (path, answer.text)
                note = f"{answer.num_bytes_downloaded / 1_000:.1f} kB"
                figures.append(Figure(name=path, value=median(times), unit="ms", note=note))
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


async def measure(url: str, *, count: int = COUNT, samples: int = SAMPLES) -> list[Figure]:
    """Fill the store, time each path, and export a tenth of the runs and all of them."""
    await fill(url, count)
    figures = await time_paths(url, samples)
    (few, small), (many, large) = await export(url, "--tag", "tenth=0"), await export(url)
    assert many > count >= few > 0
    note = f"{large // 1_024} MiB for {many:,} runs, {small // 1_024} MiB for {few:,}"
    name = "memory of an export, all against a tenth"
    return [*figures, Figure(name=name, value=large / small, unit="x", ceiling=1.1, note=note)]


async def main(url: str) -> None:
    """Time each path in a store that is kept."""
    async with Engine(store_for(url)) as engine:
        is_filled = bool(await find_archive(engine))
    if not is_filled:
        await fill(url, COUNT)
    for figure in await time_paths(url, SAMPLES):
        print(f"{figure.name:<60} {figure.value:>6.0f} ms {figure.note}")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
