"""The search for the steps in a handler's clean-up blocks finds those, and no others."""

import asyncio
import logging
from contextlib import AsyncExitStack, asynccontextmanager

import httpx
import pytest

from flowfabric import step
from flowfabric.task.cleanup_steps import has_cleanup_steps

log = logging.getLogger(__name__)


@step
async def do():
    pass


async def release():
    await do()


@asynccontextmanager
async def seat():
    try:
        yield
    finally:
        await release()


class Room:
    async def __aenter__(self):
        pass

    async def __aexit__(self, *_):
        await do()


async def named_step(task):
    try:
        await do()
    finally:
        await task.step("free", int)


async def step_behind_a_clause(task):
    try:
        await do()
    finally:
        try:
            await release()
        except OSError:
            log.exception("not freed")


async def generator(task):
    async with seat():
        await do()


async def manager(task):
    async with Room():
        await do()


async def stack(task):
    async with AsyncExitStack() as exits:
        exits.push_async_callback(do)


async def only_logs(task):
    try:
        await do()
    finally:
        log.info("%s has ended", task.execution_id)


async def closes_clients(task):
    client = httpx.AsyncClient()
    try:
        async with asyncio.Lock(), httpx.AsyncClient(), asyncio.timeout(1):
            await do()
    finally:
        await client.aclose()
    await do()


async def reacts_to_errors(task):
    try:
        await do()
    except OSError:
        await do()
    else:
        await release()


@pytest.mark.parametrize("handler", [named_step, step_behind_a_clause, generator, manager, stack])
def test_a_step_in_a_block_is_found(handler):
    assert has_cleanup_steps(handler)


@pytest.mark.parametrize("handler", [only_logs, closes_clients, reacts_to_errors])
def test_a_block_without_a_step_does_not_count(handler):
    assert not has_cleanup_steps(handler)
