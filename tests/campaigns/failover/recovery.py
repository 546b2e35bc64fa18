"""Waiting for a store to become reachable after a failover."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from flowfabric import errors

RECOVERY_S = 60


async def until_reachable(call: Callable[[], Awaitable[Any]]) -> Any:
    """Ask again for as long as the store cannot be reached."""
    async with asyncio.timeout(RECOVERY_S):
        while True:
            try:
                return await call()
            except errors.StoreUnreachable, errors.StoreTimeout:
                await asyncio.sleep(0.02)
