import asyncpg
from pgqueuer import AsyncpgDriver, Queries, QueueManager

from bench.systems import HANDLERS, handle


class System:
    """Durable tables, 20 tasks in batches of 10; keeps no result."""

    def __init__(self, url):
        self.url = url

    async def prepare(self):
        connection = await asyncpg.connect(self.url)
        self.queries = Queries(AsyncpgDriver(connection))
        if not await connection.fetchval("SELECT to_regclass('pgqueuer')"):
            await self.queries.install()

    async def submit(self, payloads):
        count = len(payloads)
        await self.queries.enqueue(["job"] * count, [text.encode() for text in payloads], [0] * count)

    async def work(self):
        manager = QueueManager(self.queries)

        @manager.entrypoint("job")
        async def job(job):
            handle(job.payload.decode())

        await manager.run(batch_size=HANDLERS // 2, max_concurrent_tasks=HANDLERS)  # its largest batch
