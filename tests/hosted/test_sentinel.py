"""Real failovers by three Sentinels, with passwords, under load."""

import asyncio
import signal
from contextlib import ExitStack, suppress

import pytest

from tests.hosted.load import under_load, until
from tests.ports import free_port
from tests.valkey import Sentinel, Server, wait_until

pytestmark = [pytest.mark.server, pytest.mark.slow, pytest.mark.realtime]

LOGIN = {"requirepass": "data-word", "masterauth": "data-word"}


class Group:
    """A primary, two replicas and three Sentinels."""

    def __init__(self, stack):
        self._stack = stack
        self.primary = self._own(Server(port=str(port := free_port()), **LOGIN))
        self.replicas = [
            self._own(Server(port=str(free_port()), replicaof=f"127.0.0.1 {port}", **LOGIN)) for _ in range(2)
        ]
        wait_until(lambda: self.primary.ask("WAIT", "2", "100") == b":2", "the replicas did not follow")
        lines = (
            f"sentinel monitor main 127.0.0.1 {port} 2",
            "sentinel auth-pass main data-word",
            "sentinel down-after-milliseconds main 1500",
            "sentinel failover-timeout main 5000",
        )
        self.sentinels = [self._own(Sentinel(*lines, password="sentinel-word")) for _ in range(3)]
        wait_until(lambda: all(map(self._knows_all, self.sentinels)), "the Sentinels did not meet")

    def _own(self, server):
        self._stack.callback(server.remove)
        return server

    def _knows_all(self, sentinel):
        return all(len(sentinel.call("SENTINEL", kind, "main")) == 2 for kind in ("SENTINELS", "REPLICAS"))

    def url(self, options=""):
        first, *others = (f"127.0.0.1:{sentinel.port}" for sentinel in self.sentinels)
        return (
            f"valkey+sentinel://:data-word@{first}/0?primary=main&seeds={','.join(others)}"
            f"&sentinel_password=sentinel-word{options}"
        )

    async def until_promoted(self):
        await until(lambda: any(b"role:master" in ask(one, "INFO", "replication") for one in self.replicas))


def ask(server, *words):
    """Send a command until its whole answer arrives: a change of role disconnects all clients."""
    for _ in range(10):
        with suppress(ConnectionError):
            if (answer := server.ask_all(*words)).endswith(b"+OK\r\n"):  # the answer to the final QUIT
                return answer
    raise AssertionError("the server keeps closing its connections")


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
