"""The engine's one entry point, over a server: the same interface, and the same answers.

It hears of changes by one long poll, which says that something happened and never what.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import secrets
from typing import TYPE_CHECKING, Any, Final, TypeVar, Unpack

from flowfabric import errors
from flowfabric.contracts.check import check
from flowfabric.contracts.events import TailEventsArgs
from flowfabric.contracts.flows import CancelFlowArgs
from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.contracts.streams import TailFramesArgs
from flowfabric.engine.event_loop import BaseEngine, OwnerLoop
from flowfabric.engine.layers import BatchOptions, CallOptions
from flowfabric.engine.notifications.notifier import Notifier
from flowfabric.engine.operations.events import Subscribing
from flowfabric.remote.commands import Commands, bounds
from flowfabric.remote.connection import Connection
from flowfabric.stores.base import Durability

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    import httpx

    from flowfabric.contracts.base import Command
    from flowfabric.engine.layers import Layer
    from flowfabric.remote.commands import RequestTracing

R = TypeVar("R")

WATCH_MS: Final = 20_000
PAUSE_S: Final = 1.0
PAUSE_S_MAX: Final = 15.0
"""How long it waits at first, and at most, before it looks for changes again after a fault."""
PATIENT: Final = (TailFramesArgs, TailEventsArgs, CancelFlowArgs)
"""Commands that the server may answer late."""

log = logging.getLogger("flowfabric.remote")


class CoreHandler:
    """The entry point behind all layers: the way to the server."""

    def __init__(self, engine: HttpEngine) -> None:
        self._engine = engine

    async def execute(self, command: Command[R], **options: Unpack[CallOptions]) -> R:
        """Send one command. The server knows the actor by the token."""
        check(command)
        return await self._engine.send(command, options.get("request_id"), options.get("namespace"))

    async def execute_many(
        self, commands: Sequence[Command[R]], **options: Unpack[BatchOptions]
    ) -> list[R | Exception]:
        """Send many commands."""
        ids, namespace = options.get("request_ids"), options.get("namespace")
        asked = list(zip(commands, [None] * len(commands) if ids is None else ids, strict=True))
        tasks = [self.execute(command, request_id=given, namespace=namespace) for command, given in asked]
        answers: list[Any] = await asyncio.gather(*tasks, return_exceptions=True)
        for answer in answers:
            if isinstance(answer, BaseException) and not isinstance(answer, Exception):
                raise answer
        return answers


class HttpEngine(Subscribing, BaseEngine):
    """Executes commands through a server. What the token does not allow raises ``Unauthorized``.

    Args:
        url: where the server is, such as ``http://localhost:9090``.
        token: what the server knows the caller by.
        namespace: the namespace of commands that do not name another.
        layers: what wraps the entry point, the innermost first.
        transport: how requests are sent, for tests.
        tracing: opens spans for requests.

    Raises:
        InvalidInput: the URL or the token cannot be meant so.
    """

    def __init__(
        self,
        url: str,
        *,
        token: str | None = None,
        namespace: str | None = None,
        layers: Iterable[Layer] = (),
        transport: httpx.AsyncBaseTransport | None = None,
        tracing: RequestTracing | None = None,
    ) -> None:
        self.namespace = namespace
        self.notifier = Notifier()
        self.durability: Durability | None = None
        self._connection = Connection(url, token, transport)
        self._commands = Commands(self._connection, tracing)
        self._closing = False
        self._watch: asyncio.Task[None] | None = None
        self._request_prefix = ""
        self._request_numbers = itertools.count()
        super().__init__(CoreHandler(self), layers)

    async def start(self) -> Durability:
        """Greet the server. Returns what an acknowledged command survives there.

        Raises:
            Unauthorized: the token is not known.
            StoreError: the server cannot be reached, or is none of ours.
        """
        self._connection.open()
        try:
            reply = await self._connection.get("/v1/server", "durability", "store")
        except BaseException:
            await self._connection.close()
            raise
        self._owner = OwnerLoop()
        self._request_prefix = secrets.token_hex(8)
        self.durability = Durability(level=str(reply["durability"]), store=str(reply["store"]), settings={})
        self._commands.open()
        self.notifier.open()
        self._watch = asyncio.create_task(self._watch_server(), name="flowfabric watch")
        return self.durability

    async def stop(self) -> None:
        """Finish what is in flight and close the connections."""
        if not self._connection.is_open or self._closing:
            return
        self._closing = True
        self.notifier.close()
        if self._watch is not None:
            self._watch.cancel()
            await asyncio.gather(self._watch, return_exceptions=True)
        await self._commands.close()
        await self._connection.close()
        self._owner, self.durability, self._closing = None, None, False

    async def now(self) -> int:
        """The clock of the server's store, in milliseconds."""
        return (await self.execute(ServerTimeArgs())).now_ms

    async def ask(self, path: str) -> bytes:
        """Have the server do something that no command stands for. It may take as long as it needs.

        Raises:
            Unauthorized: the token does not allow this.
            StoreError: no answer came.
        """
        self._require_running()
        answer = await self._connection.request(
            "POST", path, waits=True, headers=bounds(self.namespace), timeout=None
        )
        return answer.content

    async def send(self, command: Command[R], request_id: str | None, namespace: str | None) -> R:
        """Send a command to the server, whatever layers there are."""
        self._require_running()
        is_patient = type(command) in PATIENT
        answer: R = await (self._commands.send_alone if is_patient else self._commands.send)(
            command,
            request_id or f"{self._request_prefix}-{next(self._request_numbers)}",
            self.namespace if namespace is None else namespace,
        )
        return answer

    async def _watch_server(self) -> None:
        """Wake those who wait in this process whenever something has changed on the server."""
        loop = asyncio.get_running_loop()
        mark, pause_s = "", PAUSE_S
        while True:
            asked_at = loop.time()
            try:
                reply = await self._connection.get(
                    "/v1/changes", "mark", waits=True, after=mark, wait_ms=WATCH_MS
                )
            except errors.FlowFabricError as error:
                self.fault_log.warn(log, f"cannot look for changes, trying again in {pause_s:.0f} s", error)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, PAUSE_S_MAX)
                self.notifier.publish_foreign_change()
                continue
            pause_s = PAUSE_S
            if reply["mark"] != mark:
                mark = str(reply["mark"])
                self.notifier.publish_foreign_change()
            elif loop.time() - asked_at < PAUSE_S:  # something in between answers for the server
                await asyncio.sleep(PAUSE_S)

    def _require_running(self) -> None:
        if not self._connection.is_open or self._closing:
            raise errors.Unavailable("The engine is not running. Start it before sending commands.")
