"""Celery's own worker, which needs the main thread and so is a child process: ``MODULE URL POOL ACKS MARKS``."""

import asyncio
import signal
import sys
import warnings

from celery.exceptions import SecurityWarning
from celery.platforms import set_pdeathsig

from bench.systems.tasks import POOL_SIZES, broker_url
from bench.systems.tasks.app import app


class System:
    """Celery's worker; keeps nothing."""

    def __init__(self, url):
        self.url = app.conf.broker_url = broker_url(url)

    async def prepare(self, pool, task="job", acks="early"):
        self.pool, self.task, self.acks = pool, app.tasks[task], acks

    async def submit(self, payloads):
        for payload in payloads:
            self.task.delay(payload)

    async def work(self):
        arguments = ("-m", __name__, self.url, self.pool, self.acks, sys.argv[-1])
        worker = await asyncio.create_subprocess_exec(sys.executable, *arguments)
        raise ChildProcessError(f"Celery's worker ended with {await worker.wait()}")


if __name__ == "__main__":
    set_pdeathsig(signal.SIGKILL)
    app.conf.broker_url, pool, acks = sys.argv[1:4]
    app.conf.task_acks_late = acks == "late"
    warnings.simplefilter("ignore", SecurityWarning)  # It warns when it runs as root.
    options = f"--pool {pool} --concurrency {POOL_SIZES[pool]} --without-gossip --without-mingle"
    app.worker_main(["--quiet", "worker", *options.split()])
