"""Parking commands whose records are locked by an application's open transaction.

Such a transaction may stay open for seconds, so these commands wait outside the batches and are retried.

- Later commands on the same record are parked behind them, which keeps their order.
- A worker's claims, renewals and declarations, and the engine's own commands, fail with ``Contention``
  instead. They are sent in groups, which one parked command would delay. Their senders repeat them soon.
- An outbox message is first tried again with the locked keys, because it may be able to leave them out.
- A command that is still blocked after the store's timeout fails with ``StoreTimeout``.
"""

import asyncio
import time
from collections.abc import Callable
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.declarations import PublishDeclarationArgs, WithdrawDeclarationArgs
from flowfabric.contracts.leases import RenewLeaseArgs
from flowfabric.core.commands import (
    BlockForHeadroomArgs,
    ClaimCandidateArgs,
    DeliverMessageArgs,
    QueueByFormatArgs,
)
from flowfabric.core.records import Key
from flowfabric.engine.operations import outbox, waking
from flowfabric.stores.base import Held
lazy from flowfabric.engine.decisions import Request

RETRY_S: Final = 0.1
"""The interval at which parked commands return to the queue."""

_IMPATIENT_COMMANDS: Final = (
    ClaimCandidateArgs,
    BlockForHeadroomArgs,
    QueueByFormatArgs,
    RenewLeaseArgs,
    PublishDeclarationArgs,
    WithdrawDeclarationArgs,
)
_IMPATIENT_ACTORS: Final = ("scanner", outbox.ACTOR, waking.ACTOR)


class ParkedCommands:
    """The parked commands of one engine.

    Args:
        requeue: a function that puts requests at the front of the queue.
    """

    def __init__(self, requeue: Callable[[list[Request]], None]) -> None:
        self._requeue = requeue
        self.requests: list[Request] = []
        self._subjects: set[Key | None] = set()
        self.timers: list[asyncio.Task[None]] = []
        """The task that will requeue the parked requests; empty if there are none."""

    def divert(self, requests: list[Request], *, may_park: bool = True) -> list[Request]:
        """Park or fail the requests that are blocked, and return the others."""
        free = []
        for request in requests:
            held, request.held = request.held, None
            is_patient = may_park and _is_patient(request)
            if held is None and not (is_patient and request.subject and request.subject in self._subjects):
                free.append(request)
                continue
            request.blocked_at, command = request.blocked_at or time.perf_counter(), request.command
            if held is not None and type(command) is DeliverMessageArgs and not held.keys <= command.locked:
                request.command = replace(command, locked=command.locked | held.keys)
                free.append(request)
            elif held is not None and not is_patient:
                request.finish(errors.Contention(_blocked("Try again later."), locked=min(held.keys)))
            elif held is not None and time.perf_counter() - request.blocked_at > held.timeout_ms / 1_000:
                request.finish(errors.StoreTimeout(_blocked("pg_stat_activity shows its session.")))
            else:
                self._park(request)
        return free

    def _park(self, request: Request) -> None:
        self.requests.append(request)
        self._subjects.add(request.subject)
        if not self.timers:
            self.timers = [asyncio.create_task(asyncio.sleep(RETRY_S), name="flowfabric parked commands")]
            self.timers[0].add_done_callback(self._resume)

    def _resume(self, timer: asyncio.Task[None]) -> None:
        requests, self.requests, self.timers = self.requests, [], []
        self._subjects.clear()
        if timer.cancelled():
            for request in requests:
                request.finish(errors.Unavailable("The engine was cancelled. The command had no effect."))
        else:
            requests.sort(key=attrgetter("blocked_at"))
            self._requeue([request for request in requests if request.waiter is not None])


def mark_blocked(batch: list[Request], held: Held) -> None:
    """Mark the requests of a rejected commit that have to wait for the transaction.

    If the commit writes a held record, only its writers are marked. The transaction may merely have read the
    record, as every submission reads its lane, and then it does not block other readers.
    """
    only_read = held.keys.difference(*(request.work.writes for request in batch))
    for request in batch:
        # Note the order of the whole batch, because a reader may be parked after a writer that followed it.
        request.blocked_at = request.blocked_at or time.perf_counter()
        work = request.work
        if work.changed and not (held.keys.isdisjoint(work.writes) and only_read.isdisjoint(work.reads)):
            request.held = held
            # Waiting is limited by the timeout, so these tries do not count towards the limit on conflicts.
            request.conflicts = 0


def _is_patient(request: Request) -> bool:
    return (
        type(request.command) not in _IMPATIENT_COMMANDS and request.envelope.actor not in _IMPATIENT_ACTORS
    )


def _blocked(advice: str) -> str:
    return f"A record is locked by an open transaction that used `within`, so nothing was changed. {advice}"
