"""Real failovers by three Sentinels, with passwords, under load."""

import asyncio
import signal
from contextlib import ExitStack

import pytest

from tests.support.polling import until
from tests.system.hosted.load import under_load
from tests.system.hosted.sentinels import Group, ask

pytestmark = [pytest.mark.server, pytest.mark.slow, pytest.mark.realtime]


@pytest.fixture
def group():
    with ExitStack() as stack:
        yield Group(stack)


async def test_nothing_confirmed_is_lost_when_the_primary_and_the_first_sentinel_die(group):
    async def change(load):
        group.sentinels[0].stop(signal.SIGKILL)
        group.primary.stop(signal.SIGKILL)
        await group.until_promoted()

    assert await under_load(group.url("&replicas=1&timeout_ms=4000"), change) == 0


async def test_a_frozen_primary_is_left_before_the_timeout_and_not_used_again(group):
    async def change(load):
        group.primary.pause()
        await group.until_promoted()
        async with asyncio.timeout(20):
            await load.go_on()
        group.primary.resume()

    assert await under_load(group.url("&timeout_ms=100000"), change) <= 1


async def test_a_primary_that_still_takes_writes_is_left_when_the_sentinels_replace_it(group):
    async def change(load):
        await until(lambda: group.sentinels[1].call("SENTINEL", "FAILOVER", "main") == b"OK")
        await group.until_promoted()
        await until(lambda: b"name=flowfabric" not in ask(group.primary, "CLIENT", "LIST"))
        assert b"role:master" in ask(group.primary, "INFO", "replication")

    await under_load(group.url(), change)


async def test_work_goes_on_while_no_sentinel_answers(group):
    async def change(load):
        for sentinel in group.sentinels:
            sentinel.stop(signal.SIGKILL)

    assert await under_load(group.url(), change) == 0
