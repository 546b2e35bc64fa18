"""A Valkey primary with replicas and Sentinels."""

from contextlib import suppress

from tests.support.polling import block_until, until
from tests.support.ports import free_port
from tests.support.valkey import Sentinel, Server

LOGIN = {"requirepass": "data-word", "masterauth": "data-word"}


class Group:
    """A primary, two replicas and three Sentinels."""

    def __init__(self, stack):
        self._stack = stack
        self.primary = self._own(Server(port=str(port := free_port()), **LOGIN))
        self.replicas = [
            self._own(Server(port=str(free_port()), replicaof=f"127.0.0.1 {port}", **LOGIN)) for _ in range(2)
        ]
        block_until(lambda: self.primary.ask("WAIT", "2", "100") == b":2", "the replicas did not follow")
        lines = (
            f"sentinel monitor main 127.0.0.1 {port} 2",
            "sentinel auth-pass main data-word",
            "sentinel down-after-milliseconds main 1500",
            "sentinel failover-timeout main 5000",
        )
        self.sentinels = [self._own(Sentinel(*lines, password="sentinel-word")) for _ in range(3)]
        block_until(lambda: all(map(self._knows_all, self.sentinels)), "the Sentinels did not meet")

    def _own(self, server):
        self._stack.callback(server.remove)
        return server

    def _knows_all(self, sentinel):
        return all(len(sentinel.call("SENTINEL", kind, "main")) == 2 for kind in ("SENTINELS", "REPLICAS"))

    def url(self, options=""):
        first, *others = (f"127.0.0.1:{sentinel.port}" for sentinel in self.sentinels)
        return (
            f"valkey+sentinel://:data-word@{first}/0?primary=main&seeds={','.join(others)}"
            f"&sentinel_password=sentinel-word&durability=D1{options}"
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
