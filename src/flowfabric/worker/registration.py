"""A worker's place in the registry, and the declarations and schedules of its handlers.

The rule it keeps: the registry is there to be looked at. Whatever goes wrong with it, the worker
goes on working; it says so in the log and tries again.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import sys
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from flowfabric.client.declared_settings import Declaration, Renewals
from flowfabric.contracts.workers import DeregisterWorkerArgs, HeartbeatWorkerArgs, WorkerNotRegistered
from flowfabric.worker.declarations import Publisher

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from flowfabric.contracts.base import Command
    from flowfabric.contracts.workers import RegisterWorkerArgs
    from flowfabric.engine.interface import AnyEngine
    from flowfabric.handlers import Handler

log = logging.getLogger("flowfabric.worker")

HEARTBEATS: Final = 3
"""How often a worker is heard of in the time after which it counts as silent."""
ANSWER_S: Final = 2.0
"""How long a worker that ends waits for the registry."""


class Registration:
    """Registers one worker, lets it be heard of, and takes it off the record when it ends."""

    def __init__(
        self,
        engine: AnyEngine,
        worker: RegisterWorkerArgs,
        handlers: Mapping[str, Handler[..., Any]],
        declarations: Iterable[Declaration] = (),
    ) -> None:
        self._engine = engine
        self._renewals = Renewals(
            engine, handlers, declarations, namespace=worker.namespace, instance_id=worker.worker_instance_id
        )
        self._worker = worker
        self._publisher = Publisher(engine, worker.namespace, worker.worker_instance_id, handlers)
        self._has_published = False
        self._period_s = worker.ttl_ms / 1_000 / HEARTBEATS
        self._changed = asyncio.Event()
        self._known = False

    async def publish(self) -> None:
        """Publish the declarations before the first claim. If that fails, the heartbeats retry it."""
        if not self._has_published:
            self._has_published = True
            await self._publisher.publish(ANSWER_S)

    async def run(self) -> None:
        """Stay on record until cancelled."""
        while True:
            await self._be_heard()
            try:
                async with asyncio.timeout(self._period_s):
                    await self._changed.wait()
            except TimeoutError:
                self._publisher.note_heartbeat()

    def drain(self) -> None:
        """Say that the worker claims nothing more."""
        self.change(replace(self._worker, draining=True))

    def change(self, worker: RegisterWorkerArgs) -> None:
        """Say something else of the worker from now on."""
        self._worker = worker
        self._known = False
        self._changed.set()

    async def leave(self) -> None:
        """Take the worker off the record."""
        worker = self._worker
        command = DeregisterWorkerArgs(
            worker_instance_id=worker.worker_instance_id, namespace=worker.namespace
        )
        await asyncio.gather(self._try(command, ANSWER_S), self._publisher.withdraw(ANSWER_S))

    async def _be_heard(self) -> None:
        worker = self._worker
        self._changed.clear()
        await self._renewals.send(self._period_s)
        if self._known:
            heartbeat = HeartbeatWorkerArgs(
                worker_instance_id=worker.worker_instance_id, namespace=worker.namespace
            )
            answer = await self._try(heartbeat, self._period_s)
            self._known = not isinstance(answer, WorkerNotRegistered)
        if not self._known:
            self._known = await self._try(worker, self._period_s) is not None
        self._known &= worker is self._worker  # or it was changed while the answer was on its way
        await (self._publisher.withdraw if worker.draining else self._publisher.publish)(self._period_s)

    async def _try(self, command: Command[Any], patience_s: float) -> Any:
        """The answer, or None if there is none."""
        try:
            async with asyncio.timeout(patience_s):
                return await self._engine.execute(command, namespace=self._worker.namespace)
        except Exception as error:  # noqa: BLE001 - the registry must not stop work from being done
            log.warning("the registry does not know of this worker for now: %r", error)
            return None


@lru_cache(16)
def release_of(kinds: frozenset[str]) -> str:
    """What tells one release of a program from another: what it can do, and the files of its modules."""
    known = hashlib.sha256(repr(sorted(kinds)).encode())
    for path in sorted({getattr(module, "__file__", None) or "" for module in list(sys.modules.values())}):
        try:
            stat = Path(path).stat()
        except OSError:  # in an archive, or gone since it was read
            continue
        known.update(f"{path} {stat.st_size} {stat.st_mtime_ns}\n".encode(errors="replace"))
    return known.hexdigest()[:16]
