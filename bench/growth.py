"""What submit, list, claim and complete cost beside a million waiting and a million finished executions.

A filled store and a new one take turns, so that both meet the same machine: a figure is the median of the
ratios of these rounds. On a server the new store is another schema or prefix. Payloads are small in both.
``FF_BENCH_HISTORY`` sets another number than a million.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections import Counter
from collections.abc import Iterator
from statistics import median

from msgspec import msgpack

from bench.scene import PAYLOAD, RESULT, Figure
from flowfabric import FlowFabric
from flowfabric.contracts.executions import CompleteExecutionArgs
from flowfabric.contracts.leases import ClaimBatchArgs, ClaimedWork
from flowfabric.contracts.reads import ListExecutionSummariesArgs
from flowfabric.contracts.states import PublicState
from flowfabric.core.events import Event
from flowfabric.core.work import Envelope, Work, WorkingSet
from flowfabric.engine.commits import build_commit
from flowfabric.engine.ids import new_execution_id
from flowfabric.stores.base import Commit

HISTORY = int(os.environ.get("FF_BENCH_HISTORY", "1000000"))
BATCH = 250
ROUNDS = 40
CALLS, TOGETHER = 8, 16
"""The calls of each operation in a round, and the executions of a call. A worker reads that far ahead."""
SMALL = PAYLOAD[:32]
GROWTH_MAX = 1.3


async def measure(url: str, *, history: int = HISTORY, rounds: int = ROUNDS) -> list[Figure]:
    """Fill a store, and compare it with a new one."""
    async with contextlib.AsyncExitStack() as stack:
        # Clients and workers are apart, or in the new store a claim would find its records in the cache.
        full, new = ([FlowFabric(one), FlowFabric(one)] for one in (url, f"{url}_new"))
        for app in (*full, *new):
            await app.start(scanners=False)
            stack.push_async_callback(app.stop)
        begun = time.perf_counter()
        await fill(full[0], history, finished=True)
        await fill(full[0], history, finished=False)
        figures = [Figure(name=f"filling with 2 x {history:,}", value=time.perf_counter() - begun, unit="s")]
        pairs = [(await _round(*new), await _round(*full)) for _ in range(rounds)]
    for name in pairs[0][0]:
        ratio = median(beside[name] / alone[name] for alone, beside in pairs)
        alone, beside = (
            median(one[name] for one in side) / CALLS * 1_000 for side in zip(*pairs, strict=True)
        )
        note = f"{alone:.2f} -> {beside:.2f} ms for {TOGETHER}"
        figures.append(Figure(name=f"growth of {name}", value=ratio, unit="x", ceiling=GROWTH_MAX, note=note))
    return figures


async def _round(client: FlowFabric, worker: FlowFabric) -> Counter[str]:
    """The seconds that each operation takes."""
    seconds: Counter[str] = Counter()

    async def timed(name, call):
        begun = time.perf_counter()
        answer = await call
        seconds[name] += time.perf_counter() - begun
        return answer

    for _ in range(CALLS):
        await timed("submit", create(client, SMALL, TOGETHER))
    for state in (None, PublicState.WAITING, PublicState.COMPLETED) * CALLS:
        listing = ListExecutionSummariesArgs(public_state=state, limit=TOGETHER)
        await timed(f"list, {state or 'all'}", client.engine.execute(listing))
    for _ in range(CALLS):
        await timed("complete", end(worker, await timed("claim", claim(worker, TOGETHER))))
    return seconds


async def fill(app: FlowFabric, count: int, *, finished: bool) -> None:
    """Submit one batch and perhaps run it; then commit copies of what that has written. Not on a cluster."""
    commits: list[Commit] = []
    app.engine.commit_listeners.append(commits.append)
    minted = await app.engine.now()
    ids = [new_execution_id(now_ms=minted) for _ in range(BATCH)]
    await asyncio.gather(*(app.submit("echo", SMALL, execution_id=one) for one in ids))
    if finished:
        await end(app, await claim(app, BATCH))
    app.engine.commit_listeners.pop()
    copies = _copies(commits, minted, count // BATCH - 1)

    async def commit_copies() -> None:
        for copy in copies:
            await app.engine.store.commit(copy)

    await asyncio.gather(*(commit_copies() for _ in range(min(2, app.engine.store.batches_at_once))))


def _copies(commits: list[Commit], minted: int, count: int) -> Iterator[Commit]:
    """The records and events of these commits as if all had happened just now. Ids begin with the time."""
    written = {change.key: change.record for commit in commits for change in commit.changes}
    records = [record for key, record in written.items() if _id_prefix(minted) in key.encode()]
    original = msgpack.encode((records, [event for commit in commits for event in commit.events]))
    decode = msgpack.Decoder(tuple[tuple[*map(type, records)], list[Event]]).decode
    instants = {commit.now for commit in commits}
    began, now = time.monotonic(), max(instants)
    for _ in range(count):
        now = max(now + 1, max(instants) + int((time.monotonic() - began) * 1_000))
        data = original.replace(_id_prefix(minted), _id_prefix(now))
        for instant in instants:
            data = data.replace(msgpack.encode(instant), msgpack.encode(now))
        working_set = WorkingSet()
        working_set.now = now
        work = Work(working_set, Envelope(request_id="fill"))
        records, work.events = decode(data)
        for record in records:
            work.add(record)
        yield build_commit([work], working_set)


def _id_prefix(minted: int) -> bytes:
    return f":{minted >> 16:08x}-{minted & 0xFFFF:04x}-".encode()


async def create(app: FlowFabric, payload: bytes = PAYLOAD, count: int = BATCH) -> None:
    """Submit so many executions."""
    await app.submit_many("echo", [payload] * count)


async def claim(app: FlowFabric, count: int = BATCH) -> tuple[ClaimedWork, ...]:
    """Lease so many."""
    asked = ClaimBatchArgs(
        lanes=("default",), worker_id="bench", worker_instance_id="bench", limit=count, lease_ttl_ms=60_000
    )
    claims = (await app.engine.execute(asked)).claims
    assert len(claims) == count
    return claims


async def end(app: FlowFabric, claims: tuple[ClaimedWork, ...]) -> None:
    """Complete them."""
    commands = [
        CompleteExecutionArgs(
            execution_id=one.execution_id,
            fence=one.fence,
            attempt_index=one.attempt_index,
            result_payload=RESULT,
        )
        for one in claims
    ]
    answers = await app.engine.execute_many(commands)
    assert not any(isinstance(answer, Exception) for answer in answers), answers
