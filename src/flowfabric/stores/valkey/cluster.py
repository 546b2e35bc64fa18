"""The servers, and which of them has which slot.

A server that is no part of a cluster has them all; Sentinels may say which one that is. In a cluster the
slots of keys decide, and any server can tell where they are; that may be out of date, which whoever asks the
wrong server is told.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

import msgspec
from hiredis import ReplyError

from flowfabric import errors
from flowfabric.stores.valkey.errors import connection_error, server_error
from flowfabric.stores.valkey.sentinels import Sentinels
from flowfabric.stores.valkey.server import Address, Server, shared

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.stores.valkey.settings import Settings

OPINION_S: Final = 0.5
"""How long another account of the slots is waited for where the only one is suspected."""

Account = tuple[list[list[Any]], str]
"""Where the slots are by what a server says, and the host under which it was asked."""


class Servers:
    """All servers that are known.

    Args:
        settings: how the first one is reached.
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
        self._learning: asyncio.Task[None] | None = None
        for seed in settings.seeds if settings.cluster else ():
            self.at(seed)
        self.outdated = settings.cluster
        """Where the slots are has to be asked before the next command."""

    async def owner(self, slot: int) -> Server:
        """The server that has a slot, as far as is known.

        Raises:
            StoreUnreachable: no server tells, or no server has it.
        """
        if self._sentinels is not None:
            return await self._sentinels.primary()
        if not self._settings.cluster:
            return self._first
        if self.outdated:
            await self._learn_once()
        if slot in self._owners:
            return self._owners[slot]
        for first, last, server in self._ranges:
            if first <= slot <= last:
                self._owners[slot] = server
                return server
        self.outdated = True
        raise errors.StoreUnreachable(
            f"no server of {self._settings.place} has slot {slot}. Check the state of the cluster."
        )

    async def primaries(self) -> list[Server]:
        """Every server that has slots."""
        if not self._settings.cluster:
            return [await self.owner(0)]
        await self._learn_once()
        return list({id(server): server for _, _, server in self._ranges}.values())

    def known(self) -> list[Server]:
        """Every server that was ever heard of, the first one last: it may be long gone."""
        return [*self._known.values(), self._first]

    def at(self, address: Address) -> Server:
        """The server with this address."""
        host, port = address
        if address not in self._known:
            self._known[address] = Server(msgspec.structs.replace(self._settings, host=host, port=port))
        return self._known[address]

    def note_moved(self, slot: int, server: Server) -> None:
        """A server has said that another one has the slot. It knows best, so nobody else is asked."""
        self._owners[slot] = server

    def suspect(self, server: Server) -> None:
        """A server has said that it knows too little of the cluster; it is believed last about the slots."""
        self._suspected.add(server.address)

    async def _learn_once(self) -> None:
        """Ask where the slots are; those who need to know at once share one question."""
        if self._learning is None:
            self._learning = asyncio.create_task(self._learn(), name="flowfabric learn slots")
            self._learning.add_done_callback(self._learnt)
        try:
            await shared(self._learning)
        except ConnectionAbortedError as fault:
            raise connection_error(fault, self._settings.place) from fault

    def _learnt(self, task: asyncio.Task[None]) -> None:
        self._learning = None
        if not task.cancelled():
            task.exception()  # those who asked have got it

    async def _learn(self) -> None:
        """Ask all at once and believe the first to answer: one that is gone would take its time."""
        asking = {asyncio.create_task(self._slots_by(server)): server for server in self.known()}
        try:
            self._take(*await self._first_account(asking))
        finally:
            for one in asking:
                one.cancel()
            await asyncio.gather(*asking, return_exceptions=True)

    async def _first_account(self, asking: dict[asyncio.Task[Account], Server]) -> Account:
        """What the first server says that is not suspected; if there is none, what any of them says."""
        pending, fallback = set(asking), None
        fault: BaseException | None = None
        while pending:
            patience_s = None if fallback is None else OPINION_S
            done, pending = await asyncio.wait(
                pending, timeout=patience_s, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                break
            for one in done:
                fault = one.exception() or fault
                if one.exception() is None:
                    if asking[one].address not in self._suspected:
                        return one.result()
                    fallback = one.result()
        if fallback is not None:
            return fallback
        assert fault is not None
        raise fault

    async def _slots_by(self, server: Server) -> Account:
        """Where the slots are by one server's account, and its own host."""
        [reply] = await server.send([("CLUSTER", "SLOTS")])
        if isinstance(reply, ReplyError):
            raise _not_a_cluster(reply, self._settings)
        return reply, server.settings.host

    def _take(self, slots: Iterable[list[Any]], asked_host: str) -> None:
        self._ranges, found = [], set(self._settings.seeds)
        for first, last, *nodes in slots:
            addresses = [_address_of(node, asked_host) for node in nodes]
            self._ranges.append((first, last, self.at(addresses[0])))
            # Replicas are asked where the slots are, too, when the primaries are gone.
            found.update(addresses)
        for address in found:
            self.at(address)
        self._leaving += [self._known.pop(address) for address in self._known.keys() - found]
        # Whoever was about to ask one of them may still make a connection, so they are looked at again.
        self._leaving = [server for server in self._leaving if not server.retire()]
        self._owners.clear()
        self._suspected.clear()
        self.outdated = False

    def close(self) -> None:
        """Give all connections up."""
        if self._sentinels is not None:
            self._sentinels.close()
        if self._learning is not None:
            self._learning.cancel()
        for server in (*self.known(), *self._leaving):
            server.close()


def _not_a_cluster(reply: ReplyError, settings: Settings) -> errors.StoreError:
    if "cluster support disabled" in str(reply):
        return errors.StoreUnusable(
            f"{settings.place} is not part of a cluster. Use a URL that begins with valkey:// or valkeys://."
        )
    return server_error(reply, settings.place)


def _address_of(node: list[Any], asked_host: str) -> Address:
    """Where a node of a cluster is reached, as the cluster tells it."""
    host, port, _, *more = node
    if host == b"?":  # it is to be named by a name that it has not got
        told = dict(zip(more[0][::2], more[0][1::2], strict=True)) if more else {}
        host = told.get(b"ip")
    return (host.decode() if host else asked_host), port
