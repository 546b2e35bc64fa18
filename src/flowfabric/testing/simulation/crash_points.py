"""Running a handler once for each point at which its worker can crash.

A step that raises has crash points only after its error is recorded. A place with ``flowfabric`` in its name
is one of the engine's own journal entries, and ``(#2)`` marks the second use of a name.
"""

import re
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final, overload

from flowfabric import errors, sync
from flowfabric.app import FlowFabric
from flowfabric.client.sync.portal import Each
from flowfabric.contracts.base import Command
from flowfabric.contracts.journal import RecordStepArgs
from flowfabric.core.journal.roles import Role
from flowfabric.handlers import Handler, Target
from flowfabric.testing.simulation.runner import Simulation, Stuck
lazy from flowfabric._typing import Arguments, Input, NeedsNoInput, TakesInput, TakesTaskAndInput

# ruff: noqa: SLF001 - this module is part of the simulation


UNDISTURBED: Final = "undisturbed"
_VARYING: Final = re.compile(
    r"(\{fp:\d+\}:)?[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?:(?<=order )|(?<=order timer ))[0-9a-f]{16}"
)
"""The ids in the names of the engine's own entries, which differ between simulations."""


@dataclass(frozen=True)
class Crash:
    """The outcome of a run whose worker crashed once.

    Attributes:
        place: the crash point, which includes the step's name; ``undisturbed`` for the run without a crash.
        result: the value that ``run.result()`` returned, or the error that it raised.
    """

    place: str
    result: Any


@overload
def crash_at_each_step(
    ff: FlowFabric,
    handler: NeedsNoInput[Any],
    input: None = None,
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = ...,
) -> AsyncIterator[Crash]: ...


@overload
def crash_at_each_step[In](
    ff: FlowFabric,
    handler: TakesTaskAndInput[In, Any],
    input: Input[In],
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = ...,
) -> AsyncIterator[Crash]: ...


@overload
def crash_at_each_step[In](
    ff: FlowFabric,
    handler: TakesInput[In, Any],
    input: Input[In],
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = ...,
) -> AsyncIterator[Crash]: ...


@overload
def crash_at_each_step(
    ff: FlowFabric,
    handler: Handler[..., Any],
    input: Arguments,
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = ...,
) -> AsyncIterator[Crash]: ...


@overload
def crash_at_each_step(
    ff: FlowFabric,
    handler: str,
    input: Any = None,
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = ...,
) -> AsyncIterator[Crash]: ...


@overload
def crash_at_each_step(
    ff: sync.FlowFabric,
    handler: NeedsNoInput[Any],
    input: None = None,
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = ...,
) -> Iterator[Crash]: ...


@overload
def crash_at_each_step[In](
    ff: sync.FlowFabric,
    handler: TakesTaskAndInput[In, Any],
    input: Input[In],
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = ...,
) -> Iterator[Crash]: ...


@overload
def crash_at_each_step[In](
    ff: sync.FlowFabric,
    handler: TakesInput[In, Any],
    input: Input[In],
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = ...,
) -> Iterator[Crash]: ...


@overload
def crash_at_each_step(
    ff: sync.FlowFabric,
    handler: Handler[..., Any],
    input: Arguments,
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = ...,
) -> Iterator[Crash]: ...


@overload
def crash_at_each_step(
    ff: sync.FlowFabric,
    handler: str,
    input: Any = None,
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = ...,
) -> Iterator[Crash]: ...


def crash_at_each_step(  # type: ignore[misc]
    ff: FlowFabric | sync.FlowFabric,
    handler: Target[Any] | str,
    input: Any = None,  # noqa: A002 - the name that users know from `submit`
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = "memory://",
) -> AsyncIterator[Crash] | Iterator[Crash]:
    """Run a handler without a crash, then once for each point at which its worker can crash.

    The crash points lie between each step's effect and its journal entry, and after each journal entry,
    including those of children. Each run gets its own simulation, which ends before your loop body runs.

    Args:
        ff: your app. Iterate with ``for`` for a ``flowfabric.sync`` app, otherwise with ``async for``.
        handler: the handler or handler name to submit.
        input: the handler's input.
        answers: see ``Simulation.answers``.
        now: see ``simulate``.
        url: see ``simulate``.

    Raises:
        Stuck: a run can never finish.
    """
    app = ff._app if isinstance(ff, sync.FlowFabric) else ff
    start = now or datetime.now(UTC).replace(microsecond=0)

    async def run_once(target: str) -> tuple[Crash, list[str]]:
        points: list[str] = []
        seen: Counter[str] = Counter()

        def on_command(command: Command[Any], is_done: bool) -> None:  # noqa: FBT001 - a callback
            if (point := _crash_point(command, is_done=is_done)) is not None:
                if getattr(command, "role", "") != Role.STEP or "ff." in point:
                    point = _VARYING.sub("…", point)
                seen[point] += 1
                points.append(point if seen[point] == 1 else f"{point} (#{seen[point]})")
                if points[-1] == target:
                    _ = sim._kill()

        async with Simulation(app, now=start, url=url) as sim:
            sim.answers.update(answers or {})
            sim._activity.on_worker_command = on_command
            run = await app.submit(handler, input)
            try:
                result = await run.result()
            except (errors.RunFailed, errors.RunCancelled, errors.RunExpired) as error:
                result = error
            except Stuck as stuck:
                raise Stuck(f"{stuck} Crash point: {target}.") from None
            await sim.settle()
        label = target if target in (UNDISTURBED, *points) else f"not reached: {target}"
        return Crash(label, result), points

    async def run_all() -> AsyncIterator[Crash]:
        undisturbed, points = await run_once(UNDISTURBED)
        yield undisturbed
        for point in points:
            crash, _ = await run_once(point)
            yield crash

    return _iterate_sync(ff, run_all()) if isinstance(ff, sync.FlowFabric) else run_all()


def _crash_point(command: Command[Any], *, is_done: bool) -> str | None:
    """Return the name of the crash point at this command, or None if the command writes no journal entry."""
    if not is_done:
        if isinstance(command, RecordStepArgs) and command.took_ms is not None:
            return f"in {command.name!r}, before its record"
        return None
    entry = getattr(command, "sleep", None) or command
    name = getattr(entry, "name" if hasattr(entry, "ordinal") else "journal_name", None)
    return f"behind the record of {name!r}" if name else None


def _iterate_sync(ff: sync.FlowFabric, crashes: AsyncIterator[Crash]) -> Iterator[Crash]:
    ff._portal.open()
    try:
        with Each(ff._portal, crashes) as each:
            yield from each
    finally:
        ff._portal.close()
