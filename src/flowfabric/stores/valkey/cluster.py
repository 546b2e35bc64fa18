"""The known Valkey servers, and the mapping from slots to servers.

A standalone server owns all slots, and may be discovered through Sentinel. In a cluster, any node can report
the slot map. If the cached map is out of date, a node answers with a redirect.

Shards commit separately. So their events may be logged in either order, and just after a lane is paused or a
budget is spent, workers may still start the runs that they were already claiming.
"""

import asyncio
from collections.abc import Iterable
from typing import Any, Final

import msgspec
from hiredis import ReplyError

from flowfabric import errors
from flowfabric.stores.connection_faults import is_refused_login
from flowfabric.stores.valkey.errors import connection_error, server_error
from flowfabric.stores.valkey.sentinels import Sentinels
from flowfabric.stores.valkey.server import Address, Server, shared
from flowfabric.stores.valkey.settings import Settings

FALLBACK_WAIT_S: Final = 0.5
"""How long to wait for another slot map if the only map so far is from a node in ``CLUSTERDOWN`` state."""

SlotMap = tuple[list[list[Any]], str]
"""A node's reply to ``CLUSTER SLOTS``, and the host name that was used to reach the node."""


class Servers:
    """The known Valkey servers and the cached slot map.

    Args:
        settings: the connection settings of the initial server.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._first = Server(settings)
        self._sentinels = None if settings.primary is None else Sentinels(settings)
        self._known: dict[Address, Server] = {}
        self._ranges: list[tuple[int, int, Server]] = []
        self._owners: dict[int, Server] = {}
        self._suspected: set[Address] = set()
        self._leaving: list[Server] = []
        self._refreshing: asyncio.Task[None] | None = None
        for seed in settings.seeds if settings.cluster else ():
            self.at(seed)
        self.outdated = settings.cluster
        """Whether the slot map must be refreshed before the next command."""

    async def owner(self, slot: int) -> Server:
        """Return the server that owns a slot, according to the cached slot map.

        Raises:
            StoreUnreachable: no server reports the slot map, or the slot is unassigned.
        """
        if self._sentinels is not None:
            return await self._sentinels.primary()
        if not self._settings.cluster:
            return self._first
        if self.outdated:
            await self._refresh_once()
        if slot in self._owners:
            return self._owners[slot]
        for first, last, server in self._ranges:
            if first <= slot <= last:
                self._owners[slot] = server
                return server
        self.outdated = True
        raise errors.StoreUnreachable(
            f"no server of {self._settings.label} owns slot {slot}. Check the state of the cluster."
        )

    async def primaries(self) -> list[Server]:
        """Return every server that owns slots."""
        if not self._settings.cluster:
            return [await self.owner(0)]
        await self._refresh_once()
        return list({id(server): server for _, _, server in self._ranges}.values())

    def known(self) -> list[Server]:
        """Return all known servers. The initial server is last, because it may no longer exist."""
        return [*self._known.values(), self._first]

    def at(self, address: Address) -> Server:
        """Return the ``Server`` for an address, adding it to the known servers if needed."""
        host, port = address
        if address not in self._known:
            self._known[address] = Server(msgspec.structs.replace(self._settings, host=host, port=port))
        return self._known[address]

    def note_moved(self, slot: int, server: Server) -> None:
        """Record a slot's new owner from a ``MOVED`` redirect, without refreshing the whole slot map."""
        self._owners[slot] = server

    def suspect(self, server: Server) -> None:
        """Mark a server that reported ``CLUSTERDOWN``, so that its slot map is used only as a last resort."""
        self._suspected.add(server.address)

    async def _refresh_once(self) -> None:
        """Refresh the slot map. Concurrent callers share one refresh."""
        if self._refreshing is None:
            self._refreshing = asyncio.create_task(self._refresh(), name="flowfabric learn slots")
            self._refreshing.add_done_callback(self._refresh_done)
        try:
            await shared(self._refreshing)
        except ConnectionAbortedError as error:
            raise connection_error(error, self._settings.label) from error

    def _refresh_done(self, task: asyncio.Task[None]) -> None:
        self._refreshing = None
        if not task.cancelled():
            # Mark the exception as retrieved, so that asyncio does not log it. The waiters have received it.
            task.exception()

    async def _refresh(self) -> None:
        """Query all nodes concurrently and use the first slot map, so that a dead node causes no delay."""
        queries = {asyncio.create_task(self._read_slot_map(server)): server for server in self.known()}
        try:
            self._apply_slot_map(*await self._first_slot_map(queries))
        finally:
            for query in queries:
                query.cancel()
            await asyncio.gather(*queries, return_exceptions=True)

    async def _first_slot_map(self, queries: dict[asyncio.Task[SlotMap], Server]) -> SlotMap:
        """Return the first slot map that arrives from a node that has not reported ``CLUSTERDOWN``.

        If no such map arrives in time, return the map of a node that has reported ``CLUSTERDOWN``.
        """
        pending, fallback = set(queries), None
        error: BaseException | None = None
        while pending:
            timeout_s = None if fallback is None else FALLBACK_WAIT_S
            done, pending = await asyncio.wait(
                pending, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                break
            for query in done:
                # A refused login says more than a node that is down.
                error = error if error and is_refused_login(error) else query.exception() or error
                if query.exception() is None:
                    if queries[query].address not in self._suspected:
                        return query.result()
                    fallback = query.result()
        if fallback is not None:
            return fallback
        assert error is not None
        raise error

    async def _read_slot_map(self, server: Server) -> SlotMap:
        """Return one server's slot map and its host name."""
        [reply] = await server.send([("CLUSTER", "SLOTS")])
        if isinstance(reply, ReplyError):
            raise _not_a_cluster(reply, self._settings)
        return reply, server.settings.host

    def _apply_slot_map(self, slots: Iterable[list[Any]], queried_host: str) -> None:
        self._ranges, current = [], set(self._settings.seeds)
        for first, last, *nodes in slots:
            addresses = [_address_of(node, queried_host) for node in nodes]
            self._ranges.append((first, last, self.at(addresses[0])))
            # Keep the replicas too: they can report the slot map when the primaries are down.
            current.update(addresses)
        for address in current:
            self.at(address)
        self._leaving += [self._known.pop(address) for address in self._known.keys() - current]
        # A pending command may still connect to a server that has left the cluster, so keep track of that
        # server until all its connections are closed.
        self._leaving = [server for server in self._leaving if not server.retire()]
        self._owners.clear()
        self._suspected.clear()
        self.outdated = False

    def close(self) -> None:
        """Close all connections and stop background tasks."""
        if self._sentinels is not None:
            self._sentinels.close()
        if self._refreshing is not None:
            self._refreshing.cancel()
        for server in (*self.known(), *self._leaving):
            server.close()


def _not_a_cluster(reply: ReplyError, settings: Settings) -> errors.StoreError:
    if "cluster support disabled" in str(reply):
        return errors.StoreUnusable(
            f"{settings.label} is not part of a cluster. Use a URL that begins with {settings.product}:// or "
            f"{settings.product}s://."
        )
    return server_error(reply, settings.label)


def _address_of(node: list[Any], queried_host: str) -> Address:
    """Return the address of a node in a ``CLUSTER SLOTS`` reply."""
    host, port, _, *more = node
    if host == b"?":
        # The cluster is configured to announce host names, but this node has none. Use its IP address.
        metadata = dict(zip(more[0][::2], more[0][1::2], strict=True)) if more else {}
        host = metadata.get(b"ip")
    return (host.decode() if host else queried_host), port
