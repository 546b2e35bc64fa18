"""Tracking which asyncio tasks and threads of a handler run are busy.

A handler may leave its worker once all of its code is only waiting for calls of ``task``. Each asyncio task
is classified by the object it awaits: it is busy unless it awaits a call of ``task`` or another of the
handler's asyncio tasks.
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
"""A handler is quiescent after this many event loop iterations in which it has scheduled no callback."""
TURNS_MAX: Final = 1_000
"""The maximum number of event loop iterations to wait for a branch that keeps yielding to the loop."""

THREADS_S: Final = 0.05
"""How long to wait for the next call from a handler's own thread pool, whose jobs cannot be observed."""
LEND_S: Final = 0.1
"""How often to check whether a handler that waits for other executions can lend its slot."""
GRACE_S: Final = 30.0
"""How long a failed group's running steps, or a failed step's asyncio tasks, may take to finish."""
STEPS_S: Final = 300.0
"""How long running steps may take to finish after their handler has failed."""
POLL_S: Final = 1.0


class WorkerSlot(Protocol):
    """The concurrency slot that a handler occupies on its worker."""

    def lend(self) -> None:
        """Let other handlers use the slot."""

    async def take_back(self) -> None:
        """Wait until the handler has a slot again."""

    def keep_for(self, threads: set[object]) -> None:
        """Keep the slot occupied after the handler has ended, until ``threads`` is empty."""

    def thread_ended(self) -> None:
        """Report that a thread was removed from the set passed to ``keep_for``."""


class Participant(Protocol):
    """The part of the ``Branch`` interface that ``HandlerRun`` uses."""

    caller: object
    path: str
    is_in_step: bool
    is_member: bool

    @property
    def is_framework_owned(self) -> bool:
        """Whether a framework started this branch for its own use."""

    @property
    def gate(self) -> object:
        """The branch's gate, which all branches of a step share."""

    @property
    def scopes(self) -> tuple[object, ...]:
        """The group members and step tries that enclose this branch."""


class NoSlot:
    """A no-op ``WorkerSlot`` for a handler that is called without a worker."""

    def lend(self) -> None:
        """Do nothing."""

    async def take_back(self) -> None:
        """Return immediately."""

    def keep_for(self, threads: set[object]) -> None:
        """Do nothing."""

    def thread_ended(self) -> None:
        """Do nothing."""


class Counts(dict[object, int]):
    """A minimal ``Counter`` that is cheaper to construct."""

    __slots__ = ()

    def __missing__(self, key: object) -> int:
        return 0

    def subtract(self, key: object) -> None:
        """Decrement a key's count, and remove the key when it reaches 0."""
        self[key] -= 1
        if not self[key]:
            del self[key]


class HandlerRun:
    """The asyncio tasks and threads that take part in one run of a handler.

    Args:
        slot: the handler's slot on its worker.
        task: the asyncio task that runs the handler or waits for its thread. Defaults to the current task.
        running_threads: the set to use for the attribute of this name, if the caller needs to inspect it
            after the handler has ended.

    Attributes:
        caller: the asyncio task, or the id of the thread, that runs the handler function itself.
        package: the top-level package of the handler function.
        salt: a number that makes the hashes of this run's asyncio tasks differ from other executions'.
        has_old_names: whether the journal uses the branch names of store formats 1 and 2.
        framework: a predicate for the modules of the framework that the handler has entered, if any.
        has_pool_threads: whether a thread started by the handler itself has called ``task``.
        has_lent: whether the slot is lent out while the handler waits on the worker.
        waiting: the number of pending waits for ``task``, by caller and by gate.
        awaiting_others: the number of pending on-worker waits for other executions, by caller.
        threads: the branches in threads started by ``task`` that keep the handler on its worker.
        running_threads: a token for each thread that runs handler code, even if it is no longer awaited.
        moves: the number of callbacks that the handler's code has scheduled.
        changed: an event that is set when a branch ends. None until the first waiter needs it.
        is_over: whether the handler has ended.
        has_left: whether the handler was stopped because its execution is waiting.
        run_calls: the ``RunCalls`` that journals calls to other runs, or None if they are not journalled.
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
        """The number of nested steps that each caller is in."""
        self._left_behind: dict[object, float] = {}
        """The gates of finished tries whose tasks still run, with the time until which those tasks count."""

    def add(self, task: asyncio.Task[Any], branch: Participant) -> None:
        """Register a branch that has started."""
        self._branches[task] = branch

    def remove(self, task: asyncio.Task[Any]) -> None:
        """Unregister a branch that has ended."""
        self._branches.pop(task, None)
        self.notify()

    def leave_behind(self, gate: object, *, has_failed: bool) -> None:
        """Disown the asyncio tasks that outlive the try that started them, such as a connection pool's.

        The tasks belong to the process from now on. The handler neither waits for them nor cancels them.
        """
        self._left_behind[gate] = time.monotonic() + GRACE_S if has_failed else -math.inf

    def add_thread(self) -> Callable[[], None]:
        """Register a thread that runs handler code, and return a thread-safe callback to report its end."""
        self.running_threads.add(token := object())
        self._slot.keep_for(self.running_threads)

        def ended() -> None:
            self.running_threads.discard(token)
            with suppress(RuntimeError):  # the event loop may already be closed
                self.loop.call_soon_threadsafe(self._thread_ended, context=Context())

        return ended

    def _thread_ended(self) -> None:
        self._slot.thread_ended()
        self.notify()

    def notify(self) -> None:
        """Wake the coroutine that is waiting for a branch or a step to finish."""
        if self.changed is not None:
            self.changed.set()

    @contextmanager
    def in_step(self, caller: object) -> Iterator[None]:
        """Keep the handler on its worker while ``caller`` is in this block. Any thread may use it."""
        self._steps[caller] += 1
        try:
            yield
        finally:
            self._steps.subtract(caller)
            if self.changed is not None and not self.loop.is_closed():
                self.loop.call_soon_threadsafe(self.notify, context=Context())

    def enter_step(self, task: asyncio.Task[Any]) -> None:
        """Keep the handler on its worker during a journalled call. Call this in the event loop."""
        self._steps[task] += 1

    def leave_step(self, task: asyncio.Task[Any]) -> None:
        """Mark the end of a journalled call; see ``enter_step``."""
        self._steps.subtract(task)
        self.notify()

    async def settle(self) -> None:
        """Yield to the event loop until the handler's branches stop scheduling callbacks."""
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
        """Return whether a caller is an asyncio task that the handler has started."""
        return self.caller is self.task and caller is not self.task

    def leave(self) -> None:
        """Cancel the handler, unless its main code is in a wait, which raises an interrupt instead."""
        if not self.is_over and not self.waiting[self.caller]:
            self.has_left = True
            self.task.cancel()

    async def end(self, *, threads_s: float = 0.0) -> None:
        """Prevent new calls, and wait until the running steps are recorded.

        Otherwise the next attempt would repeat those steps while they still run. They are cancelled only if
        the handler was cancelled, after losing its lease or timing out. The wait is bounded, because a step
        may depend on handler code that no longer runs.

        Args:
            threads_s: how long to wait for cancelled steps to stop. Steps in threads cannot be interrupted.
        """
        self.is_over = True
        if self.task.cancelling():
            for task in self._in_steps():
                task.cancel()
        began = time.monotonic()
        steps_s = threads_s if self.task.cancelling() else STEPS_S
        while ((waited_s := time.monotonic() - began) < steps_s and self.has_busy_steps()) or (
            waited_s < threads_s and self.running_threads
        ):
            self.changed = self.changed or asyncio.Event()
            self.changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self.changed.wait()

    # Lending the worker slot

    async def lend_slot(self, caller: object) -> None:
        """Lend the slot while ``caller`` waits for another execution, which may need it."""
        self.awaiting_others[caller] += 1
        if self.needs_slot():
            self._lend_when_idle()
        else:
            self._slot.lend()

    def lend_at_locks(self) -> bool:
        """Lend the slot if every branch waits for ``task`` or for a lock, an event or a queue."""
        states = {self.state_of(task) for task in self._tasks()}
        if states <= {State.IDLE, State.LOCK} and not self.has_busy_steps():
            self._slot.lend()
            self.has_lent = True
        return self.has_lent

    def lend_unless_steps_busy(self) -> None:
        """Lend the slot unless a step is busy.

        Busy code outside steps may itself be waiting for the executions that need the slot.
        """
        threads = [branch.caller for branch in self.threads if branch.is_in_step]
        is_thread_at_work = not all(
            self.waiting[caller] or self.awaiting_others[caller] for caller in threads
        )
        if not (is_thread_at_work or self._any_needs_slot(filter(self._is_in_step, self._tasks()))):
            self._slot.lend()
            self.has_lent = True

    async def take_slot_back(self, caller: object) -> None:
        """Take the slot back after the execution that ``caller`` waited for has ended."""
        self.awaiting_others.subtract(caller)
        await self.keep_slot()

    async def keep_slot(self) -> None:
        """Take the slot back for a branch that continues. Other branches may still be waiting."""
        await self._slot.take_back()
        self.has_lent = False
        if self.awaiting_others:
            self._lend_when_idle()

    def _lend_when_idle(self) -> None:
        if self._lending is None or self._lending.done():
            self._lending = asyncio.create_task(self._lend_later(), name="flowfabric slot")

    async def _lend_later(self) -> None:
        """Lend the slot as soon as the handler and its steps are idle."""
        await self.settle()
        # Polled, because no event signals every way to become idle.
        while self.awaiting_others and self.needs_slot():  # noqa: ASYNC110
            await asyncio.sleep(LEND_S)
        if self.awaiting_others:
            self._slot.lend()

    async def in_own_loop(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the worker's event loop. A sync handler may be waiting in another loop."""
        if asyncio.get_running_loop() is self.loop:
            await coroutine
        else:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, self.loop))

    # Finding busy branches

    def needs_slot(self) -> bool:
        """Return whether the handler's main code or one of its steps is busy.

        Other branches are ignored outside steps, because they may run indefinitely.
        """
        own = [self.task] if self.caller is self.task else []
        return self._threads_at_work(lending=True) or self._any_needs_slot(own + self._in_steps())

    def _any_needs_slot(self, tasks: Iterable[asyncio.Task[Any]]) -> bool:
        """Return whether any of the tasks is busy.

        A step's inner task that waits for a lock does not count if a sibling waits for an execution, since
        the sibling may hold that lock.
        """
        gates = {branch.gate for task, branch in self._branches.items() if self.awaiting_others[task]}
        return any(
            self._is_busy(task)
            for task in tasks
            if not self.awaiting_others[task]
            if not (self._is_inner_task(task, gates) and self.state_of(task) is State.LOCK)
        )

    def _is_inner_task(self, task: asyncio.Task[Any], gates: set[object]) -> bool:
        """Return whether a task was started by a step with one of these gates, and is in no nested step."""
        branch = self._branches.get(task)
        return branch is not None and branch.is_in_step and branch.gate in gates and not self._steps[task]

    def has_busy_steps(self, *, members: bool = True, within: object = None) -> bool:
        """Return whether any running step is busy, as opposed to waiting for ``task``.

        Args:
            members: whether group members count too, unless they are waiting for a lock.
            within: a group member to which the check is restricted.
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
            within in thread.scopes and thread.is_in_step and not self.waiting[thread.caller]
            for thread in self.threads
        )

    def has_busy_branches(self, *, at_locks: bool) -> bool:
        """Return whether any branch but the handler's main task is busy.

        With ``at_locks``, lock waits count.
        """
        idle = {State.IDLE} if at_locks else {State.IDLE, State.LOCK}
        states = map(self.state_of, self._own_branches())
        return self._threads_at_work(lending=False) or not idle.issuperset(states)

    def busy_branch_names(self) -> list[str]:
        """Return the function names of the busy branches that keep the handler on its worker.

        While the handler's main code waits for ``task``, only steps count. A branch that is blocked on a lock
        held by a waiting branch never counts, because the end of that wait resumes the handler.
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
                task
                for task in at_work
                if states[task] is not State.LOCK or id(awaited_lock(task)) not in held
            ]
        return [getattr(task.get_coro(), "__qualname__", "a task") for task in at_work]

    def state_of(self, task: asyncio.Task[Any]) -> State:
        """Return the state of one of the handler's asyncio tasks."""
        if self.waiting[task]:
            return State.IDLE
        return state_of(task, self._is_own, self._waits_for_framework)

    def path_of(self, task: asyncio.Task[Any]) -> str:
        """Return the path of the branch that a task runs."""
        return self._branches[task].path if task in self._branches else ""

    def _waits_for_framework(self, task: asyncio.Task[Any]) -> bool:
        if self.framework is None:
            return False
        is_framework_owned = task in self._branches and self._branches[task].is_framework_owned
        return waits_for_framework(task, self.framework, is_framework_owned=is_framework_owned)

    def _is_busy(self, task: asyncio.Task[Any]) -> bool:
        """Return whether a task is busy.

        A step that waits for a lock is busy, unless another of its branches waits for ``task``.
        """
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
        """Return whether a task is one of the handler's branches and was not disowned by a finished step."""
        if (branch := self._branches.get(task)) is None:
            return False
        until = self._left_behind.get(branch.gate)
        return until is None or bool(self._steps[task]) or time.monotonic() < until

    def _is_in_step(self, task: asyncio.Task[Any]) -> bool:
        return bool(self._steps[task]) or (task in self._branches and self._branches[task].is_in_step)

    def _in_steps(self) -> list[asyncio.Task[Any]]:
        """Return the asyncio tasks that run a step, part of a step, or a group member."""
        return [
            task
            for task, branch in self._own_branches().items()
            if branch.is_member or self._is_in_step(task)
        ]

    def _threads_at_work(self, *, lending: bool) -> bool:
        threads = [branch.caller for branch in self.threads]
        threads += [caller for caller in list(self._steps) if isinstance(caller, int)]
        return not all(
            self.waiting[thread] or (lending and self.awaiting_others[thread]) for thread in threads
        )
