"""A worker whose health probes a test reads."""

import asyncio
import time
from contextlib import asynccontextmanager

import httpx

from tests.support.polling import until
from tests.support.ports import free_port

LEASE_S = 3


class Probes:
    def __init__(self, lease_s):
        self.lease_s = lease_s
        self.address = f"127.0.0.1:{free_port()}"
        self.client = httpx.Client(base_url=f"http://{self.address}", trust_env=False)

    def statuses(self):
        return self.client.get("/healthz").status_code, self.client.get("/readyz").status_code

    async def become(self, *wanted):
        await until(lambda: self.statuses() == wanted)

    async def stay_healthy(self):
        """Probe for two leases, and return the last statuses."""
        ends_at = time.monotonic() + 2 * self.lease_s
        while time.monotonic() < ends_at:
            assert self.statuses()[0] == 200
            await asyncio.sleep(0.05)
        return self.statuses()


@asynccontextmanager
async def probed(ff, lease_s=LEASE_S, **options):
    probes = Probes(lease_s)
    with probes.client:
        async with (
            ff,
            ff.worker(
                health_listen=probes.address, lease_ttl_ms=lease_s * 1_000, release="1", **options
            ) as worker,
        ):
            await probes.become(200, 200)
            yield probes, worker
