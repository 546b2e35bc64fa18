"""Celery's own worker, which needs the main thread: ``MODULE URL POOL SIZE ACKS MARKS``."""

import asyncio
import signal
import sys
import warnings

from celery.exceptions import SecurityWarning
from celery.platforms import set_pdeathsig

from bench.systems.tasks import broker_url
from bench.systems.tasks.app import app


class System:
    """Celery's worker; keeps nothing."""

    def __init__(self, url):
        self.url = app.conf.broker_url = broker_url(url)

    async def prepare(self, pool, size, task="job", acks="early"):
        self.options, self.task = (pool, str(size), acks), app.tasks[task]

    async def submit(self, payloads):
        for payload in payloads:
            self.task.delay(payload)

    async def work(self):
        arguments = ("-m", __name__, self.url, *self.options, sys.argv[-1])
        worker = await asyncio.create_subprocess_exec(sys.executable, *arguments)
        raise ChildProcessError(f"Celery's worker ended with {await worker.wait()}")


if __name__ == "__main__":
    set_pdeathsig(signal.SIGKILL)
    app.conf.broker_url, pool, size, acks = sys.argv[1:5]
    app.conf.task_acks_late = acks == "late"
    warnings.simplefilter("ignore", SecurityWarning)  # It warns when it runs as root.
    options = f"--pool {pool} --concurrency {size} --without-gossip --without-mingle"
    app.worker_main(["--quiet", "worker", *options.split()])
