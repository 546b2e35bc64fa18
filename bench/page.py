"""How long the web page takes beside many executions: ``python -m bench.page sqlite:///page.db``.

An empty store is filled by a real worker first; a second run measures the same store again.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import re
import time
from statistics import median

import httpx

from flowfabric import Flow, FlowFabric, Task
from flowfabric.engine.engine import Engine
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.stores.urls import store_for

BATCH = 500
PAGES = (
    *(
        "",
        "?since=7d",
        "executions",
        "executions?state=failed",
        "executions?kind=invoice&lane=mail&since=24h",
    ),
    *(
        "executions?tag=batch.id=0",
        "executions?reason=mailbox",
        "replay?state=failed",
        "inbox",
        "flows",
        "lanes",
        "budgets",
    ),
)


async def invoice(order: dict) -> None:
    if order["number"] % 50 == 1:
        raise (TimeoutError, LookupError, OSError)[order["number"] % 3](f"mailbox {order['number']} is full")


async def refund(task: Task, number: int) -> None:
    await task.wait_for_approval(question=f"Refund order {number}?")


async def fill(url: str, count: int) -> None:
    """One in fifty fails; beside them are 60 questions, 500 that no worker takes, a flow and a budget."""
    ff = FlowFabric(url)
    ff.handler(invoice)
    ff.handler(refund)
    async with ff, ff.worker(lanes=("default", "mail"), concurrency=64):
        if await ff.runs(kind="refund").count():
            return
        await ff.create_budget("research", hard={"tokens": 1_000_000})
        await ff.submit_many("refund", range(60))
        await ff.submit_many("transcribe", range(500), lane="audio")
        flow = Flow("import")
        flow.add(
            "invoice", {"number": 0}, after=[flow.add("invoice", {"number": number}) for number in range(200)]
        )
        await ff.submit_flow(flow)
        for batch in range(count // BATCH):
            orders = [{"number": batch * BATCH + number, "customer": "ada"} for number in range(BATCH)]
            runs = await ff.submit_many(
                "invoice", orders, lane=("default", "mail")[batch % 2], tags={"batch.id": str(batch)}
            )
            await runs[-1].wait()


async def measure(url: str, samples: int) -> None:
    async with Engine(store_for(url)) as engine:
        transport = httpx.ASGITransport(make_app(Service(engine, ServerOptions())))
        async with httpx.AsyncClient(transport=transport, base_url="http://server/ui/") as client:
            first_rows = [
                re.search(r'"row" href="/ui/(.*?)"', (await client.get(page)).text)[1]
                for page in ("executions?state=failed", "flows")
            ]
            print(f"{'medians':<48}{'ms':>6}{'CPU ms':>8}{'kB gzip':>9}")
            for page in (*PAGES, *first_rows):
                times = []
                for _ in range(samples):
                    wall, cpu = time.perf_counter(), time.process_time()
                    answer = (await client.get(page)).raise_for_status()
                    times.append((time.perf_counter() - wall, time.process_time() - cpu))
                wall, cpu = (1_000 * median(column) for column in zip(*times, strict=True))
                print(f"/ui/{page:<44.44}{wall:6.0f}{cpu:8.0f}{answer.num_bytes_downloaded / 1_000:9.1f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url", help="a store that is used for nothing else")
    parser.add_argument("--count", type=int, default=100_000, help="executions (100,000)")
    parser.add_argument("--samples", type=int, default=11, help="requests for each page (11)")
    arguments = parser.parse_args()
    logging.getLogger("flowfabric.worker").disabled = True  # thousands of failures are meant
    asyncio.run(fill(arguments.url, arguments.count))
    asyncio.run(measure(arguments.url, arguments.samples))
