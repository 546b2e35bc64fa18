"""Timers, takeovers and retention go on without the two worker processes that lead the duties."""

import signal
import subprocess
import sys
from contextlib import AsyncExitStack, closing, contextmanager
from uuid import uuid4

import apsw
import pytest

from flowfabric import FlowFabric
from flowfabric.core import indexes
from tests.support.polling import until
from tests.support.simulations import store_url

pytestmark = [pytest.mark.subprocess, pytest.mark.server, pytest.mark.realtime, pytest.mark.slow]

WORKER = """
import asyncio, pathlib, sys, uuid
from flowfabric import FlowFabric
from flowfabric.engine.duties import table

url, folder, *lanes = sys.argv[1:]
ff = FlowFabric(url, retention=1)
# Otherwise a process that finds no finished run would look again only after a minute.
chores = table.retention_duties
table.retention_duties = lambda *periods: [table.replace(one, interval_ms=2_000) for one in chores(*periods)]

@ff.handler
async def job(name: str) -> None:
    pathlib.Path(folder, f"{name}.{uuid.uuid4()}").touch()
    while name != "short" and not pathlib.Path(folder, "end").exists():
        await asyncio.sleep(0.1)

async def main():
    async with ff, ff.worker(lanes=lanes, lease_ttl_ms=4_000, concurrency=1):
        await asyncio.Event().wait()

asyncio.run(main())
"""


@contextmanager
def write_lock(path):
    """Hold SQLite's write lock, so that no process is stopped while it has that lock."""
    with closing(apsw.Connection(str(path))) as connection:
        connection.set_busy_timeout(10_000)
        connection.execute("BEGIN IMMEDIATE")
        yield


async def rows_become(ff, index, scope, count):
    async def has_count():
        return await ff.engine.store.count_index(index, scope) == count

    await until(has_count)


@pytest.mark.parametrize(
    ("backend", "blow"),
    [("sqlite", signal.SIGKILL), ("postgres", signal.SIGSTOP), ("valkey", signal.SIGSTOP)],
)
async def test_a_standby_does_the_work_of_silent_leaders_and_keeps_its_lease(backend, blow, tmp_path):
    place = {"sqlite": "", "postgres": "&schema=s{}", "valkey": "&prefix=p{}"}[backend]
    url = store_url(backend, lambda: tmp_path) + place.format(uuid4().hex)
    async with AsyncExitStack() as stack:
        ff, workers = FlowFabric(url), []
        await ff.start(scanners=False)
        stack.push_async_callback(ff.stop)
        for lanes in (["default", "shared"], ["shared"], ["shared"]):
            command = [sys.executable, "-c", WORKER, url, tmp_path, *lanes]
            workers.append(stack.enter_context(subprocess.Popen(command)))  # noqa: ASYNC220
            stack.callback(workers[-1].kill)
            await rows_become(ff, indexes.DUTY_WORKERS, "", len(workers))
        # The oldest worker stands by. Its only slot is taken, so one of the leaders gets the second run.
        for name, lane in [("kept", "default"), ("lost", "shared")]:
            await ff.submit("job", name, lane=lane)
            await until(lambda name=name: list(tmp_path.glob(f"{name}.*")))
        with write_lock(tmp_path / "work.db"):
            for leader in workers[1:]:
                leader.send_signal(blow)
        await ff.submit_many("job", ["short"] * 60, delay=2)
        await rows_become(ff, indexes.DUE_EXECUTION, "", 1)  # Only the standby's lease is left.
        (tmp_path / "end").touch()

        async def are_all_removed():
            return not await ff.engine.store.list_keys("execution/")

        await until(are_all_removed)
        assert [len(list(tmp_path.glob(f"{name}.*"))) for name in ("kept", "lost", "short")] == [1, 2, 60]
        assert await ff.engine.store.count_index(indexes.DUTY_WORKERS, "") == 3
