"""The asyncio tasks and threads of one run of a handler, and which of them are at work.

A handler may leave its worker when all that is left to do is to wait for ``task``. Python does not tell
what a task waits for, so what it awaits is looked at: the other tasks of the handler are judged by
themselves, and whatever is neither one of them nor a call of ``task`` counts as work.
"""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Coroutine, Iterator


STILL_TURNS: Final = 4
"""After so many turns of the event loop in which no branch has moved, none will by itself. What a branch
does next takes it one or two turns, as from its end to whoever gathers it."""
TURNS_MAX: Final = 1_000
"""A branch that does nothing but to give way to others is not waited for any longer."""

THREADS_S: Final = 0.05
"""For so long no thread of a plain handler may have made a call: nobody sees their turns."""
LEND_S: Final = 0.1
"""How often it is looked whether a handler that waits for other executions is still at work otherwise."""
STEPS_S: Final = 300.0
"""How long steps may take to end once their handler has failed."""
LOOK_S: Final = 1.0

_JOINS: Final = frozenset(
    {"_wait", "_wait_for_one", "__aexit__", "_aexit", *(("wait_for",) if sys.version_info < (3, 12) else ())}
)
"""The functions of asyncio that wait for tasks: ``wait``, ``as_completed``, ``TaskGroup``, ``wait_for``."""


class WorkerSlot(Protocol):
    """The place that a handler takes on its worker."""

    def lend(self) -> None:
        """Let other handlers have it."""

    async def take_back(self) -> None:
        """Wait for it, to go on."""


class Participant(Protocol):
    """What a run has to know of a ``Branch``."""

    caller: object
    is_in_step: bool
    is_member: bool


class NoSlot:
    """Stands in for the slot of a handler that is called without a worker."""

    def lend(self) -> None:
        """There is nothing to lend."""

    async def take_back(self) -> None:
        """There is nothing to wait for."""


class Join(asyncio.Future[None]):
    """What a task awaits while other tasks or threads of the handler work for it. That is no work itself."""

    def wake(self) -> None:
        """One of them has ended."""
        if not self.done():
            self.set_result(None)


class Counts(dict[object, int]):
    """A ``Counter`` without the cost of making one."""

    __slots__ = ()

    def __missing__(self, key: object) -> int:
        return 0

    def subtract(self, key: object) -> None:
        """Count one less. A key that reaches 0 goes."""
        self[key] -= 1
        if not self[key]:
            del self[key]


class HandlerRun:
    """Who takes part in one run of a handler.

    Args:
        slot: the place that it takes on its worker.
        task: the asyncio task that runs the handler, or waits for its thread; the current one when absent.

    Attributes:
        caller: who makes the handler's own calls: that task, or the number of the thread.
        has_branches: whether anybody else has taken part.
        waiting: all who wait for ``task`` at the moment, as callers.
        awaiting_others: all who wait for other executions.
        threads: the branches that run in threads which ``task`` has started.
        moves: grows whenever a branch goes on.
        changed: set when a branch has ended; None until somebody waits for that.
        is_over: whether the handler has ended.
        has_left: whether it was ended because its execution waits.
    """

    def __init__(self, slot: WorkerSlot, task: asyncio.Task[Any] | None = None) -> None:
        task = task or asyncio.current_task()
        assert task is not None
        self.task: asyncio.Task[Any] = task
        self.caller: object = task
        self.loop = task.get_loop()
        self.has_branches = False
        self.waiting = Counts()
        self.awaiting_others = Counts()
        self.threads: set[Participant] = set()
        self.moves = 0
        self.changed: asyncio.Event | None = None
        self.is_over = False
        self.has_left = False
        self._slot = slot
        self._lending: asyncio.Task[None] | None = None
        self._branches: dict[asyncio.Task[Any], Participant] = {}
        self._steps = Counts()
        """How many steps, one in the other, each caller is in."""

    def add(self, task: asyncio.Task[Any], branch: Participant) -> None:
        """A branch has begun to run."""
        self._branches[task] = branch

    def remove(self, task: asyncio.Task[Any]) -> None:
        """A branch has ended."""
        self._branches.pop(task, None)
        self.notify()

    def notify(self) -> None:
        """Wake whoever waits for a change in who is at work."""
        if self.changed is not None:
            self.changed.set()

    @contextmanager
    def in_step(self, caller: object) -> Iterator[None]:
        """The caller runs a step."""
        self._steps[caller] += 1
        try:
            yield
        finally:
            self._steps.subtract(caller)
            if (self.has_branches or self.is_over) and not self.loop.is_closed():
                self.loop.call_soon_threadsafe(self.notify)  # a plain handler's steps run in threads

    async def settle(self) -> None:
        """Let all branches go on for as long as they do so by themselves."""
        pause_s = 0.0 if self.caller is self.task else THREADS_S
        still = 0
        for _ in range(TURNS_MAX):
            moves = self.moves
            await asyncio.sleep(pause_s)
            still = still + 1 if moves == self.moves else 0
            if still == STILL_TURNS or (still and pause_s):
                return

    def is_branch(self, caller: object) -> bool:
        """Whether a caller is an asyncio task that the handler has begun."""
        return self.caller is self.task and caller is not self.task

    def leave(self) -> None:
        """End the handler where it is, unless one of its own calls has waited and ends it."""
        if not self.is_over and not self.waiting[self.caller]:
            self.has_left = True
            self.task.cancel()

    async def end(self, *, stop_s: float = 0.0) -> None:
        """Begin nothing more, and wait until the steps that have begun are on record.

        The next attempt would do them again while they run. Only if the handler was cancelled, with its
        lease or its time gone, they are cancelled too. A step that waits for something that the handler
        does not do any more is not waited for without end.

        Args:
            stop_s: how long to wait for steps that are cancelled; those in threads do not notice it.
        """
        self.is_over = True
        if self.task.cancelling():
            for task in self._in_steps():
                task.cancel()
        until = time.monotonic() + (stop_s if self.task.cancelling() else STEPS_S)
        while self.steps_at_work() and time.monotonic() < until:
            self.changed = self.changed or asyncio.Event()
            self.changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S):
                    await self.changed.wait()

    async def lend_slot(self, caller: object) -> None:
        """Somebody begins to wait for another execution, which may need this handler's slot."""
        self.awaiting_others[caller] += 1
        if self.needs_slot():
            self._lend_when_idle()
        else:
            self._slot.lend()

    async def take_slot_back(self, caller: object) -> None:
        """That execution has ended, so somebody goes on."""
        self.awaiting_others.subtract(caller)
        await self.keep_slot()

    async def keep_slot(self) -> None:
        """Somebody goes on, while others may still wait for executions."""
        await self._slot.take_back()
        if self.awaiting_others:
            self._lend_when_idle()

    def _lend_when_idle(self) -> None:
        if self._lending is None or self._lending.done():
            self._lending = asyncio.create_task(self._lend_later(), name="flowfabric slot")

    async def _lend_later(self) -> None:
        """Lend the slot once nobody is at work any more."""
        await self.settle()
        while self.awaiting_others and self.needs_slot():  # noqa: ASYNC110 - nothing tells of all that ends it
            await asyncio.sleep(LEND_S)
        if self.awaiting_others:
            self._slot.lend()

    async def in_own_loop(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Carry something out where the worker runs; a plain handler waits in another event loop."""
        if asyncio.get_running_loop() is self.loop:
            await coroutine
        else:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, self.loop))

    def _in_steps(self) -> list[asyncio.Task[Any]]:
        """The branches that run a step, a part of one, or a member of a group."""
        return [
            task
            for task, branch in self._branches.items()
            if self._steps[task] or branch.is_in_step or branch.is_member
        ]

    def needs_slot(self) -> bool:
        """Whether the handler or a step is at work, and not only waits for something.

        What other branches do outside of steps is not asked for: they may run for ever.
        """
        own = [self.task] if self.caller is self.task else []
        return self.steps_at_work(lending=True) or any(self._is_at_work(task, lending=True) for task in own)

    def steps_at_work(self, *, lending: bool = False) -> bool:
        """Whether a step is under way that does not wait for ``task`` itself.

        Args:
            lending: take waiting for other executions for waiting as well.
        """
        threads = [branch.caller for branch in self.threads]
        threads += [caller for caller in list(self._steps) if isinstance(caller, int)]
        if not all(self._waits(thread, lending=lending) for thread in threads):
            return True
        own = [self.task] if self._steps[self.task] else []
        return any(self._is_at_work(task, lending=lending) for task in own + self._in_steps())

    def branches_at_work(self) -> bool:
        """Whether anybody is at work besides the task that runs the handler."""
        return self.steps_at_work() or any(map(self._is_at_work, self._branches))

    def is_at_work(self, caller: object) -> bool:
        """Whether a caller is an asyncio task that does more than to wait for the handler's other tasks."""
        return isinstance(caller, asyncio.Task) and self._is_at_work(caller)

    def others_at_work(self) -> list[str]:
        """The functions of branches that do anything else, and that the handler has to wait for.

        While it waits itself, none of them can change that.
        """
        if self.waiting[self.caller] or self.caller is not self.task:
            return []
        at_work = [task for task in (self.task, *self._branches) if self._is_at_work(task)]
        return [getattr(task.get_coro(), "__qualname__", "a task") for task in at_work]

    def _waits(self, caller: object, *, lending: bool) -> bool:
        return bool(self.waiting[caller] or (lending and self.awaiting_others[caller]))

    def _is_at_work(self, task: asyncio.Task[Any], *, lending: bool = False) -> bool:
        awaited: Any = getattr(task, "_fut_waiter", None)
        if self._waits(task, lending=lending) or task.done():
            return False
        if awaited is None or awaited.done():
            return True
        gathered = getattr(awaited, "_children", (awaited,) if isinstance(awaited, asyncio.Task) else None)
        if gathered is None:
            return not (isinstance(awaited, Join) or _joins(task))
        return not all(
            one.done() or one in self._branches or self._waits(one, lending=lending) for one in gathered
        )


async def give_way() -> None:
    """Let the tasks that have just been woken go on, and those that they wake."""
    for _ in range(STILL_TURNS):
        await asyncio.sleep(0)


def _joins(task: asyncio.Task[Any]) -> bool:
    """Whether a task is in a function of asyncio that waits for other tasks."""
    inner: Any = task.get_coro()
    last_two: tuple[Any, ...] = ()
    while hasattr(inner, "cr_code"):
        last_two = (*last_two[-1:], inner)
        inner = inner.cr_await
    return any(
        found.cr_code.co_name in _JOINS and found.cr_frame.f_globals["__name__"].startswith("asyncio.")
        for found in last_two
    )
