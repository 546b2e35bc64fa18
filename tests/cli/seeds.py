"""Reading a store's hash seed, as the manual does."""

import asyncio

from flowfabric import FlowFabric
from flowfabric.contracts.keyring import ReadHashSeedArgs


def seed_of(url):
    async def read():
        async with FlowFabric(url) as ff:
            return str((await ff.engine.execute(ReadHashSeedArgs())).seed)

    return asyncio.run(read())
