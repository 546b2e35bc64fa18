"""The disturbances. Each returns whether it found a target; only then does it count towards a valid run.

They begin a few seconds apart in shuffled rounds, so a slow one overlaps with the next.
"""

import asyncio
import signal
import time
from collections import Counter
from contextlib import contextmanager

import psutil

from tests.campaigns.soak import ledger, signals
from tests.campaigns.soak.cases import STORES
from tests.campaigns.soak.deployment import LEASE_S, poll_for

GAP_S = (2, 5)
AIM_S = 10
"""How long a disturbance waits for a target."""
EXIT_S = 90
EXTRA_ROUNDS = 4
"""After the time is up, for disturbances that have not hit yet."""
SERVER_STORES = ("postgres", "valkey")

DISTURBANCES = {}


def disturbance(stores=STORES):
    def register(function):
        DISTURBANCES[function.__name__] = function, stores
        return function

    return register


def disturbances_for(store):
    return [name for name, (_, stores) in DISTURBANCES.items() if store in stores]


async def disturb(deployment, names, seconds, draw):
    """Disturb for some seconds, and longer if one of the disturbances has not hit by then."""
    hits, deadline = Counter(), time.monotonic() + seconds

    async def run(name):
        began = time.monotonic()
        has_hit = await DISTURBANCES[name][0](deployment, draw)
        hits[name] += has_hit
        ledger.write("disturbed", name=name, began=began, hit=has_hit)

    async def play_round(group, chosen, is_over):
        for name in draw.sample(chosen, len(chosen)):
            await asyncio.sleep(draw.uniform(*GAP_S))
            if is_over():
                return
            group.create_task(run(name))

    async with asyncio.TaskGroup() as group:
        while time.monotonic() < deadline:
            await play_round(group, names, lambda: time.monotonic() > deadline)
    for _ in range(EXTRA_ROUNDS):
        async with asyncio.TaskGroup() as group:
            await play_round(group, [name for name in names if not hits[name]], lambda: False)


@contextmanager
def holding(process):
    process.is_disturbed = True
    try:
        yield
    finally:
        if not process.runs:
            process.start()
        process.is_disturbed = False


def open_tries_of(deployment, worker):
    deployment.look()
    return [one for one in deployment.open_tries.values() if one.pid == worker.popen.pid]


async def busy_worker(deployment, draw):
    """Return a worker that is in the middle of a step, or None if there is none for a while."""
    workers = draw.sample(deployment.workers, len(deployment.workers))

    def find(candidates):
        for worker in candidates:
            ends = [one.at + one.hold for one in open_tries_of(deployment, worker)]
            if worker.runs and not worker.is_disturbed and max(ends, default=0) > time.monotonic() + 0.2:
                return worker
        return None

    return await poll_for(lambda: find(workers[:1]), 2) or await poll_for(lambda: find(workers), AIM_S)


async def terminate(process):
    """Send SIGTERM, after which a process must exit with 0."""
    ledger.write(
        "exited", process=process.role, how="on SIGTERM", code=await process.end(signal.SIGTERM, EXIT_S)
    )
    process.kill()


@disturbance()
async def kill_worker(deployment, draw):
    if not (worker := await busy_worker(deployment, draw)):
        return False
    with holding(worker):
        worker.kill()
        return bool(open_tries_of(deployment, worker))


@disturbance()
async def stop_worker(deployment, draw):
    """It hits if another worker has taken over a step in which this one then goes on."""
    if not (worker := await busy_worker(deployment, draw)):
        return False

    def is_superseded():
        return any(deployment.epochs[one.execution] > one.epoch for one in open_tries_of(deployment, worker))

    with holding(worker):
        psutil.Process(worker.popen.pid).suspend()
        since = time.monotonic()
        await asyncio.sleep(LEASE_S + draw.random())
        has_hit = await poll_for(is_superseded, 2 * LEASE_S)
        psutil.Process(worker.popen.pid).resume()
        ledger.write("continued", stopped=since)
    return has_hit


@disturbance()
async def drain_worker(deployment, draw):
    if not (worker := await busy_worker(deployment, draw)):
        return False
    with holding(worker):
        await terminate(worker)
    return True


async def end_server(deployment, draw, *, kill):
    server = deployment.processes["server"]
    if not await poll_for(lambda: not server.is_disturbed and deployment.is_ready(server), AIM_S):
        return False
    with holding(server):
        if kill:
            server.kill()
        else:
            await terminate(server)
        await asyncio.sleep(draw.random())
    return True


@disturbance()
async def kill_server(deployment, draw):
    return await end_server(deployment, draw, kill=True)


@disturbance()
async def restart_server(deployment, draw):
    return await end_server(deployment, draw, kill=False)


async def end_store(deployment, draw, *how):
    """The store stays away for a moment, or for longer than a lease."""
    if not await poll_for(lambda: not deployment.is_store_disturbed, AIM_S):
        return False
    deployment.is_store_disturbed = True
    deployment.store_server.stop(*how)
    await asyncio.sleep(draw.choice([0.2, 1, LEASE_S + 1]))
    deployment.store_server.start()
    deployment.is_store_disturbed = False
    return True


@disturbance(SERVER_STORES)
async def kill_store(deployment, draw):
    return await end_store(deployment, draw, signal.SIGKILL)


@disturbance(SERVER_STORES)
async def restart_store(deployment, draw):
    return await end_store(deployment, draw)


async def drop_connections(deployment, relay):
    count = len(deployment.drops)
    signals.send(deployment.processes[relay].popen, signals.DROP)
    drops = await poll_for(lambda: [one for one in deployment.drops[count:] if one.role == relay], AIM_S)
    return any(one.connections for one in drops)


@disturbance(SERVER_STORES)
async def drop_store_connections(deployment, draw):
    return await drop_connections(deployment, "relay-store")


@disturbance()
async def drop_http_connections(deployment, draw):
    return await drop_connections(deployment, "relay-http")
