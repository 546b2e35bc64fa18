"""The Valkey client, which routes each command to the server that owns its slot.

A command is resent here only if the server reports that it was not executed: because another server owns the
slot, the slot is migrating or unassigned, or the Lua function is missing. In the last case, the Lua library
is loaded first. ``Server.send`` also resends commands whose reused connection turns out to be reset.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any, Final

from hiredis import ReplyError

from flowfabric import errors
from flowfabric.stores.valkey.cluster import Servers
from flowfabric.stores.valkey.connection import Command, Connection
from flowfabric.stores.valkey.errors import (
    FUNCTION_MISSING,
    LIBRARY_EXISTS,
    NOT_ALLOWED,
    checked,
    server_error,
)
from flowfabric.stores.valkey.library import library
from flowfabric.stores.valkey.server import Server, Use
from flowfabric.stores.valkey.settings import Settings

REDIRECT_TIMEOUT_S: Final = 5.0
"""How long a command keeps following redirects and retrying while a cluster is being reconfigured."""
PAUSE_S: Final = 0.02
"""The pause before a command is retried while a cluster is being reconfigured."""


class Client:
    """Sends commands to one server or to a cluster."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.library = library()
        self.reloads = 0
        """The number of times the Lua library was reloaded because a server had lost it."""
        self.redirects = 0
        """The number of times a command was sent to a server that did not own its slot."""
        self._open = False
        self._servers = Servers(settings)

    def open(self) -> None:
        """Allow commands to be sent. Connections are opened on demand."""
        self._open, self.library = True, library()

    def close(self) -> None:
        """Close all connections."""
        self._open = False
        self._servers.close()

    async def read(self, slot: int, *commands: Command) -> list[Any]:
        """Send read-only commands in order, and return their replies.

        Raises:
            StoreError: the server rejected a command or is unreachable.
        """
        return checked(await self._send_with_library(slot, commands, Use.READING), self.settings.label)

    async def read_each(self, reads: Sequence[tuple[int, Command]]) -> list[Any]:
        """Send ``(slot, command)`` reads, pipelined per server, and return the replies in request order.

        Raises:
            StoreError: a server rejected a command or is unreachable.
        """
        self._require_open()
        positions: dict[int, list[int]] = {}
        servers: dict[int, Server] = {}
        for position, (slot, _) in enumerate(reads):
            server = await self._servers.owner(slot)
            servers[id(server)] = server
            positions.setdefault(id(server), []).append(position)
        replies = await asyncio.gather(
            *(
                self._read_from(servers[key], [reads[position] for position in group])
                for key, group in positions.items()
            )
        )
        by_position = dict(
            zip((position for part in positions.values() for position in part), chain(*replies), strict=True)
        )
        return [by_position[position] for position in range(len(reads))]

    async def _read_from(self, server: Server, reads: list[tuple[int, Command]]) -> list[Any]:
        """Pipeline reads to one server, then retry one by one the reads that the server did not execute."""
        try:
            replies = await server.send([command for _, command in reads])
        except errors.StoreError:
            self._servers.outdated = self.settings.cluster
            raise
        if any(map(_is_function_missing, replies)):
            self.reloads += 1
            await self.load_library()
        for position, (slot, command) in enumerate(reads):
            if _find_redirect([replies[position]]) is not None or _is_function_missing(replies[position]):
                [replies[position]] = await self._send(slot, [command], Use.READING)
        return checked(replies, self.settings.label)

    async def write(self, slot: int, *commands: Command) -> list[Any]:
        """Send write commands in order, and return their replies.

        Raises:
            StoreError: the server rejected a command or is unreachable.
        """
        return checked(await self._send(slot, commands, Use.WRITING), self.settings.label)

    async def invoke(
        self,
        slot: int,
        function: str,
        keys: Sequence[str],
        arguments: Sequence[str | bytes | int],
        *then: Command,
        optional: Sequence[Command] = (),
        resend: bool = True,
    ) -> list[Any]:
        """Call a Lua library function, pipeline further commands after it, and return all replies.

        Args:
            slot: the cluster slot of the keys.
            function: the function's name, without prefix or digest.
            keys: all keys that the function may access.
            arguments: the function's other arguments.
            then: commands to send after the call.
            optional: commands to send last. If any of them fails, all their replies are omitted.
            resend: whether to send the commands once more if a reused connection turns out to be reset.

        Raises:
            StoreError: the server rejected a required command or is unreachable.
        """
        call = ("FCALL", self.library.function(function), len(keys), *keys, *arguments)
        replies = await self._send_with_library(slot, (call, *then, *optional), Use.WRITING, resend=resend)
        if any(isinstance(reply, ReplyError) for reply in replies):
            return checked(replies[: 1 + len(then)], self.settings.label)
        return replies

    async def read_everywhere(self, *commands: Command) -> list[tuple[str, list[Any]]]:
        """Send the same reads to every primary, and return each primary's display name and replies.

        Raises:
            StoreError: a primary rejected a command or is unreachable.
        """
        self._require_open()
        servers = await self._servers.primaries()
        answers = await asyncio.gather(*(server.send(commands) for server in servers))
        return [
            (server.settings.label, checked(replies, server.settings.label))
            for server, replies in zip(servers, answers, strict=True)
        ]

    async def load_library(self) -> None:
        """Ensure that every primary has this version's Lua library.

        A load that fails, for lack of permission or memory, is ignored if the library is already present.

        Raises:
            StoreError: a primary lacks the library and refuses to load it.
        """
        self._require_open()
        load: Command = ("FUNCTION", "LOAD", self.library.source)
        for server in await self._servers.primaries():
            [reply] = await server.send([load], Use.WRITING)
            if not isinstance(reply, ReplyError) or LIBRARY_EXISTS in str(reply):
                continue
            if await self._has_library(server):
                continue
            if not str(reply).startswith(NOT_ALLOWED):
                raise server_error(reply, server.settings.label) from reply
            raise errors.StoreUnusable(
                f"{server.settings.label} lacks the functions of this FlowFabric version, and the "
                "user is not allowed to load them with FUNCTION LOAD. Run `flowfabric migrate` as a user who "
                "may load functions, then try again."
            )

    async def _has_library(self, server: Server) -> bool:
        replies = await server.send([("FUNCTION", "LIST", "LIBRARYNAME", self.library.name)])
        return bool(checked(replies, server.settings.label)[0])

    async def has_library(self) -> bool:
        """Return whether every primary has this version's Lua library.

        Raises:
            StoreError: a primary rejected the query or is unreachable.
        """
        results = await self.read_everywhere(("FUNCTION", "LIST", "LIBRARYNAME", self.library.name))
        return all(replies[0] for _, replies in results)

    async def listen(
        self, slot: int, channel: str, on_message: Callable[[bytes], None], on_lost: Callable[[], None]
    ) -> Connection:
        """Open a dedicated connection that subscribes to a channel. Any cluster node gets all messages.

        Raises:
            OSError: the server is unreachable.
            StoreError: the server rejects the connection.
        """
        server = await self._servers.owner(slot)
        try:
            return await server.listen(channel, on_message, on_lost)
        except OSError:
            self._servers.outdated = self.settings.cluster
            raise

    async def _send_with_library(
        self, slot: int, commands: Sequence[Command], use: Use, *, resend: bool = True
    ) -> list[Any]:
        """Send commands, and resend them after loading the Lua library if a function is missing.

        Because all commands are resent, every command after the first must be read-only.
        """
        replies = await self._send(slot, commands, use, resend=resend)
        if any(map(_is_function_missing, replies)):
            self.reloads += 1
            await self.load_library()
            replies = await self._send(slot, commands, use, resend=resend)
        return replies

    async def _send(
        self, slot: int, commands: Sequence[Command], use: Use, *, resend: bool = True
    ) -> list[Any]:
        """Send commands to the server that owns the slot, following cluster redirects."""
        deadline = time.monotonic() + REDIRECT_TIMEOUT_S
        while True:
            self._require_open()
            server = await self._servers.owner(slot)
            try:
                replies = await server.send(commands, use, resend=resend)
                redirect = _find_redirect(replies)
                if (
                    redirect is not None
                    and redirect[0] == "ASK"
                    and (target := self._redirect_target(server, redirect))
                ):
                    replies = await _send_asking(target, commands, replies, resend=resend)
                    redirect = _find_redirect(replies)
            except errors.StoreError:
                self._servers.outdated = self.settings.cluster
                raise
            if redirect is None or time.monotonic() > deadline:
                return replies
            self.redirects += 1
            if redirect[0] == "MOVED" and (target := self._redirect_target(server, redirect)):
                self._servers.note_moved(slot, target)
            else:
                self._servers.outdated = True
                if redirect[0] == "CLUSTERDOWN":
                    self._servers.suspect(server)
                await asyncio.sleep(PAUSE_S)

    def _redirect_target(self, server: Server, redirect: list[str]) -> Server | None:
        """Return the server that a cluster redirect points to, or None if the redirect has no host name.

        If None is returned, the caller refreshes the slot map, which also lists the servers' IP addresses.
        """
        host, _, port = redirect[2].rpartition(":")
        return None if host == "?" else self._servers.at((host or server.settings.host, int(port)))

    def _require_open(self) -> None:
        if not self._open:
            raise errors.StoreUnreachable(
                f"the store {self.settings.label} is not open. Open it before using it."
            )


async def _send_asking(
    server: Server, commands: Sequence[Command], replies: list[Any], *, resend: bool
) -> list[Any]:
    """Resend the commands that got ``ASK`` to the server that is importing their slot; return all replies.

    The other commands keep their replies, because that server reports a key as absent until it has moved.
    ``TIME`` and ``WAIT`` have no key and refer to the commands before them, so they follow a resent command.
    """
    positions: list[int] = []
    for position, (command, reply) in enumerate(zip(commands, replies, strict=True)):
        is_asked = isinstance(reply, ReplyError) and str(reply).startswith("ASK ")
        if is_asked or (positions and command[0] in ("TIME", "WAIT")):
            positions.append(position)
    asking: Command = ("ASKING",)
    prefixed = [part for position in positions for part in (asking, commands[position])]
    answers = await server.send(prefixed, Use.WRITING, resend=resend)
    resent = dict(zip(positions, answers[1::2], strict=True))
    return [resent.get(position, reply) for position, reply in enumerate(replies)]


def _find_redirect(replies: list[Any]) -> list[str] | None:
    """Return the first redirect or cluster-state error among the replies, split into words, or None."""
    for reply in replies:
        if isinstance(reply, ReplyError):
            words = str(reply).split(" ")
            if words[0] in ("MOVED", "ASK", "TRYAGAIN", "CLUSTERDOWN"):
                return words
    return None


def _is_function_missing(reply: Any) -> bool:
    return isinstance(reply, ReplyError) and str(reply).startswith(FUNCTION_MISSING)
