"""Every kind of server with a password for the user ``shop``, behind relays that can lose connections."""

import asyncio
import re
import socket
import struct
from contextlib import suppress

from tests.support import postgres, valkey
from tests.support.polling import block_until
from tests.support.ports import free_port

HOST = "127.0.0.1"


class Relay:
    """Passes connections on to a Unix socket as a proxy does, in the event loop of another thread."""

    def __init__(self, target, loop):
        self.port, self.opened, self.resets = free_port(), 0, 0
        self._target, self._loop = target, loop
        self._known, self._forgotten = set(), {}
        self._listener = asyncio.run_coroutine_threadsafe(
            asyncio.start_server(self._serve, HOST, self.port), loop
        ).result()

    def forget(self, *, at=b"", arrives=False, only_one=False):
        """Lose the open connections at the next request on one of them that contains ``at``.

        That request is answered with a reset, and so is the next one of any kind on each other connection.
        With ``arrives``, the server executes those requests first. With ``only_one``, the others survive.
        A connection counts as open from its first request after a reply, which ends a login to Valkey.
        """
        self._forgotten = dict.fromkeys(self._known.copy(), (at, arrives, only_one))

    def close(self):
        self._loop.call_soon_threadsafe(self._listener.close)

    async def _serve(self, requests, client):
        replies, server = await asyncio.open_unix_connection(self._target)
        self.opened += 1
        has_replied = is_doomed = False

        async def pass_requests():
            nonlocal is_doomed
            while data := await requests.read(1 << 20):
                if has_replied:
                    self._known.add(client)
                forgotten = self._forgotten
                at, arrives, only_one = forgotten.get(client, (None, True, False))
                if at is not None and at in data:
                    is_doomed = True
                    forgotten.update(dict.fromkeys(forgotten, (None if only_one else b"", arrives, only_one)))
                if is_doomed and not arrives:
                    return
                server.write(data)

        async def pass_replies():
            nonlocal has_replied
            while (data := await replies.read(1 << 20)) and not is_doomed:
                has_replied = True
                client.write(data)

        copies = [asyncio.create_task(pass_requests()), asyncio.create_task(pass_replies())]
        try:
            await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._known.discard(client)
            self.resets += is_doomed
            if is_doomed:
                with suppress(OSError):
                    linger = struct.pack("ii", 1, 0)
                    client.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            client.close()
            server.close()
            await asyncio.gather(*copies, return_exceptions=True)


class Postgres:
    """A PostgreSQL server."""

    COMMIT = b"lock_timeout_ms"
    """A text that only commits contain."""

    def __init__(self, stack, loop):
        self.server = postgres.Server()
        stack.callback(self.server.remove)
        (self.server.data / "pg_hba.conf").write_text("local all shop password\nlocal all postgres trust\n")
        self.server.run(
            "CREATE ROLE shop LOGIN; GRANT CREATE ON DATABASE postgres TO shop; SELECT pg_reload_conf()"
        )
        self.relays = [Relay(f"{self.server.folder}/.s.PGSQL.{postgres.PORT}", loop)]

    def url(self, place):
        address, schema = f"{HOST}:{self.relays[0].port}", postgres.schema_of(place)
        return f"postgresql://shop:old@{address}/postgres?sslmode=disable&durability=D1&schema={schema}"

    def set_password(self, password):
        self.server.run(f"ALTER ROLE shop PASSWORD '{password}'")

    def set_full(self, is_full):
        self.server.run(f"ALTER ROLE shop CONNECTION LIMIT {0 if is_full else -1}")

    def disconnect(self, *, spare=0):
        self.server.run(
            "SELECT pg_terminate_backend(pid, 5000) FROM (SELECT pid FROM pg_stat_activity "  # noqa: S608
            f"WHERE usename = 'shop' ORDER BY query LIKE 'LISTEN%', backend_start OFFSET {spare}) AS others"
        )


class Valkey:
    """A single Valkey server, a cluster, or a primary with a Sentinel."""

    COMMIT = b"ff_commit"

    def __init__(self, stack, loop, kind):
        self._kind = kind
        if kind == "cluster":
            cluster = valkey.Cluster()
            stack.callback(cluster.remove)
            self.servers = cluster.servers
        else:
            self.servers = [valkey.Server()]
            stack.callback(self.servers[0].remove)
        self.relays = [Relay(server.socket, loop) for server in self.servers]
        self._port = self.relays[0].port
        if kind == "cluster":
            for server, relay in zip(self.servers, self.relays, strict=True):
                server.configure("cluster-announce-port", str(relay.port))
            cluster.until("cluster_state:ok")
            block_until(self._announces_relays, "the cluster does not announce its relays")
        if kind == "sentinel":
            sentinel = valkey.Sentinel(f"sentinel monitor main {HOST} {self._port} 2")
            stack.callback(sentinel.remove)
            self._port = sentinel.port

    def _announces_relays(self):
        maps = [server.ask_all("CLUSTER", "SLOTS") for server in self.servers]
        return all(b":%d\r\n" % relay.port in slots for slots in maps for relay in self.relays)

    def url(self, place):
        scheme, query = {
            "valkey": ("", ""),
            "cluster": ("+cluster", ""),
            "sentinel": ("+sentinel", "&primary=main"),
        }[self._kind]
        return f"valkey{scheme}://shop:old@{HOST}:{self._port}?durability=D1&prefix={valkey.prefix_of(place)}{query}"

    def set_password(self, password):
        for server in self.servers:
            assert (
                server.ask("ACL", "SETUSER", "shop", "on", "resetpass", f">{password}", "~*", "&*", "+@all")
                == b"+OK"
            )

    def disconnect(self, *, spare=0):
        for server in self.servers:
            clients = re.findall(rb"id=(\d+) .* flags=(\w+) .* user=shop ", server.ask_all("CLIENT", "LIST"))
            for number, _ in sorted(clients, key=lambda client: (b"P" in client[1], -int(client[0])))[spare:]:
                server.ask("CLIENT", "KILL", "ID", number.decode())
