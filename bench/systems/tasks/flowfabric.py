import sys

from bench.systems.tasks.app import app
from flowfabric import FlowFabric
from flowfabric.integrations.celery import attach

ff = FlowFabric(sys.argv[-2])  # Pool processes repeat the import, with the same arguments.
attach(app, ff)


class System:
    """Celery's task through attach; keeps input and history."""

    def __init__(self, url):
        pass

    async def prepare(self, pool, size, task="job", acks="early"):
        app.conf.update(worker_pool=pool, worker_concurrency=size, task_acks_late=acks == "late")
        self.task = app.tasks[task]
        await ff.start()

    async def submit(self, payloads):
        for payload in payloads:
            self.task.delay(payload)

    async def work(self):
        await ff.worker().run()
