"""Tracking which asyncio tasks and threads of a handler run are busy.

A handler may be suspended once all of its code is waiting in ``Task`` methods. Each asyncio task is
classified by the object that it awaits. It is busy unless it awaits a ``Task`` method or another of the
handler's asyncio tasks.
"""

import asyncio
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Coroutine, Generator, Iterable
from contextlib import suppress
from contextvars import Context
from inspect import CORO_CREATED, getcoroutinestate
from types import CoroutineType, FrameType
from typing import Any, Final, Protocol

from flowfabric.reruns.awaits import (
    Framework,
    State,
    awaited_lock,
    held_locks,
    state_of,
    waits_for_framework,
)
from flowfabric.reruns.calls import engine_code
from flowfabric.util.blocks import transparent_context

STILL_ITERATIONS: Final = 2
"""The number of event loop iterations without a new callback after which a handler counts as idle."""
ITERATIONS_MAX: Final = 1_000
"""The maximum number of event loop iterations to wait for a branch that keeps yielding to the loop."""

THREADS_S: Final = 0.05
"""How long to wait for further ``Task`` calls from a thread pool that the handler has started.

A fixed delay is used because the jobs in such a pool cannot be observed.
"""
LEND_S: Final = 0.1
"""How often to check whether a handler that is waiting for other executions can free its worker slot."""
UNWIND_S: Final = 1.0
"""How long a handler or step that has returned waits for the branches that it has cancelled."""
GRACE_S: Final = 30.0
"""The grace period for work that is still running after a failure.

It applies to the other steps of a failed ``gather`` or similar group, and to the asyncio tasks that a failed
step has started.
"""
STEPS_S: Final = 300.0
"""How long running steps may take to finish after their handler has failed."""
POLL_S: Final = 1.0


class WorkerSlot(Protocol):
    """The concurrency slot that a handler occupies on its worker."""

    def lend(self) -> None:
        """Let other handlers use this concurrency slot until ``take_back`` is called."""

    async def take_back(self) -> None:
        """Wait until the handler has regained a concurrency slot after ``lend``."""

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
        """Whether a framework, such as an agent library, started this branch for its internal use."""

    @property
    def gate(self) -> object:
        """The ``Gate`` that orders the branch's events. All branches inside one step share a gate."""

    @property
    def cancel_scopes(self) -> tuple[object, ...]:
        """The cancel scopes that enclose this branch.

        Each scope is either a try of a step, or a member of a group such as a ``race``.
        """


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


class HandlerRun(ABC):
    """The asyncio tasks and threads that take part in one run of a handler.

    Args:
        slot: the handler's slot on its worker.
        task: the asyncio task that runs the handler or waits for its thread. Defaults to the current task.
        running_threads: an existing set in which to track the running threads. Pass a set to inspect it after
            the handler has ended.

    Attributes:
        caller: the asyncio task, or the id of the thread, that runs the handler function itself.
        package: the top-level package of the handler function.
        salt: a number that makes the hashes of this run's asyncio tasks differ from other executions'.
        has_old_names: whether the journal uses the branch names of store formats 1 and 2.
        has_old_order: whether it has a format before 4, in which branches are named after their outermost
            coroutine, and ``asyncio.wait`` returns tasks in the order of their hashes.
        framework: a predicate that matches the module names of the framework, such as an agent library, that
            the handler has called. None if there is no such framework.
        has_pool_threads: whether a thread started by the handler itself has called ``task``.
        has_lent: whether other handlers may use the worker slot while this handler waits on the worker.
        waiting: the number of pending waits in ``Task`` calls, counted for each asyncio task or thread and
            for each ``Gate``.
        awaiting_others: for each asyncio task or thread, the number of its waits for other executions that
            keep the handler on its worker.
        threads: the branches that run in threads started by ``task``. They keep the handler on its worker.
        inboxes: for each thread that is in a ``Task`` call, a function that has it run a job meanwhile.
        running_threads: a token for each thread that runs handler code, even if it is no longer awaited.
        moves: the number of callbacks that the handler's code has scheduled.
        changed: an event that is set when a branch ends. None until the first waiter needs it.
        is_over: whether the handler has ended.
        left_with: the interrupt for which the handler's task was cancelled, or None.
        run_calls: the ``RunCalls`` that journals calls to other runs, or None if they are not journalled.
        dropped: the first call that the handler has dropped without ``await``; see ``dropped_coroutines``.
        abandoned: the ids of the coroutines that code had yet to await when it failed or was cancelled.
        unwound_at: the id of the last frame, and its instruction, in which an exception has dropped one.
    """

    dropped = ""
    abandoned: set[int] | None = None
    unwound_at: object = None
    package = ""
    salt = moves = 0
    has_old_names = has_old_order = has_pool_threads = has_lent = is_over = False
    left_with: BaseException | None = None
    framework: Framework | None = None
    changed: asyncio.Event | None = None
    run_calls: Any = None
    _lending: asyncio.Task[None] | None = None
    _parked: frozenset[object] = frozenset()

    unstarted = 0
    """The number of branches whose asyncio tasks have been created, and have yet to run."""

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
        self.inboxes: dict[object, Callable[[Callable[[], object]], None]] = {}
        self.running_threads = set() if running_threads is None else running_threads
        self._slot = slot
        self._branches: dict[asyncio.Task[Any], Participant] = {}
        self._steps = Counts()
        """The number of nested steps that each asyncio task or thread is currently in."""
        self._left_behind: dict[object, float] = {}
        """The ``Gate`` of each finished step try that has left asyncio tasks running.

        Each ``Gate`` maps to the monotonic time until which those tasks are still treated as part of the
        handler.
        """

    def add(self, task: asyncio.Task[Any], branch: Participant) -> None:
        """Register a branch that has started."""
        self._branches[task] = branch

    def remove(self, task: asyncio.Task[Any]) -> None:
        """Unregister a branch that has ended."""
        self._branches.pop(task, None)
        self.notify()

    def has_task(self, task: object) -> bool:
        """Return whether an asyncio task runs the handler function or one of its branches."""
        return task is self.task or task in self._branches

    def leave_behind(self, gate: object, *, has_failed: bool) -> None:
        """Stop tracking the asyncio tasks that a step leaves running, such as those of a connection pool.

        The tasks belong to the process from now on. The handler neither waits for them nor cancels them.
        """
        self._left_behind[gate] = time.monotonic() + GRACE_S if has_failed else -math.inf

    def is_left_behind(self, branch: Participant) -> bool:
        """Return whether a step that has ended started this branch."""
        return branch.gate in self._left_behind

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
        """Wake the coroutine that is waiting for a change in the busy branches, steps or threads."""
        if self.changed is not None:
            self.changed.set()

    @transparent_context
    def in_step(self, caller: object) -> Generator[None]:
        """Prevent the handler from being suspended while ``caller`` is inside the ``with`` block.

        This context manager may be used from any thread.
        """
        self._steps[caller] += 1
        try:
            yield
        finally:
            self._steps.subtract(caller)
            if self.changed is not None and not self.loop.is_closed():
                self.loop.call_soon_threadsafe(self.notify, context=Context())

    def enter_step(self, task: asyncio.Task[Any]) -> None:
        """Mark the start of a journalled call, during which the handler is not suspended.

        This method must be called in the event loop's thread.
        """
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
        for _ in range(ITERATIONS_MAX if self._branches or self.unstarted else 0):
            moves = self.moves
            await asyncio.sleep(0)
            still = still + 1 if moves == self.moves else 0
            if still == STILL_ITERATIONS:
                return

    async def deliver_cancellations(self, gate: object) -> None:
        """Let the branches behind a gate that have just been cancelled unwind, and so give up their calls."""
        own = [task for task, branch in self._branches.items() if branch.gate is gate]
        if any(self._steps[task] for task in own) and (
            cancelled := [task for task in own if task.cancelling()]
        ):
            with engine_code():
                await asyncio.wait(cancelled, timeout=UNWIND_S)

    def is_branch(self, caller: object) -> bool:
        """Return whether a caller is an asyncio task that the handler has started."""
        return self.caller is self.task and caller is not self.task

    def leave(self, interrupt: BaseException, *, again: bool = False) -> None:
        """Cancel the handler's asyncio task once, so that the run ends with ``interrupt``.

        If the handler function itself is blocked in a wait, nothing is cancelled, because that wait raises an
        interrupt instead.
        """
        if not (self.is_over or self.waiting[self.caller]) and (again or self.left_with is None):
            if self.left_with is not None:
                self.task.uncancel()
            self.left_with = interrupt
            self.task.cancel()

    def tasks_in(self, states: Container[State]) -> list[asyncio.Task[Any]] | None:
        """Return the handler's asyncio tasks if all are in one of these states, and no other code is running.

        Otherwise return None. Tasks that a step has left running count as other code, and so do threads,
        except those of a sync handler and its branches while they are in ``Task`` calls.
        """
        tasks, own = self.tasks(), set[object]()
        if self.caller is not self.task:
            own = {self.caller, *(branch.caller for branch in self.threads)}
        is_parked = len(self.running_threads) == len(own) and all(self.waiting[thread] for thread in own)
        has_others = not is_parked or self.has_pool_threads or len(self.own_branches()) < len(self._branches)
        if has_others or self.awaiting_others or self.has_busy_steps() or self.task.cancelling():
            return None
        return tasks if all(self.state_of(task) in states for task in tasks) else None

    def park(self) -> int:
        """Let the waiting threads of a paused run keep no slot, lock or quota, and return their number."""
        self._parked = frozenset(self.running_threads)
        self.running_threads.clear()
        return len(self._parked)

    def run_in_waiting_threads(self, job: Callable[[], object]) -> None:
        """Have each thread that is in a ``Task`` call run a function, in its context, before it continues."""
        for post in self.inboxes.values():
            post(job)

    def move_to(self, slot: WorkerSlot, running_threads: set[object] | None) -> None:
        """Continue a run that was paused while its execution was suspended. See the class's arguments."""
        self._slot = slot
        self.running_threads = set() if running_threads is None else running_threads
        if self._parked:
            self.running_threads |= self._parked
            slot.keep_for(self.running_threads)
        self.is_over = self.has_lent = False

    async def end(self, *, threads_s: float = 0.0) -> None:
        """Prevent new calls, and wait until the running steps are recorded.

        Without this wait, the next attempt would repeat those steps while they are still running. The steps
        are cancelled only if the handler itself was cancelled because it lost its lease or timed out. The
        wait has a time limit, because a step may depend on handler code that is no longer running.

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
                limit_s = threads_s if waited_s < threads_s else steps_s
                async with asyncio.timeout(min(POLL_S, limit_s - waited_s)):
                    await self.changed.wait()

    # Lending the worker slot

    async def lend_slot(self, caller: object) -> None:
        """Let other handlers use the worker slot while ``caller`` waits for another execution.

        The awaited execution may need that slot in order to run.
        """
        self.awaiting_others[caller] += 1
        if self.needs_slot():
            self._lend_when_idle()
        else:
            self._slot.lend()

    def lend_at_locks(self) -> bool:
        """Let other handlers use the worker slot if all branches are blocked.

        A branch is blocked if it waits for a ``Task`` call, a lock, an event or a queue.
        """
        tasks = self.tasks()
        is_blocked = all(self.state_of(task) in (State.IDLE, State.LOCK) for task in tasks)
        if is_blocked and not (self._threads_at_work(lending=False) or self._any_needs_slot(tasks)):
            self._slot.lend()
            self.has_lent = True
        return self.has_lent

    def lend_unless_steps_busy(self) -> None:
        """Let other handlers use the worker slot, unless one of this handler's steps is busy.

        Code that is busy outside steps does not keep the slot, because it may itself be waiting for the
        executions that need the slot.
        """
        threads = [branch.caller for branch in self.threads if branch.is_in_step]
        is_thread_at_work = not all(
            self.waiting[caller] or self.awaiting_others[caller] for caller in threads
        )
        if not (is_thread_at_work or self._any_needs_slot(filter(self._is_in_step, self.tasks()))):
            self._slot.lend()
            self.has_lent = True

    async def take_slot_back(self, caller: object) -> None:
        """Reacquire the worker slot after the execution that ``caller`` waited for has ended."""
        self.awaiting_others.subtract(caller)
        await self.keep_slot()

    async def keep_slot(self) -> None:
        """Reacquire the worker slot because one branch continues, although others may still be waiting."""
        await self._slot.take_back()
        self.has_lent = False
        if self.awaiting_others:
            self._lend_when_idle()

    def _lend_when_idle(self) -> None:
        if self._lending is None or self._lending.done():
            self._lending = asyncio.create_task(self._lend_later(), name="flowfabric slot")

    async def _lend_later(self) -> None:
        """Let other handlers use the worker slot as soon as this handler and its steps are idle."""
        await self.settle()
        # This loop polls, because the handler can become idle in ways that trigger no notification.
        while self.awaiting_others and self.needs_slot():  # noqa: ASYNC110
            await asyncio.sleep(LEND_S)
        if self.awaiting_others:
            self._slot.lend()

    async def in_own_loop(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the worker's event loop.

        The caller may be a sync handler that is waiting in an event loop of its own.
        """
        if asyncio.get_running_loop() is self.loop:
            await coroutine
        else:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, self.loop))

    # Finding busy branches

    def needs_slot(self) -> bool:
        """Return whether the handler function itself or one of its steps is busy.

        Background tasks that run outside steps are ignored, because they may run indefinitely.
        """
        own = [self.task] if self.caller is self.task else []
        return self._threads_at_work(lending=True) or self._any_needs_slot(own + self._in_steps())

    def _any_needs_slot(self, tasks: Iterable[asyncio.Task[Any]]) -> bool:
        """Return whether any of the asyncio tasks needs the worker slot."""
        gates = {branch.gate for task, branch in self._branches.items() if self.awaiting_others[task]}
        return any(
            self._is_busy(task) and not self._waits_for_own_step(task, gates)
            for task in tasks
            if not self.awaiting_others[task]
        )

    def _waits_for_own_step(self, task: asyncio.Task[Any], gates: set[object]) -> bool:
        """Return whether an asyncio task waits for a lock that a waiting branch of its step may hold.

        Args:
            task: the task, which runs the step's function or was started by it.
            gates: the gates of the branches that wait for other executions.
        """
        branch = self._calling_branch(task) if self._steps[task] else self._branches.get(task)
        if branch is None or not branch.is_in_step:
            return False
        return (branch.gate in gates or bool(self.waiting[branch.gate])) and self.state_of(task) is State.LOCK

    @abstractmethod
    def _calling_branch(self, task: asyncio.Task[Any]) -> Participant | None:
        """Return the current branch of a blocked asyncio task, or None if it is inside a ``Task`` call."""

    def note_abandoned(self, frames: Iterable[FrameType]) -> None:
        """Add the coroutines in the variables of frames that fail or are cancelled to ``abandoned``."""
        for frame in frames:
            for value in frame.f_locals.values():
                if type(value) is CoroutineType and getcoroutinestate(value) == CORO_CREATED:
                    self.abandoned = self.abandoned or set()
                    self.abandoned.add(id(value))

    def has_busy_steps(self, *, members: bool = True, within: object = None) -> bool:
        """Return whether any running step is doing work, as opposed to waiting in a ``Task`` method.

        Args:
            members: whether the members of a group, such as a ``gather``, are treated like steps. A member
                that is waiting for a lock is not considered busy.
            within: a group member. If given, only the steps inside that member are checked.
        """
        if within is None and self._threads_at_work(lending=False):
            return True
        if within is None and self._steps[self.task] and self._is_busy(self.task):
            return True
        for task, branch in self.own_branches().items():
            counts = self._steps[task] or branch.is_in_step or (members and branch.is_member)
            if counts and (within is None or within in branch.cancel_scopes) and self._is_busy(task):
                return True
        return any(
            within in thread.cancel_scopes and thread.is_in_step and not self.waiting[thread.caller]
            for thread in self.threads
        )

    def has_busy_branches(self, *, at_locks: bool) -> bool:
        """Return whether any branch other than the handler's main asyncio task is busy.

        If ``at_locks`` is true, a branch that is waiting for a lock is considered busy too.
        """
        idle = {State.IDLE} if at_locks else {State.IDLE, State.LOCK}
        states = map(self.state_of, self.own_branches())
        return self._threads_at_work(lending=False) or not idle.issuperset(states)

    def busy_branch_names(self, *, with_background: bool) -> list[str]:
        """Return the function names of the busy branches that keep the handler on its worker.

        A branch that is blocked on a lock is left out if the lock's holder is waiting, because the handler is
        resumed when that wait ends.

        Args:
            with_background: whether the branches outside steps are included; see ``background``.
        """
        states = {task: self.state_of(task) for task in self.tasks()}
        at_work = [
            task
            for task, state in states.items()
            if state is not State.IDLE and (with_background or self._is_in_step(task))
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
        """Return the path of the branch that runs in the given asyncio task."""
        return self._branches[task].path if task in self._branches else ""

    def _waits_for_framework(self, task: asyncio.Task[Any]) -> bool:
        if self.framework is None:
            return False
        is_framework_owned = task in self._branches and self._branches[task].is_framework_owned
        return waits_for_framework(task, self.framework, is_framework_owned=is_framework_owned)

    def _is_busy(self, task: asyncio.Task[Any]) -> bool:
        """Return whether an asyncio task is busy.

        A step that waits for a lock is considered busy, unless another branch of that step is waiting in a
        ``Task`` call.
        """
        state = self.state_of(task)
        if state is not State.LOCK:
            return state is not State.IDLE
        branch = self._branches.get(task)
        if branch is None or self._steps[task] or not branch.is_in_step:
            return bool(self._steps[task])
        return not self.waiting[branch.gate]

    def tasks(self) -> list[asyncio.Task[Any]]:
        """Return the asyncio tasks that run the handler's code."""
        return [self.task, *self.own_branches()] if self.caller is self.task else list(self.own_branches())

    def own_branches(self) -> dict[asyncio.Task[Any], Participant]:
        """Return the running branches by asyncio task, except those that a finished step has left behind."""
        if not self._left_behind:
            return self._branches
        return {task: branch for task, branch in self._branches.items() if self._is_own(task)}

    def _is_own(self, task: Any) -> bool:
        """Return whether an asyncio task is a branch of the handler.

        The result is False for a task that a finished step has left running; see ``leave_behind``.
        """
        if (branch := self._branches.get(task)) is None:
            return False
        until = self._left_behind.get(branch.gate)
        return until is None or bool(self._steps[task]) or time.monotonic() < until

    def is_in_call(self, task: asyncio.Task[Any]) -> bool:
        """Return whether an asyncio task is in a journalled call."""
        return bool(self._steps[task])

    def _is_in_step(self, task: asyncio.Task[Any]) -> bool:
        return bool(self._steps[task]) or (task in self._branches and self._branches[task].is_in_step)

    def _in_steps(self) -> list[asyncio.Task[Any]]:
        """Return the asyncio tasks that run a step, part of a step, or a member of a group such as a race."""
        return [
            task for task, branch in self.own_branches().items() if branch.is_member or self._is_in_step(task)
        ]

    def _threads_at_work(self, *, lending: bool) -> bool:
        threads = [branch.caller for branch in self.threads]
        threads += [caller for caller in list(self._steps) if isinstance(caller, int)]
        return not all(
            self.waiting[thread] or (lending and self.awaiting_others[thread]) for thread in threads
        )
