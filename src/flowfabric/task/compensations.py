"""The compensations that a handler has registered, and the replay in which a rollback finds them again."""

from __future__ import annotations

import asyncio
import functools
from typing import TYPE_CHECKING, Any, NamedTuple

from flowfabric.contracts.journal import CompensationState
from flowfabric.handlers.awaits import Join
from flowfabric.handlers.branches import CancelScope, Member, current_scopes
from flowfabric.task.entries import Place

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.task.step_options import StepOptions


class Compensation(NamedTuple):
    """One call of ``on_rollback``."""

    name: str
    number: int
    options: StepOptions
    call: functools.partial[Any]


class Compensations:
    """The compensations that one run of a handler knows of.

    Attributes:
        on_record: the places of all that any run has registered.
        found: those that this run has come by.
        replay: what the handler runs in during a rollback; None in any other run.
        undoing: what the compensations run in.
    """

    def __init__(self, journal: Iterable[JournalEntry], *, is_rollback: bool) -> None:
        self.on_record = {
            (entry.name, entry.ordinal)
            for entry in journal
            if entry.compensation is CompensationState.REGISTERED
        }
        self.found: dict[Place, Compensation] = {}
        self.replay = Member("rollback", 0) if is_rollback else None
        self.undoing = CancelScope() if is_rollback else None

    def replaying(self) -> Member | None:
        """The replay that the calling code is a part of, in which nothing new may begin."""
        return None if self.replay is None or self.undoing in current_scopes() else self.replay


async def park(replay: Member) -> None:
    """Wait at a new place until the other branches have got as far as they can, and be cancelled then."""
    task = asyncio.current_task()
    if task is not None and not replay.is_stopped:
        replay.tasks[task] = None
        await Join()
    raise asyncio.CancelledError
