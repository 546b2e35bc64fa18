"""Absurd's side of the comparison on a slow disk."""

import asyncio
import time
from functools import partial
from typing import Any

import psycopg
from absurd_sdk import Absurd, TaskContext
from absurdctl import BUNDLED_SCHEMA_SQL

from bench.systems.marks import mark
from bench.systems.workflows import STEPS, nap_s


def nap(number: int) -> None:
    time.sleep(nap_s())
    mark("nap", number)


def nap_steps(number: int, context: TaskContext) -> None:
    for step in range(STEPS):
        context.step("nap", partial(nap, number * STEPS + step))


class System:
    """Threads on one connection, queue polled every 10 ms."""

    def __init__(self, url: str) -> None:
        self.connection = psycopg.connect(url, autocommit=True)
        self.app = Absurd(self.connection, queue_name="default")
        self.app.register_task("nap_steps")(nap_steps)

    async def prepare_client(self) -> None:
        self.connection.execute(BUNDLED_SCHEMA_SQL)
        self.app.create_queue("default")

    async def prepare_worker(self, slots: int, poll_s: float) -> None:
        self.run_worker = partial(self.app.start_worker, concurrency=slots, poll_interval=poll_s)

    async def work(self) -> None:
        await asyncio.to_thread(self.run_worker)

    async def start(self, kind: str, inputs: list[Any]) -> list[str]:
        with self.connection.transaction():
            return [str(self.app.spawn(kind, value)["task_id"]) for value in inputs]

    async def count(self, kind: str, state: str) -> int:
        query = "SELECT count(*) FROM absurd.t_default WHERE task_name = %s AND state = %s"
        return int(self.connection.execute(query, (kind, state)).fetchall()[0][0])
