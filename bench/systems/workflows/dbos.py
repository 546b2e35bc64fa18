"""The workflows on DBOS."""

import asyncio
import os
import time
from functools import partial
from typing import Any, ClassVar

from dbos import DBOS, DBOSClient, run_dbos_database_migrations

from bench.systems.marks import mark
from bench.systems.workflows import POLL_PAUSE_S, STEPS, check_status, reply, small_step

QUEUE, VERSION = "workflows", "1"
SUBMITTERS = 8
STATUSES = {"completed": "SUCCESS", "failed": "ERROR"}
SAME_AS = {
    "ten_sync_steps": "ten_steps",
    "sync_signal_loop": "signal_loop",
    "sync_polling_loop": "polling_loop",
    "polling_stay": "polling_loop",
}
"""The workflows here are all sync, and all sleep on their worker."""

_small_step, _reply, _check_status = (DBOS.step()(step) for step in (small_step, reply, check_status))


@DBOS.workflow(name="ten_steps")
def ten_steps(number: int) -> None:
    for _ in range(STEPS):
        _small_step()
    mark("done", number)


@DBOS.workflow(name="signal_loop")
def signal_loop(turns: int) -> None:
    for turn in range(turns):
        DBOS.recv("say", timeout_seconds=3_600)
        _reply(turn)


@DBOS.workflow(name="polling_loop")
def polling_loop(rounds: dict[str, int]) -> None:
    for number in range(rounds["total"]):
        _check_status(number)
        DBOS.sleep(POLL_PAUSE_S if number >= rounds["hurried"] else 1e-6)


class System:
    """Workflows in threads, queue polled every 10 ms where it is measured."""

    prefix: ClassVar[str] = ""

    def __init__(self, url: str) -> None:
        self.url = url.replace("@/", "@localhost/")  # it demands a host; the socket in the query wins

    async def prepare_client(self) -> None:
        run_dbos_database_migrations(self.url)
        self.client = DBOSClient(system_database_url=self.url, system_database_pool_size=2 * SUBMITTERS)

    async def prepare_worker(self, slots: int, poll_s: float) -> None:
        DBOS(
            config={
                "name": "bench",
                "system_database_url": self.url,
                "application_version": VERSION,
                "executor_id": f"worker {os.getpid()}",
                "log_level": "ERROR",
            }
        )
        await asyncio.to_thread(DBOS.launch)
        self.register_queue = partial(
            DBOS.register_queue, QUEUE, worker_concurrency=slots, polling_interval_sec=poll_s
        )

    async def work(self) -> None:
        await asyncio.to_thread(self.register_queue)

    async def start(self, kind: str, inputs: list[Any]) -> list[str]:
        submitters = asyncio.Semaphore(SUBMITTERS)

        async def enqueue(value: Any) -> str:
            async with submitters:
                handle = await self.client.enqueue_async(
                    {"workflow_name": self._name(kind), "queue_name": QUEUE, "app_version": VERSION},
                    value,
                )
            return str(handle.workflow_id)

        return await asyncio.gather(*map(enqueue, inputs))

    async def count(self, kind: str, state: str) -> int:
        found = await self.client.list_workflows_async(
            name=self._name(kind), status=STATUSES[state], load_input=False, load_output=False
        )
        return len(found)

    def _name(self, kind: str) -> str:
        return self.prefix + SAME_AS.get(kind, kind)

    async def send(self, run_id: str) -> float:
        def timed_send() -> float:
            begun = time.monotonic()
            self.client.send(run_id, "hello", topic="say")
            return begun

        return await asyncio.to_thread(timed_send)  # the way to the thread is not counted against DBOS
