"""Detecting code that blocks a worker's event loop, logging its location, and renewing leases meanwhile.

A blocked event loop cannot renew leases, so another worker would take over the execution, block at the same
point, and so on. To prevent this, a thread checks that the loop is still running. If the loop is blocked, the
thread opens a second connection to the store in its own event loop, and renews the leases until the worker's
loop recovers. It does the same, without a warning, while a renewal waits for the store: only the worker's own
connection may be silent.

The thread gives up after 15 minutes. Code that blocks for longer is probably stuck, and so is every other
execution that this worker holds.
"""

import asyncio
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from itertools import pairwise, takewhile
from pathlib import Path
from types import FrameType
from typing import Any, Final

from flowfabric.task.calls.tries import step_on_stack
from flowfabric.util.user_warnings import WarningLog, current_log, warn
from flowfabric.util.warning_codes import Code
from flowfabric.worker.heartbeat import Heartbeat, renew
from flowfabric.worker.release import is_installed
lazy from flowfabric.engine.interface import AnyEngine

log = logging.getLogger("flowfabric.worker")

BLOCKED_S: Final = 2.0
"""How long the event loop must be blocked before a warning is logged."""
CHECKS: Final = 4
"""The number of checks that the watchdog thread makes per ``BLOCKED_S``."""
RENEWED_S_MAX: Final = 900.0
"""How long the watchdog keeps renewing the leases of a worker whose event loop is blocked."""
FRAMES_SHOWN: Final = 6
"""The number of stack frames in the warning, innermost last."""
_OWN_FOLDER: Final = f"{Path(__file__).parents[1]}{os.sep}"
_LOOP_FILES: Final = (asyncio.events.__file__, asyncio.runners.__file__)
"""The files of the frames that run a callback of the event loop: that of asyncio, or any other."""

type OpenEngine = Callable[[], AbstractAsyncContextManager[AnyEngine]]


class Watchdog:
    """Watches the event loop in which it is started.

    Args:
        heartbeat: the heartbeat that runs in that loop.
        namespace: the namespace of the leases.
        open_engine: opens the store again for another event loop; None if the store does not support that.
    """

    def __init__(self, heartbeat: Heartbeat, namespace: str, open_engine: OpenEngine | None) -> None:
        self._heartbeat = heartbeat
        self._namespace = namespace
        self._open_engine = open_engine
        self._stopped = threading.Event()
        self._blocked_s = min(BLOCKED_S, heartbeat.period_s)

    def start(self) -> None:
        loop, thread_id = asyncio.get_running_loop(), threading.get_ident()
        watching = threading.Thread(
            target=self._watch, args=(loop, thread_id, current_log()), name="flowfabric watchdog", daemon=True
        )
        watching.start()

    def stop(self) -> None:
        self._stopped.set()

    def _watch(self, loop: asyncio.AbstractEventLoop, thread_id: int, warnings: WarningLog) -> None:
        # Count failed checks instead of measuring elapsed time, so that a pause of the whole process is not
        # mistaken for a blocked event loop.
        beat_at, checks, answered = 0.0, 0, threading.Event()
        while not self._stopped.wait(self._blocked_s / CHECKS):
            checks = checks + 1 if self._is_blocked(beat_at) else 0
            beat_at = self._heartbeat.beat_at
            if checks == CHECKS - 1:
                # The heartbeat also pauses while it waits for the store, so ask the loop itself.
                answered = threading.Event()
                with suppress(RuntimeError):  # The loop is closed.
                    loop.call_soon_threadsafe(answered.set)
            if checks < CHECKS:
                continue
            if answered.is_set():
                asyncio.run(self._keep_leases(beat_at, logging.DEBUG))
                continue
            frame = sys._current_frames().get(thread_id)  # noqa: SLF001 - the only way to see another thread
            stack = traceback.extract_stack(frame)
            culprit = _describe_blocker(frame, asyncio.current_task(loop), self._heartbeat)
            del frame  # It would keep the handler's variables alive.
            if not self._is_blocked(beat_at):  # The loop recovered before its stack was captured.
                continue
            own = _users_frame(stack)
            with warnings.applied():
                warn(
                    log,
                    Code.LOOP_BLOCKED,
                    f"{_shown(own)} blocks the event loop, which stalls all other work on this worker. "
                    f"It runs in {culprit}, at {' > '.join(map(_shown, stack[-FRAMES_SHOWN:]))}",
                    "Use `await`, or call slow functions with asyncio.to_thread",
                    place=f"{own.name} {own.filename}",
                )
            asyncio.run(self._keep_leases(beat_at, logging.WARNING))
            log.warning("the event loop was blocked for %.1f s", time.monotonic() - beat_at)

    def _is_blocked(self, beat_at: float) -> bool:
        return self._heartbeat.beat_at == beat_at and not self._stopped.is_set()

    async def _keep_leases(self, beat_at: float, level: int) -> None:
        """Renew leases from this thread until the heartbeat runs again, and log failures at ``level``."""
        heartbeat = self._heartbeat
        while self._is_blocked(beat_at):
            await asyncio.sleep(heartbeat.beat_s)
            if self._open_engine is None or not heartbeat.due() or time.monotonic() - beat_at > RENEWED_S_MAX:
                continue
            try:
                async with self._open_engine() as engine:
                    while self._is_blocked(beat_at) and time.monotonic() - beat_at < RENEWED_S_MAX:
                        await renew(engine, self._namespace, heartbeat.due())
                        await asyncio.sleep(heartbeat.beat_s)
            except Exception as error:  # noqa: BLE001 - the store may recover in a moment
                log.log(level, "the watchdog could not renew leases, trying again: %r", error)


def _describe_blocker(frame: FrameType | None, task: asyncio.Task[Any] | None, heartbeat: Heartbeat) -> str:
    """Describe the step, handler or task that a blocked event loop is running."""
    if step := step_on_stack(frame):
        return step
    for lease in heartbeat.held():
        if lease.task is task and task is not None:
            return f"the handler {lease.claim.execution_kind!r} of {lease.claim.execution_id}"
    return "a callback" if task is None else f"the asyncio task {task.get_name()!r}"


def _users_frame(stack: traceback.StackSummary) -> traceback.FrameSummary:
    """Return the innermost frame of the user's own code in the loop's current callback.

    If the application is itself installed like a library, return the function that FlowFabric has called.
    """
    lines = list(takewhile(lambda line: line.filename not in _LOOP_FILES, reversed(stack)))
    is_own = [line.filename.startswith(_OWN_FOLDER) for line in lines]
    for line, own in zip(lines, is_own, strict=True):
        if not (own or line.filename.startswith("<frozen") or is_installed(line.filename)):
            return line
    called = (
        line for line, (own, by_own) in zip(lines, pairwise(is_own), strict=False) if by_own and not own
    )
    return next(called, stack[-1])


def _shown(line: traceback.FrameSummary) -> str:
    return f"{line.name} ({line.filename}:{line.lineno})"
