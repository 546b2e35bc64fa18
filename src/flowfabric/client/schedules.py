"""Schedules as programs hold them, and the commands that create and declare them."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import msgspec

from flowfabric.client.cron import required_instant_ms, timing_of
from flowfabric.client.run_calls import Sender, send
from flowfabric.client.submissions import Submissions
from flowfabric.contracts.overrides import Override
from flowfabric.contracts.schedules import (
    BackfillScheduleArgs,
    ChangeScheduleArgs,
    CreateScheduleArgs,
    DeclareScheduleArgs,
    DeleteScheduleArgs,
    DescribeScheduleArgs,
    ListSchedulesArgs,
    PauseScheduleArgs,
    RemoveScheduleOverridesArgs,
    ResumeScheduleArgs,
    ScheduleInfo,
    TriggerScheduleArgs,
)
from flowfabric.core.cron import local_time
from flowfabric.core.projection import project
from flowfabric.util.arguments import delay_ms, refusal, require

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Generator

    from flowfabric.client.cron import Cron, Every
    from flowfabric.client.runs import Run
    from flowfabric.client.submissions import SubmitOptions
    from flowfabric.contracts.base import Command
    from flowfabric.engine.interface import AnyEngine, Clock
    from flowfabric.handlers import Handler

R = TypeVar("R")


class Omission(msgspec.Struct, frozen=True):
    """Times in a row that were ``missed`` or ``skipped``, and why."""

    what: str
    count: int
    first_at: datetime
    last_at: datetime
    reason: str


class ScheduleView(msgspec.Struct, Generic[R], frozen=True, kw_only=True):
    """A schedule at one moment. Times are those of the clocks in its zone."""

    name: str
    kind: str
    when: str
    """The expression with its zone, or the period."""
    overlap: str
    catch_up: str
    jitter: float
    """In seconds."""
    declared: bool
    """Whether a handler declares it in code."""
    paused: bool
    pause_reason: str
    next_at: datetime | None
    """None while it is paused."""
    upcoming: tuple[datetime, ...]
    missed: int
    skipped: int
    queued: int
    """How many times wait for an earlier run to end, those of a backfill included."""
    last_run: R | None
    omissions: tuple[Omission, ...]
    """The latest ten, the newest first."""
    overrides: tuple[Override, ...] = ()
    """The settings that an operator has changed, with their declared values."""
    warning: str = ""
    """A warning about a probable mistake in its cron expression."""


class Schedule:
    """A schedule by its name. Making one asks the store nothing.

    All methods but ``delete`` raise ``ScheduleNotFound`` if there is none. Reasons go to the operators' log.
    In a handler they are journalled, like the calls of a ``Run``.
    """

    def __init__(self, engine: Callable[[], AnyEngine], submissions: Submissions, name: str) -> None:
        require(name, str, "name", "the name of a schedule")
        self.name = name
        self._engine = engine
        self._submissions = submissions
        self._named = {"namespace": submissions.namespace, "name": name}

    def __repr__(self) -> str:
        return f"<Schedule {self.name!r} in {self._submissions.namespace!r}>"

    async def view(self) -> ScheduleView[Run[Any]]:
        """When it runs next, its last run, and what was missed or skipped."""
        info = await self._execute(DescribeScheduleArgs(**self._named))
        return view_of(info, lambda found: self._submissions.run_of(self._engine, info.execution_kind, found))

    async def pause(self, reason: str = "") -> None:
        """Submit nothing until ``resume``, whatever is deployed. Times that are queued are skipped."""
        await self._execute(PauseScheduleArgs(**self._named, reason=reason))

    async def resume(self, reason: str = "") -> None:
        """Go on with the next time. Those of the pause are not made up for."""
        await self._execute(ResumeScheduleArgs(**self._named, reason=reason))

    async def trigger(self, reason: str = "") -> Run[Any]:
        """Submit one run now, also while the schedule is paused or another run has not ended."""
        info = await self._execute(DescribeScheduleArgs(**self._named))
        run = await self._execute(TriggerScheduleArgs(**self._named, reason=reason))
        return self._submissions.run_of(self._engine, info.execution_kind, run.execution_id)

    async def backfill(self, start: datetime, end: datetime, reason: str = "") -> int:
        """Run the past times from ``start`` to before ``end`` that have not run, one after another.

        Returns:
            How many times were queued.

        Raises:
            InvalidInput: an instant has no zone, or more than 10,000 times would wait.
        """
        first, behind = required_instant_ms(start, "start"), required_instant_ms(end, "end")
        command = BackfillScheduleArgs(**self._named, start=first, end=behind, reason=reason)
        return (await self._execute(command)).count

    async def change(self, when: Cron | Every, reason: str = "") -> None:
        """Run at other times from now on. What differs from the declaration, options too, is an override."""
        await self._execute(ChangeScheduleArgs(**self._named, timing=timing_of(when), reason=reason))

    async def remove_overrides(self, *settings: str, reason: str = "") -> tuple[Override, ...]:
        """Return to the declared timing, and return the overrides that were removed. A pause stays.

        Args:
            settings: of ``when``, ``overlap``, ``catch_up`` and ``jitter_ms``; all when none is named.
            reason: why, for the operators' log.

        Raises:
            InvalidInput: it has no such setting.
        """
        command = RemoveScheduleOverridesArgs(**self._named, settings=settings, reason=reason)
        return (await self._execute(command)).removed

    async def delete(self, reason: str = "") -> None:
        """Remove the schedule if it exists. One that code declares returns at the next start."""
        await self._execute(DeleteScheduleArgs(**self._named, reason=reason))

    async def _execute(self, command: Command[R]) -> R:
        name = "schedule", self.name, type(command).__name__.removesuffix("ScheduleArgs").lower()
        return await send(Sender(self._engine, self._submissions.namespace), name, command)


class Schedules:
    """The schedules of a namespace, by name: ``async for`` reads page by page, ``await`` gives a list."""

    def __init__(self, engine: Callable[[], AnyEngine], submissions: Submissions) -> None:
        self._engine = engine
        self._submissions = submissions

    async def __aiter__(self) -> AsyncIterator[Schedule]:
        async for info in all_schedules(self._engine(), self._submissions.namespace):
            yield Schedule(self._engine, self._submissions, info.name)

    def __await__(self) -> Generator[Any, None, list[Schedule]]:
        async def listed() -> list[Schedule]:
            return [schedule async for schedule in self]

        return listed().__await__()


async def all_schedules(engine: AnyEngine, namespace: str) -> AsyncIterator[ScheduleInfo]:
    """Every schedule of a namespace."""
    cursor: str | None = ""
    while cursor is not None:
        page = await engine.execute(ListSchedulesArgs(cursor=cursor), namespace=namespace)
        for info in page.schedules:
            yield info
        cursor = page.next_cursor


def view_of(info: ScheduleInfo, run_of: Callable[[str], R]) -> ScheduleView[R]:
    """The view of a schedule; ``run_of`` makes its last run of an execution id."""
    timing = info.timing
    upcoming = tuple(local_time(timing, at) for at in info.upcoming)
    return project(
        ScheduleView,
        info,
        kind=info.execution_kind,
        when=str(timing),
        overlap=str(timing.overlap),
        catch_up=str(timing.catch_up),
        jitter=timing.jitter_ms / 1000,
        next_at=upcoming[0] if upcoming else None,
        upcoming=upcoming,
        last_run=run_of(info.runs[0].execution_id) if info.runs else None,
        omissions=tuple(
            Omission(
                one.what,
                one.count,
                local_time(timing, one.first_at),
                local_time(timing, one.last_at),
                one.reason,
            )
            for one in info.omissions
        ),
    )


async def schedule_creation(
    clock: Clock,
    namespace: str,
    name: str,
    when: Cron | Every,
    *,
    handler: Handler[..., Any] | str,
    value: Any,
    options: SubmitOptions,
) -> CreateScheduleArgs:
    """The command that creates a schedule. Its runs are no part of the trace of whoever creates it.

    Raises:
        InvalidInput, TypeError, Unencodable: as for a submission, or an option fits one execution only.
    """
    for option in ("execution_id", "idempotency_key", "deadline"):
        if options.get(option):
            raise refusal(option, options.get(option), "absent: a schedule submits many executions")
    [submission] = await Submissions({}, namespace).creations(
        clock, handler, [value], {**options, "delay": None}
    )
    return CreateScheduleArgs(
        namespace=namespace,
        name=name,
        timing=timing_of(when),
        submission=submission,
        delay_ms=delay_ms(options.get("delay")) or 0,
    )


async def schedule_declaration(
    clock: Clock, namespace: str, handler: Handler[..., Any]
) -> DeclareScheduleArgs:
    """The command by which a worker says which schedule a handler has, or that it has none."""
    submission = None
    if handler.schedule is not None:
        [submission] = await Submissions({}, namespace).creations(clock, handler, [None], {})
    return DeclareScheduleArgs(
        namespace=namespace,
        name=handler.kind,
        version=handler.version or 1,
        timing=handler.schedule,
        submission=submission,
    )
