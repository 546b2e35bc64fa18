"""The timeout of a caller that waits for a result."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import timedelta

from flowfabric.util.arguments import seconds


@asynccontextmanager
async def result_timeout(
    timeout: timedelta | float | None, subject: Callable[[], str]
) -> AsyncIterator[None]:
    """Apply a timeout whose ``TimeoutError`` names the run or flow and suggests checking for a worker.

    The store is not asked for the cause, because the caller's time is up.

    Args:
        timeout: the limit, or None for none.
        subject: a function that returns what was awaited, such as "The run 7".
    """
    limit_s = seconds(timeout, "timeout")
    limit = asyncio.timeout(limit_s)
    try:
        async with limit:
            yield
    except TimeoutError as error:
        if limit.expired():
            message = (
                f"{subject()} has not ended within {limit_s:g} s, and has not been cancelled. Check that a "
                "worker is running (`flowfabric worker`); `flowfabric explain` says what a run waits for."
            )
            error.args = (message,)
        raise
