"""Running a handler once for each place at which its worker can die."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, overload

from flowfabric import errors, sync
from flowfabric.client.sync.portal import Each
from flowfabric.contracts.journal import RecordStepArgs
from flowfabric.testing.simulation.runner import Simulation, Stuck

if TYPE_CHECKING:
    from flowfabric.app import FlowFabric
    from flowfabric.contracts.base import Command
    from flowfabric.handlers import Handler

# ruff: noqa: SLF001 - this is a part of the simulation

UNDISTURBED: Final = "undisturbed"


@dataclass(frozen=True)
class Crash:
    """What has come of one execution whose worker died once.

    Attributes:
        place: where it died, with the name of the step; ``undisturbed`` if it did not.
        result: what ``run.result()`` has returned, or the error that it has raised.
    """

    place: str
    result: Any


@overload
def crash_at_each_step(
    ff: FlowFabric,
    handler: Handler[..., Any] | str,
    input: Any = None,
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = ...,
) -> AsyncIterator[Crash]: ...


@overload
def crash_at_each_step(
    ff: sync.FlowFabric,
    handler: Handler[..., Any] | str,
    input: Any = None,
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = ...,
) -> Iterator[Crash]: ...


def crash_at_each_step(
    ff: FlowFabric | sync.FlowFabric,
    handler: Handler[..., Any] | str,
    input: Any = None,  # noqa: A002 - the word users know
    *,
    answers: Mapping[str, Any] | None = None,
    now: datetime | None = None,
    url: str = "memory://",
) -> AsyncIterator[Crash] | Iterator[Crash]:
    """Run a handler undisturbed, then once for each place at which its worker can die.

    The places are between the effect of each step and its record, and behind each record, also in children.
    Each execution has a simulation of its own, which has ended when the body of your loop runs.

    Args:
        ff: your app; iterate with ``for`` if it is one of ``flowfabric.sync``, else with ``async for``.
        handler: what is submitted.
        input: what it is submitted with.
        answers: see ``Simulation.answers``.
        now: see ``simulate``.
        url: see ``simulate``.

    Raises:
        Stuck: an execution never ends.
    """
    app = ff._app if isinstance(ff, sync.FlowFabric) else ff
    start = now or datetime.now(UTC).replace(microsecond=0)

    async def live(fatal_place: str) -> tuple[Crash, list[str]]:
        places: list[str] = []
        seen: Counter[str] = Counter()

        def pass_by(command: Command[Any], is_done: bool) -> None:  # noqa: FBT001 - a callback
            if (place := _place_of(command, is_done=is_done)) is not None:
                seen[place] += 1
                places.append(place if seen[place] == 1 else f"{place} (#{seen[place]})")
                if places[-1] == fatal_place:
                    _ = sim._kill()

        async with Simulation(app, now=start, url=url) as sim:
            sim.answers.update(answers or {})
            sim._activity.on_worker_command = pass_by
            run = await app.submit(handler, input)
            try:
                result = await run.result()
            except (errors.RunFailed, errors.RunCancelled, errors.RunExpired) as error:
                result = error
            except Stuck as stuck:
                raise Stuck(f"{stuck} Crash: {fatal_place}.") from None
            await sim.settle()
        place = fatal_place if fatal_place in (UNDISTURBED, *places) else f"not reached: {fatal_place}"
        return Crash(place, result), places

    async def lives() -> AsyncIterator[Crash]:
        undisturbed, places = await live(UNDISTURBED)
        yield undisturbed
        for place in places:
            crash, _ = await live(place)
            yield crash

    return _blocking(ff, lives()) if isinstance(ff, sync.FlowFabric) else lives()


def _place_of(command: Command[Any], *, is_done: bool) -> str | None:
    """Where a worker is that sends this command, if the command writes to a journal."""
    if not is_done:
        if isinstance(command, RecordStepArgs) and command.took_ms is not None:
            return f"in {command.name!r}, before its record"
        return None
    name = getattr(command, "name" if hasattr(command, "ordinal") else "journal_name", None)
    return f"behind the record of {name!r}" if name else None


def _blocking(ff: sync.FlowFabric, crashes: AsyncIterator[Crash]) -> Iterator[Crash]:
    ff._portal.open()
    try:
        with Each(ff._portal, crashes) as each:
            yield from each
    finally:
        ff._portal.close()
