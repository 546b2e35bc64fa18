import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from bench.systems import HANDLERS, handle


class System:
    """20 threads, default middleware; keeps the result."""

    def __init__(self, url):
        url = "unix://" + url.partition("socket=")[2].partition("&")[0]
        self.broker = RedisBroker(url=url)
        self.broker.add_middleware(Results(backend=RedisBackend(url=url)))
        self.job = dramatiq.actor(handle, broker=self.broker, store_results=True)

    async def prepare(self):
        self.broker.emit_after("process_boot")

    async def submit(self, payloads):
        for payload in payloads:
            self.job.send(payload)

    async def work(self):
        dramatiq.Worker(self.broker, worker_threads=HANDLERS).start()
