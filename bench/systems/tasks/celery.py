"""Celery's own worker. It needs the main thread, so it is a child process: ``MODULE URL POOL MARKS``."""

import asyncio
import signal
import sys

from celery.platforms import set_pdeathsig

from bench.systems.tasks import POOL_SIZES, broker_url
from bench.systems.tasks.app import app, job


class System:
    """Celery's worker; acknowledges early, keeps nothing."""

    def __init__(self, url):
        self.url = app.conf.broker_url = broker_url(url)

    async def prepare(self, pool):
        self.pool = pool

    async def submit(self, payloads):
        for payload in payloads:
            job.delay(payload)

    async def work(self):
        arguments = ("-m", __name__, self.url, self.pool, sys.argv[-1])
        worker = await asyncio.create_subprocess_exec(sys.executable, *arguments)
        raise ChildProcessError(f"Celery's worker ended with {await worker.wait()}")


if __name__ == "__main__":
    set_pdeathsig(signal.SIGKILL)
    app.conf.broker_url, pool = sys.argv[1:3]
    options = f"--pool {pool} --concurrency {POOL_SIZES[pool]} --without-gossip --without-mingle"
    app.worker_main(["--quiet", "worker", *options.split()])
