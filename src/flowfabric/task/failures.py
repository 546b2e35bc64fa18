"""What steps have raised: a failure that the handler has caught is raised again in later runs.

The rules this module keeps:

- A failure is recorded once the handler goes on after it, before anything that comes next takes effect.
  One that ends the attempt counts no more: the next attempt begins its step anew.
- An exception is stored as it left the step. One that cannot be rebuilt holds the work back.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn, Protocol

import msgspec

from flowfabric.branching.branches import (
    Branch,
    CancelScope,
    current_branch,
    current_scopes,
    journal_name,
    next_moment,
    step_path,
)
from flowfabric.interrupts import Interrupt
from flowfabric.task.exceptions import StepFailure, error_of, failure_of
from flowfabric.task.step_values import step_value

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from flowfabric.contracts.journal import JournalEntry

log = logging.getLogger("flowfabric.worker")

Place = tuple[str, int]
"""The name of an entry in the journal, and its ordinal."""

OnCaught = Callable[[], Awaitable[None]]
"""What has to be done once a failure is on record."""


FAILED: Final = " failed"
"""What follows a step's place in the name of its failure. Programs that do not know it run the step again."""
NOT_REMEMBERED: Final = " not remembered"
"""The same, for the note of earlier releases that a caught failure cannot be raised again."""
BEGUN_ANEW: Final = " begun anew"
"""The same, for the note that an attempt has ended with the failure of this ordinal."""

CLOSED: Final = " closed"
"""The same, for the note that a failure has left no wait and no child open."""


class RecordStep(Protocol):
    """Writes a step's result to the journal."""

    async def __call__(self, name: str, ordinal: int, value: Any, returns: Any) -> JournalEntry:
        """Record it."""


class FailedStep(NamedTuple):
    """An exception that has left a step."""

    place: Place
    error: BaseException
    failure: StepFailure
    branch: Branch | None
    moment: int
    after_ms: int
    on_caught: tuple[OnCaught, ...]


class FailedSteps:
    """The failures of the steps of one run."""

    def __init__(
        self, journal: Mapping[Place, JournalEntry], record: RecordStep, hold_back: Callable[[str], NoReturn]
    ) -> None:
        self._journal = journal
        self._record = record
        self._hold_back = hold_back
        self.repeats_all = False
        """Whether failures that ended an attempt are raised again, too: a rollback takes the same way."""
        self._pending: list[FailedStep] = []
        """Nobody knows yet whether the handler goes on after these."""
        self._recorded: dict[int, list[Place]] = defaultdict(list)
        """Where to note that an attempt has ended with an exception, by its id: ``_origins`` keeps it."""
        self._origins: list[tuple[BaseException, str]] = []
        """Which step has raised what, the innermost first."""

    @contextmanager
    def noted(self, place: Place, on_caught: OnCaught | None = None) -> Iterator[None]:
        """Run a step, and keep in mind what it raises."""
        begun = time.monotonic()
        try:
            yield
        except BaseException as error:
            cleanups = [cleanup for one in self._take_inside(place) for cleanup in one.on_caught]
            is_stopped = any(scope.is_stopped for scope in current_scopes())
            if is_stopped or isinstance(error, (Interrupt, GeneratorExit)):
                raise  # nobody goes on after it
            if on_caught is not None:
                cleanups.append(on_caught)
            self.add(place, error, *cleanups, after_ms=round((time.monotonic() - begun) * 1_000))
            raise
        left_open = [one for one in self._take_inside(place) if one.on_caught]
        self._pending += left_open

    def add(self, place: Place, error: BaseException, *on_caught: OnCaught, after_ms: int = 0) -> None:
        """Keep a failure in mind, to record it if the handler goes on."""
        self._pending.append(
            FailedStep(place, error, failure_of(error), current_branch(), next_moment(), after_ms, on_caught)
        )
        self._origins.append((error, place[0]))

    def _take_inside(self, place: Place) -> list[FailedStep]:
        """What was raised inside of a step is its own affair, but for waits and children left open."""
        inside = step_path(*place)
        taken = [one for one in self._pending if one.place[0].startswith(inside)]
        if taken:
            self._pending = [one for one in self._pending if not one.place[0].startswith(inside)]
        return taken

    def caught(self) -> list[FailedStep]:
        """The failures that somebody has caught, or else the code that calls this would not be reached."""
        if not self._pending:
            return []
        branch = current_branch()
        return [
            one
            for one in self._pending
            if branch is None or one.branch is None or branch.comes_after(one.branch, one.moment)
        ]

    def take_within(self, scope: CancelScope) -> list[FailedStep]:
        """The failures of a part of the handler that has ended, which nobody else need look at any more."""
        pending, self._pending = self._pending, []
        taken: list[FailedStep] = []
        for one in pending:
            (taken if one.branch and scope in one.branch.scopes else self._pending).append(one)
        return taken

    async def record(self, caught: list[FailedStep]) -> None:
        """Put failures on record."""
        for place, error, stored, _, _, after_ms, on_caught in caught:
            if stored.lost:
                log.warning(
                    "the %s of step %r is stored without %s; a later run that uses any of this is held back",
                    type(error).__qualname__,
                    place[0],
                    ", ".join(stored.lost),
                )
            failure = msgspec.structs.replace(stored, inner=self._notes_for(error))
            if isinstance(error, asyncio.CancelledError):
                failure = msgspec.structs.replace(failure, cancelled_after_ms=after_ms)
            count = self.ended_attempts(place)
            await self._record(*beside(place, FAILED, count), failure, StepFailure)
            self._recorded[id(error)].append(beside(place, BEGUN_ANEW, count))
            for cleanup in on_caught:
                await cleanup()
            # Not earlier: whoever comes here meanwhile must not go on before it is on record.
            self._pending = [one for one in self._pending if one.error is not error]

    def raise_recorded(self, place: Place, function: Any) -> float:
        """Raise what the step at a place has raised before. Return if it is to run.

        Returns:
            For how many seconds it should wait first, because it was cancelled: whoever did so does it
            again, after as long at most. If not, the handler has taken another way.
        """
        count = self.ended_attempts(place)
        entry = self._journal.get(beside(place, FAILED, count))
        if entry is None and self.repeats_all and function is not None:
            entry = self._journal.get(beside(place, FAILED, count - 1))
        if entry is None:
            return 0.0
        failure: StepFailure = step_value(entry, StepFailure)
        if failure.cancelled_after_ms is not None:
            return 1.0 + 2 * failure.cancelled_after_ms / 1_000
        error = error_of(failure, function, self._hold_back)
        self._recorded[id(error)] += [*failure.inner, beside(place, BEGUN_ANEW, count)]
        self._origins.append((error, place[0]))
        raise error

    async def end_attempt(self, error: BaseException) -> None:
        """Note which failures on record the attempt ends with. The next one begins their steps anew."""
        for note in self._notes_for(error):
            await self._record(*note, None, Any)

    async def end_try(self, place: Place, error: BaseException) -> None:
        """The same for one try of a step, and the steps inside of it."""
        self._take_inside(place)
        await self.end_attempt(error)

    async def end_run(self) -> None:
        """The handler has returned, so it has caught whatever failed. Do what that leaves to be done."""
        await self.record([one for one in self._pending if one.on_caught])

    def _notes_for(self, error: BaseException) -> tuple[Place, ...]:
        """The places of the notes that have everything begin anew which is on record with this exception."""
        reasons, seen = [error], {id(error)}
        for reason in reasons:  # ``raise ... from`` passes a failure on under another name
            for one in (*leaves(reason), reason.__cause__):
                if one is not None and id(one) not in seen:
                    seen.add(id(one))
                    reasons.append(one)
        return tuple(note for reason in reasons for note in self._recorded.get(id(reason), ()))

    def step_of(self, error: BaseException) -> str | None:
        """The name of the step that an exception, its cause, or a member of its group has come from."""
        for leaf in leaves(error):
            for raised, name in self._origins:
                if raised is leaf or raised is leaf.__cause__:
                    return name
        return None

    def ended_attempts(self, place: Place) -> int:
        """How many attempts have ended with a failure on record of this step."""
        count = 0
        while beside(place, BEGUN_ANEW, count) in self._journal:
            count += 1
        return count


def beside(place: Place, what: str, count: int) -> Place:
    """Where the journal keeps something about a place."""
    name, ordinal = place
    return journal_name(f"{name}[{ordinal}]", what), count


def leaves(error: BaseException) -> Iterator[BaseException]:
    """An exception, and all that it has in it if it is a group."""
    yield error
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from leaves(member)
