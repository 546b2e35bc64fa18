"""The client's handles to schedules, and the commands that create and declare schedules."""

from collections.abc import AsyncIterator, Callable, Generator
from datetime import datetime
from typing import Any

import msgspec
from msgspec.structs import replace

from flowfabric.client.cron import Cron, Every, required_instant_ms, timing_of
from flowfabric.client.run_calls import Sender, send
from flowfabric.client.runs import Run
from flowfabric.client.submissions import Submissions, SubmitOptions
from flowfabric.contracts.base import Command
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
    ScheduleTiming,
    TriggerScheduleArgs,
)
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.cron import for_display, local_time
from flowfabric.core.policies import SUBMISSION_TIME_FIELDS
from flowfabric.core.projection import project
from flowfabric.handlers import Handler
from flowfabric.handlers.carried import CarriedVariables
from flowfabric.handlers.overlap import require_queued
from flowfabric.handlers.set_order import input_digest
from flowfabric.util.arguments import delay_ms, refusal, require
lazy from flowfabric.engine.interface import AnyEngine, Clock


class Omission(msgspec.Struct, frozen=True):
    """A series of consecutive scheduled times that were ``missed`` or ``skipped``, with the reason."""

    what: str
    count: int
    first_at: datetime
    last_at: datetime
    reason: str


class ScheduleView[R](msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of a schedule. Its times are in the schedule's time zone."""

    name: str
    kind: str
    when: str
    """The cron expression with its time zone, or the interval."""
    overlap: str
    catch_up: str
    jitter: float
    """The maximum delay added to the start of each run, in seconds."""
    declared: bool
    """Whether the schedule is declared in code, with a handler's ``schedule`` option."""
    paused: bool
    pause_reason: str
    next_at: datetime | None
    """The next scheduled time, or None while the schedule is paused."""
    upcoming: tuple[datetime, ...]
    missed: int
    skipped: int
    queued: int
    """The number of scheduled or backfilled runs that are waiting for an earlier run to end."""
    last_run: R | None
    omissions: tuple[Omission, ...]
    """The ten most recent series of missed or skipped times, newest first."""
    overrides: tuple[Override, ...] = ()
    """The settings that an operator has changed, with their declared values."""
    warning: str = ""
    """A warning about an unknown time zone or a probable mistake in the cron expression, if any."""


class Schedule:
    """A handle to a schedule, by name. Creating the handle does not query the store.

    Every method except ``delete`` raises ``ScheduleNotFound`` if the schedule does not exist. A ``reason`` is
    recorded in the operator log. In a handler, the calls are journalled, like the calls of a ``Run``.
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
        """Return a snapshot of the schedule: its next times, its last run, and missed or skipped times."""
        info = await self._execute(DescribeScheduleArgs(**self._named))
        return view_of(
            info, lambda run_id: self._submissions.run_of(self._engine, info.execution_kind, run_id)
        )

    async def pause(self, reason: str = "") -> None:
        """Stop submitting runs until ``resume`` is called.

        The schedule stays paused across deployments. Runs that are waiting for an earlier run are skipped.
        """
        await self._execute(PauseScheduleArgs(**self._named, reason=reason))

    async def resume(self, reason: str = "") -> None:
        """Resume the schedule from its next scheduled time. Runs missed during the pause are not made up."""
        await self._execute(ResumeScheduleArgs(**self._named, reason=reason))

    async def trigger(self, reason: str = "") -> Run[Any]:
        """Submit one run now, even if the schedule is paused or its previous run has not ended."""
        info = await self._execute(DescribeScheduleArgs(**self._named))
        run = await self._execute(TriggerScheduleArgs(**self._named, reason=reason))
        return self._submissions.run_of(self._engine, info.execution_kind, run.execution_id)

    async def backfill(self, start: datetime, end: datetime, reason: str = "") -> int:
        """Submit the past runs that were due between ``start`` and ``end`` (exclusive) but never ran.

        The runs are queued, and execute one after another.

        Returns:
            The number of runs that were queued.

        Raises:
            InvalidInput: a datetime is naive, or more than 10,000 runs would be queued.
        """
        start_ms, end_ms = required_instant_ms(start, "start"), required_instant_ms(end, "end")
        command = BackfillScheduleArgs(**self._named, start=start_ms, end=end_ms, reason=reason)
        return (await self._execute(command)).count

    async def change(self, when: Cron | Every, reason: str = "") -> None:
        """Change the schedule's timing to ``when``. Options that ``when`` omits, such as ``tz``, are kept.

        Each value that differs from the declared value is stored as an operator's override.
        """
        timing, keep = timing_of(when), when._omitted  # noqa: SLF001
        await self._execute(ChangeScheduleArgs(**self._named, timing=timing, reason=reason, keep=keep))

    async def remove_overrides(self, *settings: str, reason: str = "") -> tuple[Override, ...]:
        """Restore the declared timing, and return the removed overrides. A paused schedule stays paused.

        Args:
            settings: any of ``when``, ``overlap``, ``catch_up`` and ``jitter_ms``. Defaults to all of them.
            reason: the reason to record in the operator log.

        Raises:
            InvalidInput: a setting is unknown.
        """
        command = RemoveScheduleOverridesArgs(**self._named, settings=settings, reason=reason)
        return (await self._execute(command)).removed

    async def delete(self, reason: str = "") -> None:
        """Delete the schedule if it exists.

        A schedule that is declared in code is created again the next time that code starts.
        """
        await self._execute(DeleteScheduleArgs(**self._named, reason=reason))

    async def _execute[R](self, command: Command[R]) -> R:
        name = "schedule", self.name, type(command).__name__.removesuffix("ScheduleArgs").lower()
        return await send(Sender(self._engine, self._submissions.namespace), name, command)


class Schedules:
    """The schedules of a namespace, ordered by name.

    ``async for`` reads page by page; ``await`` returns a list.
    """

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
    """Yield every schedule of a namespace."""
    cursor: str | None = ""
    while cursor is not None:
        page = await engine.execute(ListSchedulesArgs(cursor=cursor), namespace=namespace)
        for info in page.schedules:
            yield info
        cursor = page.next_cursor


def view_of[R](info: ScheduleInfo, run_of: Callable[[str], R]) -> ScheduleView[R]:
    """Convert a stored schedule to a ``ScheduleView``.

    ``run_of`` is a function that turns an execution id into the ``Run`` for the view's ``last_run``.
    """
    timing, shown = info.timing, for_display(info.timing)
    upcoming = tuple(local_time(shown, at) for at in info.upcoming)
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
                omission.what,
                omission.count,
                local_time(shown, omission.first_at),
                local_time(shown, omission.last_at),
                omission.reason,
            )
            for omission in info.omissions
        ),
    )


async def schedule_creation(
    clock: Clock,
    namespace: str,
    name: str,
    when: Cron | Every | ScheduleTiming,
    *,
    handler: Handler[..., Any] | str,
    value: Any,
    options: SubmitOptions,
    carried: CarriedVariables | None = None,
) -> CreateScheduleArgs:
    """Return the command that creates a schedule. The scheduled runs do not join the creator's trace.

    Raises:
        InvalidInput, TypeError, Unencodable: as for a submission, or an option applies only to a single
        execution.
    """
    for option in ("execution_id", "idempotency_key", "deadline"):
        if options.get(option):
            raise refusal(
                option, options.get(option), "absent: a schedule submits many executions", rule_is="condition"
            )
    if isinstance(delay := options.get("delay"), datetime):
        raise refusal("delay", delay, "seconds or a timedelta: a schedule submits many executions")
    require_queued(options.get("overlap"), "for a schedule, whose own rule is Cron(..., overlap=...)")
    submissions = Submissions({}, namespace, variables=carried)
    [submission] = await submissions.creations(clock, handler, [value], {**options, "delay": None})
    given = {*(options.get("tags") or ()), TENANT_TAG}
    from_context = sorted(submission.tags.keys() - given)
    submission = replace(
        submission,
        carried_tags=tuple(from_context),
        uncompared_tags=tuple(tag for tag in from_context if tag in submission.uncompared_tags),
        call_digests=(input_digest(submission, value),),
        places=options.get("places"),  # Each run takes the handler's number from its declaration.
    )
    return CreateScheduleArgs(
        namespace=namespace,
        name=name,
        timing=when if isinstance(when, ScheduleTiming) else timing_of(when),
        submission=submission,
        delay_ms=delay_ms(delay) or 0,
        inherited=_inherited(options),
        has_lock_function=not isinstance(handler, str) and handler.computes_lock,
    )


def _inherited(options: SubmitOptions) -> tuple[str, ...]:
    """Return the parts of a submission that its options leave to the handler."""
    given = {
        "lane_id": options.get("lane") or None,
        "priority": options.get("priority"),
        "quota_key": options.get("quota_key"),
        "budget_ids": options.get("budgets"),
        "quota_policy_id": options.get("quota") or None,
        "on_failure": options.get("on_failure"),
    }
    # A policy's own priority does not count: as in any submission, it applies only if the handler has none.
    policy = options.get("policy")
    in_policy = {name for name in SUBMISSION_TIME_FIELDS if getattr(policy, name, None) is not None}
    return tuple(
        name
        for name in ("lane_id", "priority", "quota_key", *SUBMISSION_TIME_FIELDS)
        if given.get(name) is None and name not in in_policy
    )


async def schedule_declaration(
    clock: Clock, namespace: str, handler: Handler[..., Any]
) -> DeclareScheduleArgs:
    """Return the command with which a worker declares a handler's schedule.

    For a handler without a schedule, the command declares that there is no schedule.
    """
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
