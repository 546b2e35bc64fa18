import asyncio
import os

from dbos import DBOS, DBOSClient, run_dbos_database_migrations

from bench.systems import HANDLERS, handle


@DBOS.workflow(name="job")
async def job(text: str) -> str:
    return handle(text)


@DBOS.workflow(name="waiting")
async def waiting() -> str:
    await DBOS.set_event_async("waits", value=True)
    return handle(await DBOS.recv_async("go"))


class System:
    """20 async workflows, queue polled every 10 ms; keeps input and result."""

    def __init__(self, url):
        self.url = url.replace("@/", "@localhost/")  # it demands a host; the socket in the query wins

    async def prepare(self):
        run_dbos_database_migrations(self.url)
        self.client = DBOSClient(system_database_url=self.url)

    async def submit(self, payloads):
        for payload in payloads:
            await self.client.enqueue_async({"queue_name": "jobs", "workflow_name": "job"}, payload)

    async def work(self):
        name = f"worker {os.getpid()}"
        DBOS(
            config={
                "name": "bench",
                "system_database_url": self.url,
                "executor_id": name,
                "log_level": "ERROR",
            }
        )
        DBOS.launch()
        await DBOS.register_queue_async("jobs", worker_concurrency=HANDLERS, polling_interval_sec=0.01)

    async def suspend(self):
        self.id = (
            await self.client.enqueue_async({"queue_name": "jobs", "workflow_name": "waiting"})
        ).workflow_id
        while not await self.client.get_event_async(self.id, "waits", 0):
            await asyncio.sleep(0.005)

    async def signal(self, payload):
        await self.client.send_async(self.id, payload, "go")
