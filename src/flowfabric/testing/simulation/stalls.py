"""Saying where handlers wait while they keep a simulation's clock from moving.

A future looks like work, even if only a later virtual time will resolve it. So a future in the application's
own code, beside a wait of ``Task``, fails the test once nothing has moved for a while and no task outside the
handlers could resolve it. Any other stall may be real input or output, and is only logged.
"""

import asyncio
import logging
import sysconfig
import time
from collections.abc import Iterable
from types import FrameType
from typing import Any, Final, NamedTuple

from flowfabric.reruns.awaits import frames_of, state_of
from flowfabric.reruns.branches import BranchingRun
from flowfabric.reruns.lifetimes.services import module_of
from flowfabric.testing.simulation.staying import BLOCKED
from flowfabric.util.libraries import library_folders
lazy from flowfabric.testing.simulation.crashes import SimulatedWorker

STALL_S: Final = 3.0
"""The real seconds between two looks at the handlers. It is a stall if none of their code has run between."""
TIMER_S: Final = 60.0
"""A timer that is due within so many real seconds is waited for, because it may end the stall."""

_LIBRARIES: Final = (sysconfig.get_path("stdlib"), *library_folders())

log = logging.getLogger("flowfabric.worker")


class _Place(NamedTuple):
    """The line of the application at which a task waits, and whether that line awaits a bare future."""

    line: str
    is_bare_future: bool


class StallWatch:
    """A watch over the handlers during one wait of the simulation."""

    def __init__(self) -> None:
        self._moves: dict[BranchingRun, int] = {}
        self._since = time.monotonic()
        self._has_warned = False

    def look(self, worker: SimulatedWorker) -> str | None:
        """Return the reason why the clock can never move, or None if it still may."""
        if time.monotonic() - self._since < STALL_S:
            return None
        moves, self._moves = self._moves, {run: run.moves for run in worker.runs()}
        self._since = time.monotonic()
        if not moves or moves != self._moves:
            return None
        places = {
            task: (run, _place_of(task, run))
            for run in moves
            for task in run.tasks()
            if run.state_of(task) not in BLOCKED
        }
        is_stuck = all(place.is_bare_future for _, place in places.values()) and not any(
            map(_may_move, moves)
        )
        for run, place in places.values():
            if is_stuck and run.waiting and not _has_busy_outsider(moves, run.package):
                return (
                    f"The clock cannot move, because {_name_of(run)} counts as running while it awaits a "
                    f"future at {place.line}. Between branches, use an asyncio.Event or an asyncio.Queue."
                )
        if not self._has_warned:
            self._has_warned = True
            lines = sorted({place.line for _, place in places.values()})
            log.warning(
                "the simulated clock is stopped while handlers are running: %s",
                ", ".join(lines or map(_name_of, moves)),
            )
        return None


def _name_of(run: BranchingRun) -> str:
    return str(getattr(run.function, "__qualname__", "a handler"))


def _may_move(run: BranchingRun) -> bool:
    """Return whether a thread or a timer may soon wake a handler."""
    gates: set[Any] = {branch.gate for branch in (run.root, *run.own_branches().values())}
    timers = [timer for gate in gates for timer in (gate.timers.pending.values() if gate else ())]
    return bool(run.running_threads) or any(timer.when() < run.loop.time() + TIMER_S for timer in timers)


def _has_busy_outsider(runs: Iterable[BranchingRun], package: str) -> bool:
    """Return whether a task of the application, such as a client's reader, is at work outside handlers."""
    for task in asyncio.all_tasks().difference([asyncio.current_task()], *(run.tasks() for run in runs)):
        frames = frames_of(task)
        is_ours = any(module_of(frame).startswith("flowfabric.") for frame in frames)
        if not is_ours and any(_is_application(frame, package) for frame in frames):
            state = state_of(task, lambda awaited: isinstance(awaited, asyncio.Task), lambda _: False)
            if state not in BLOCKED:
                return True
    return False


def _place_of(task: asyncio.Task[Any], run: BranchingRun) -> _Place:
    frames: list[FrameType] = []
    awaited: Any = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        frames.append(frame)
        awaited = awaited.cr_await
    futures: list[Any] = [getattr(task, "_fut_waiter", None)]
    while frames and frames[-1].f_code is asyncio.wait_for.__code__:
        futures.append(frames.pop().f_locals.get("fut"))
    for future in futures:
        futures += getattr(future, "_children", ())  # those of `gather`
    own = [frame for frame in frames if _is_application(frame, run.package)]
    if not own:
        return _Place(task.get_name(), is_bare_future=False)
    # A task that is no branch, a thread or a process may resolve a future in real time.
    is_resolved_elsewhere = any(
        not run.has_task(future) if isinstance(future, asyncio.Task) else "_chain_future" in repr(future)
        for future in futures
        if isinstance(future, asyncio.Future) and not future.done()
    )
    is_bare = own[-1] is frames[-1] and type(awaited).__name__ == "FutureIter" and not is_resolved_elsewhere
    return _Place(f"{own[-1].f_code.co_filename}:{own[-1].f_lineno}", is_bare)


def _is_application(frame: FrameType, package: str) -> bool:
    top = str(frame.f_globals.get("__name__")).partition(".")[0]
    return top == package or not (top == "flowfabric" or frame.f_code.co_filename.startswith(_LIBRARIES))
