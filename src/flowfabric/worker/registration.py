"""A worker's entry in the worker registry, and the declarations and schedules of its handlers.

The registry is informational. If updating it fails, the worker logs that, keeps working and retries.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.client.declared_settings import Declaration, Renewals
from flowfabric.contracts.base import Command
from flowfabric.contracts.workers import (
    DeregisterWorkerArgs,
    HeartbeatWorkerArgs,
    RegisterWorkerArgs,
    WorkerNotRegistered,
)
from flowfabric.core.topics import DUTY_RANKS
from flowfabric.engine.outages import LOCKED_RETRY_S
from flowfabric.handlers import Handler
from flowfabric.worker.declarations import Publisher
lazy from flowfabric.engine.interface import AnyEngine

log = logging.getLogger("flowfabric.worker")

HEARTBEATS: Final = 3
"""The number of heartbeats that a worker sends within the TTL of its registration.

A worker that sends none for a whole TTL is considered unresponsive.
"""
ANSWER_S: Final = 2.0
"""The timeout for registry calls while a worker starts or stops."""


class Registration:
    """Registers one worker, sends its heartbeats, and deregisters it on shutdown."""

    def __init__(
        self,
        engine: AnyEngine,
        worker: RegisterWorkerArgs,
        handlers: Mapping[str, Handler[..., Any]],
        declarations: Iterable[Declaration] = (),
        carried_tags: tuple[str, ...] = (),
    ) -> None:
        self._engine = engine
        self._renewals = Renewals(
            engine, handlers, declarations, namespace=worker.namespace, instance_id=worker.worker_instance_id
        )
        self._worker = worker
        self._publisher = Publisher(
            engine, worker.namespace, worker.worker_instance_id, handlers, carried_tags
        )
        self._has_published = False
        self._period_s = worker.ttl_ms / 1_000 / HEARTBEATS
        self._changed = asyncio.Event()
        self._is_registered = False
        self._replaced: set[str] = set()
        """The handler kinds that were replaced since the worker last registered."""
        self._stuck_slots: dict[str, int] = {}

    @property
    def is_registered(self) -> bool:
        """Whether the store knows the worker's present details, and has been sent its schedules."""
        return self._is_registered

    async def publish(self) -> None:
        """Publish the handler declarations before the first claim.

        A failure is retried at the next heartbeat.
        """
        if not self._has_published:
            self._has_published = True
            await self._publisher.publish(ANSWER_S)

    async def run(self) -> None:
        """Keep the worker registered until cancelled."""
        while True:
            await self._send_heartbeat()
            try:
                async with asyncio.timeout(LOCKED_RETRY_S if self._publisher.is_blocked else self._period_s):
                    await self._changed.wait()
            except TimeoutError:
                self._publisher.note_heartbeat()

    async def test_store(self) -> None:
        """Send an extra heartbeat, which is a write that does no harm, and raise its error."""
        await self._engine.execute(self._heartbeat(), namespace=self._worker.namespace)

    def drain(self) -> None:
        """Mark the worker as draining in the registry."""
        self.change(replace(self._worker, draining=True))

    def report_stuck_slots(self, counts: dict[str, int]) -> None:
        """Send the numbers of slots that stopped runs hold, by kind, if they have changed."""
        if counts != self._stuck_slots:
            self._stuck_slots = counts
            self._changed.set()

    def change(self, worker: RegisterWorkerArgs, replaced: Iterable[str] = ()) -> None:
        """Replace the worker's registration details, and send them promptly.

        Args:
            worker: the new details.
            replaced: the handler kinds that have new code.
        """
        self._replaced.update(replaced)
        self._worker = worker
        self._is_registered = False
        self._changed.set()

    async def leave(self) -> None:
        """Deregister the worker and withdraw its declarations."""
        await asyncio.gather(self._deregister(), self._publisher.withdraw(ANSWER_S))

    async def _deregister(self) -> bool:
        worker = self._worker
        command = DeregisterWorkerArgs(
            worker_instance_id=worker.worker_instance_id, namespace=worker.namespace
        )
        return await self._try(command, ANSWER_S) is not None

    async def _send_heartbeat(self) -> None:
        # New code arrives as in a deployment: the old schedule gives way once its worker has left, and a
        # worker that registers anew gets the runs that another release has held back.
        if self._replaced and await self._deregister():
            self._is_registered = False
            while self._replaced:
                self._renewals.forget(kind := self._replaced.pop())
                self._publisher.prepare(kind)
        notifier = self._engine.notifier
        current = replace(
            self._worker,
            runs_duties=bool(notifier.subscribers(DUTY_RANKS)),
            # The engine of a server's client removes nothing.
            own_retention=getattr(self._engine, "own_retention", None),
            stuck_slots=self._stuck_slots,
        )
        if current != self._worker:
            self.change(current)
        worker = self._worker
        self._changed.clear()
        await self._renewals.send(self._period_s)
        if self._is_registered:
            answer = await self._try(self._heartbeat(), self._period_s)
            self._is_registered = not isinstance(answer, WorkerNotRegistered)
        if not self._is_registered:
            self._is_registered = await self._try(worker, self._period_s) is not None
            notifier.publish([DUTY_RANKS])
        # If the worker's details changed during the call, it has to register again.
        self._is_registered &= worker is self._worker
        await (self._publisher.withdraw if worker.draining else self._publisher.publish)(self._period_s)

    def _heartbeat(self) -> HeartbeatWorkerArgs:
        worker = self._worker
        return HeartbeatWorkerArgs(worker_instance_id=worker.worker_instance_id, namespace=worker.namespace)

    async def _try(self, command: Command[Any], timeout_s: float) -> Any:
        """Execute a command and return its result, or None if it fails or times out."""
        try:
            async with asyncio.timeout(timeout_s):
                return await self._engine.execute(command, namespace=self._worker.namespace)
        except Exception as error:  # noqa: BLE001 - a registry failure must not stop the worker
            log.warning("could not update this worker in the registry: %r", error)
            return None
