"""The asyncio tasks and threads of one run of a handler, and which of them are at work.

A handler may leave its worker when all that is left to do is to wait for ``task``. Each of its tasks is
judged by what it awaits: anything but a call of ``task`` or another task of the handler counts as work.
"""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final, Protocol

from flowfabric.handlers.awaits import (
    Framework,
    State,
    awaited_lock,
    held_locks,
    state_of,
    waits_for_framework,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Iterator


STILL_TURNS: Final = 2
"""After so many turns of the event loop in which the handler has scheduled no callback, it is at rest."""
TURNS_MAX: Final = 1_000
"""A branch that does nothing but yield to the event loop is not waited for any longer."""

THREADS_S: Final = 0.05
"""How long the threads of a handler's own pool get to make their next call: their start cannot be seen."""
LEND_S: Final = 0.1
"""How often a handler that waits for other executions is checked for other work."""
GRACE_S: Final = 30.0
"""How long the running steps of a failed group, and the tasks of a failed step, may take to end."""
STEPS_S: Final = 300.0
"""How long steps may take to end once their handler has failed."""
LOOK_S: Final = 1.0


class WorkerSlot(Protocol):
    """The place that a handler takes on its worker."""

    def lend(self) -> None:
        """Let other handlers have it."""

    async def take_back(self) -> None:
        """Wait for it, to go on."""

    def keep_for(self, threads: set[object]) -> None:
        """Keep it after the handler's end, for as long as this set of threads is not empty."""

    def thread_ended(self) -> None:
        """A thread has left that set."""


class Participant(Protocol):
    """What a run has to know of a ``Branch``."""

    caller: object
    path: str
    is_in_step: bool
    is_member: bool

    @property
    def is_frameworks(self) -> bool:
        """Whether a framework has begun it for itself."""

    @property
    def gate(self) -> object:
        """The same for all branches of one step."""

    @property
    def scopes(self) -> tuple[object, ...]:
        """The members of groups and the tries of steps that it runs in."""


class NoSlot:
    """Stands in for the slot of a handler that is called without a worker."""

    def lend(self) -> None:
        """There is nothing to lend."""

    async def take_back(self) -> None:
        """There is nothing to wait for."""

    def keep_for(self, threads: set[object]) -> None:
        """There is nothing to keep."""

    def thread_ended(self) -> None:
        """There is nothing to free."""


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
        running_threads: the set for that attribute, if the caller looks at it after the handler's end.

    Attributes:
        caller: who makes the handler's own calls: that task, or the number of the thread.
        package: the top-level package of the handler's function.
        salt: sets the hashes of its tasks apart from those of other executions.
        has_old_names: whether its journal names branches as store formats 1 and 2 did.
        framework: tells the modules of the framework that the handler has entered, if it has.
        has_pool_threads: whether a thread that the handler has started itself has made a call.
        has_lent: whether its slot is lent while it stays on the worker for its waits.
        waiting: all who wait for ``task`` at the moment, as callers, and the gates that they are behind.
        awaiting_others: all who wait on the worker for other executions.
        threads: the branches that run in threads which ``task`` has started, and that the handler stays for.
        running_threads: a token for each thread that runs its code, also where nothing waits for it any more.
        moves: how many callbacks its code has scheduled.
        changed: set when a branch has ended; None until somebody waits for that.
        is_over: whether the handler has ended.
        has_left: whether it was ended because its execution waits.
        run_calls: the ``RunCalls`` that journals its calls to other runs; None if no journal needs them.
    """

    package = ""
    salt = moves = 0
    has_old_names = has_pool_threads = has_lent = is_over = has_left = False
    framework: Framework | None = None
    changed: asyncio.Event | None = None
    run_calls: Any = None
    _lending: asyncio.Task[None] | None = None

    def __init__(
        self,
        slot: WorkerSlot,
        task: asyncio.Task[Any] | None = None,
        running_threads: set[object] | None = None,
    ) -> None:
        task = task or asyncio.current_task()
        assert task is not None
        self.task: asyncio.Task[Any] = task
        self.caller: object = task
        self.loop = task.get_loop()
        self.waiting = Counts()
        self.awaiting_others = Counts()
        self.threads: set[Participant] = set()
        self.running_threads = set() if running_threads is None else running_threads
        self._slot = slot
        self._branches: dict[asyncio.Task[Any], Participant] = {}
        self._steps = Counts()
        """How many steps, one in the other, each caller is in."""
        self._left_behind: dict[object, float] = {}
        """The gates of ended tries whose tasks still run, each with the time until which those count."""

    def add(self, task: asyncio.Task[Any], branch: Participant) -> None:
        """A branch has begun to run."""
        self._branches[task] = branch

    def remove(self, task: asyncio.Task[Any]) -> None:
        """A branch has ended."""
        self._branches.pop(task, None)
        self.notify()

    def leave_behind(self, gate: object, *, has_failed: bool) -> None:
        """A try has ended before the tasks that it has started, such as those of a connection pool.

        They belong to the process from now on: the handler neither waits for them nor cancels them.
        """
        self._left_behind[gate] = time.monotonic() + GRACE_S if has_failed else -math.inf

    def add_thread(self) -> Callable[[], None]:
        """A thread begins to run the handler's code. Returns what any thread calls when it has ended."""
        self.running_threads.add(token := object())
        self._slot.keep_for(self.running_threads)

        def ended() -> None:
            self.running_threads.discard(token)
            with suppress(RuntimeError):  # the loop has ended
                self.loop.call_soon_threadsafe(self._thread_ended, context=Context())

        return ended

    def _thread_ended(self) -> None:
        self._slot.thread_ended()
        self.notify()

    def notify(self) -> None:
        """Wake whoever waits for a change in who is at work."""
        if self.changed is not None:
            self.changed.set()

    @contextmanager
    def in_step(self, caller: object) -> Iterator[None]:
        """The caller, in any thread, does something that the handler must not leave in the middle of."""
        self._steps[caller] += 1
        try:
            yield
        finally:
            self._steps.subtract(caller)
            if self.changed is not None and not self.loop.is_closed():
                self.loop.call_soon_threadsafe(self.notify, context=Context())

    def enter_step(self, task: asyncio.Task[Any]) -> None:
        """The same for a journalled call, in the event loop."""
        self._steps[task] += 1

    def leave_step(self, task: asyncio.Task[Any]) -> None:
        """That call has ended."""
        self._steps.subtract(task)
        self.notify()

    async def settle(self) -> None:
        """Let all branches go on for as long as they do so by themselves."""
        if self.has_pool_threads:
            await asyncio.sleep(THREADS_S)
        still = 0
        for _ in range(TURNS_MAX if self._branches else 0):
            moves = self.moves
            await asyncio.sleep(0)
            still = still + 1 if moves == self.moves else 0
            if still == STILL_TURNS:
                return

    def is_branch(self, caller: object) -> bool:
        """Whether a caller is an asyncio task that the handler has begun."""
        return self.caller is self.task and caller is not self.task

    def leave(self) -> None:
        """End the handler where it is, unless one of its own calls has waited and ends it."""
        if not self.is_over and not self.waiting[self.caller]:
            self.has_left = True
            self.task.cancel()

    async def end(self, *, threads_s: float = 0.0) -> None:
        """Begin nothing more, and wait until the steps that have begun are on record.

        The next attempt would do them again while they run. Only if the handler was cancelled, with its
        lease or its time gone, they are cancelled too. A step that waits for something that the handler
        does not do any more is not waited for without end.

        Args:
            threads_s: how long to wait for cancelled steps to stop; those in threads do not notice it.
        """
        self.is_over = True
        if self.task.cancelling():
            for task in self._in_steps():
                task.cancel()
        began = time.monotonic()
        steps_s = threads_s if self.task.cancelling() else STEPS_S
        while ((waited_s := time.monotonic() - began) < steps_s and self.steps_at_work()) or (
            waited_s < threads_s and self.running_threads
        ):
            self.changed = self.changed or asyncio.Event()
            self.changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S):
                    await self.changed.wait()

    # The slot

    async def lend_slot(self, caller: object) -> None:
        """Somebody begins to wait for another execution, which may need this handler's slot."""
        self.awaiting_others[caller] += 1
        if self.needs_slot():
            self._lend_when_idle()
        else:
            self._slot.lend()

    def lend_at_locks(self) -> bool:
        """Lend the slot if all branches that do not wait for ``task`` wait at locks, events or queues."""
        states = {self.state_of(task) for task in self._tasks()}
        if states <= {State.IDLE, State.LOCK} and not self.steps_at_work():
            self._slot.lend()
            self.has_lent = True
        return self.has_lent

    def lend_beside_background(self) -> None:
        """Lend the slot unless a step is at work. Other code may be waiting for those that need the slot."""
        threads = [one.caller for one in self.threads if one.is_in_step]
        is_thread_at_work = not all(self.waiting[one] or self.awaiting_others[one] for one in threads)
        if not (is_thread_at_work or self._any_needs_slot(filter(self._is_in_step, self._tasks()))):
            self._slot.lend()
            self.has_lent = True

    async def take_slot_back(self, caller: object) -> None:
        """That execution has ended, so somebody goes on."""
        self.awaiting_others.subtract(caller)
        await self.keep_slot()

    async def keep_slot(self) -> None:
        """Somebody goes on, while others may still wait for executions."""
        await self._slot.take_back()
        self.has_lent = False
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

    # Who is at work

    def needs_slot(self) -> bool:
        """Whether the handler or a step is at work, and not only waits for something.

        What other branches do outside of steps is not asked for: they may run for ever.
        """
        own = [self.task] if self.caller is self.task else []
        return self._threads_at_work(lending=True) or self._any_needs_slot(own + self._in_steps())

    def _any_needs_slot(self, tasks: Iterable[asyncio.Task[Any]]) -> bool:
        """A task of a step needs none at a lock that a sibling may hold while it waits for an execution."""
        gates = {one.gate for task, one in self._branches.items() if self.awaiting_others[task]}
        return any(
            self._is_busy(task)
            for task in tasks
            if not self.awaiting_others[task]
            if not (self._is_inner_task(task, gates) and self.state_of(task) is State.LOCK)
        )

    def _is_inner_task(self, task: asyncio.Task[Any], gates: set[object]) -> bool:
        """Whether a step with one of these gates has started a task, which is in no further step."""
        branch = self._branches.get(task)
        return branch is not None and branch.is_in_step and branch.gate in gates and not self._steps[task]

    def steps_at_work(self, *, members: bool = True, within: object = None) -> bool:
        """Whether a step is under way that does not wait for ``task`` itself.

        Args:
            members: count the members of groups too, unless they wait at locks.
            within: look only at this member of a group.
        """
        if within is None and self._threads_at_work(lending=False):
            return True
        if within is None and self._steps[self.task] and self._is_busy(self.task):
            return True
        for task, branch in self._own_branches().items():
            counts = self._steps[task] or branch.is_in_step or (members and branch.is_member)
            if counts and (within is None or within in branch.scopes) and self._is_busy(task):
                return True
        return any(
            within in one.scopes and one.is_in_step and not self.waiting[one.caller] for one in self.threads
        )

    def branches_at_work(self, *, at_locks: bool) -> bool:
        """Whether anybody is at work besides the task that runs the handler, or waits at a lock."""
        idle = {State.IDLE} if at_locks else {State.IDLE, State.LOCK}
        states = map(self.state_of, self._own_branches())
        return self._threads_at_work(lending=False) or not idle.issuperset(states)

    def others_at_work(self) -> list[str]:
        """The functions of the branches that do anything but wait for ``task``, and keep the handler here.

        While the handler's own code waits for ``task``, only steps do. Nor does a branch that waits for a
        lock which a waiting branch holds: the end of that wait brings the handler back.
        """
        is_waiting = self.waiting[self.caller] or self.caller is not self.task
        states = {task: self.state_of(task) for task in self._tasks()}
        at_work = [
            task
            for task, state in states.items()
            if state is not State.IDLE and (not is_waiting or self._is_in_step(task))
        ]
        if any(states[task] is State.LOCK for task in at_work):
            held = held_locks(task for task, state in states.items() if state is State.IDLE)
            at_work = [
                one for one in at_work if states[one] is not State.LOCK or id(awaited_lock(one)) not in held
            ]
        return [getattr(task.get_coro(), "__qualname__", "a task") for task in at_work]

    def state_of(self, task: asyncio.Task[Any]) -> State:
        """What one of the handler's tasks is doing."""
        if self.waiting[task]:
            return State.IDLE
        return state_of(task, self._is_own, self._waits_for_framework)

    def path_of(self, task: asyncio.Task[Any]) -> str:
        """The path of the branch that a task runs."""
        return self._branches[task].path if task in self._branches else ""

    def _waits_for_framework(self, task: asyncio.Task[Any]) -> bool:
        if self.framework is None:
            return False
        is_frameworks = task in self._branches and self._branches[task].is_frameworks
        return waits_for_framework(task, self.framework, is_frameworks=is_frameworks)

    def _is_busy(self, task: asyncio.Task[Any]) -> bool:
        """A step that waits at a lock is at work, unless another of its branches waits for ``task``."""
        state = self.state_of(task)
        if state is not State.LOCK:
            return state is not State.IDLE
        branch = self._branches.get(task)
        if branch is None or self._steps[task] or not branch.is_in_step:
            return bool(self._steps[task])
        return not self.waiting[branch.gate]

    def _tasks(self) -> list[asyncio.Task[Any]]:
        return [self.task, *self._own_branches()] if self.caller is self.task else list(self._own_branches())

    def _own_branches(self) -> dict[asyncio.Task[Any], Participant]:
        if not self._left_behind:
            return self._branches
        return {task: branch for task, branch in self._branches.items() if self._is_own(task)}

    def _is_own(self, task: Any) -> bool:
        """Whether a task is a branch, and not one that an ended step has left behind."""
        if (branch := self._branches.get(task)) is None:
            return False
        until = self._left_behind.get(branch.gate)
        return until is None or bool(self._steps[task]) or time.monotonic() < until

    def _is_in_step(self, task: asyncio.Task[Any]) -> bool:
        return bool(self._steps[task]) or (task in self._branches and self._branches[task].is_in_step)

    def _in_steps(self) -> list[asyncio.Task[Any]]:
        """The branches that run a step, a part of one, or a member of a group."""
        return [task for task, one in self._own_branches().items() if one.is_member or self._is_in_step(task)]

    def _threads_at_work(self, *, lending: bool) -> bool:
        threads = [branch.caller for branch in self.threads]
        threads += [caller for caller in list(self._steps) if isinstance(caller, int)]
        return not all(self.waiting[one] or (lending and self.awaiting_others[one]) for one in threads)
