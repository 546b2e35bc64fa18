"""Several stores on one schema."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from flowfabric.stores.postgres import PostgresStore
from tests.support.postgres import server


@pytest.fixture
async def open_store(tmp_path: Path) -> AsyncIterator[Callable[..., Awaitable[PostgresStore]]]:
    """Opens stores on one schema, each with connections of its own, as processes have."""
    async with AsyncExitStack() as stack:

        async def open_one(**options: Any) -> PostgresStore:
            made = server().store(tmp_path, **options)
            await made.open()
            stack.push_async_callback(made.close)
            return made

        yield open_one
