"""The branches of a handler: concurrent sequences of calls, each with its own journal keys.

Branches are started by ``asyncio.gather``, ``create_task`` and ``TaskGroup``, and by group methods such as
``task.race``.

- A branch's name consists of the function that it runs and a counter. The parent branch keeps a separate
  counter for each function, so a library's internal tasks do not affect the names of other branches.
- The tasks of a framework that calls back into the handler, such as an agent library, are not named.
- A call has a reproducible order if it comes from the asyncio task or thread that owns the branch. The order
  of other calls, such as those from a thread pool, is unknown.
- An exception in a branch reaches the code that awaits the branch, never the event loop.
"""

import asyncio
import sys
import threading
import zlib
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from contextvars import Context, ContextVar
from types import FrameType
from typing import Any, Final, Self, cast
from weakref import WeakSet, ref

from flowfabric.core.journal.roles import shortened
from flowfabric.errors import InvalidInput
from flowfabric.reruns.activity import HandlerRun
from flowfabric.reruns.awaits import Framework, context_of, frames_ended_by
from flowfabric.reruns.calls import current_call, engine_code, next_tick
from flowfabric.reruns.interrupts import Unwinding, is_interrupt
from flowfabric.util.blocks import transparent_context
lazy from flowfabric.reruns.ordering.gate import Gate

active_branch: Final[ContextVar[Branch | None]] = ContextVar("flowfabric_branch", default=None)

UNORDERED = sentinel("UNORDERED")
"""A sentinel that is used as ``Branch.caller`` if the branch's calls have no reproducible order."""
FRAMEWORK = sentinel("FRAMEWORK")
"""A sentinel that is used as ``Branch.caller`` if a framework, such as an agent library, owns the branch.

Frameworks move contexts between asyncio tasks, so any task may make calls in such a branch.
"""


class ExitInBranch(BaseException):
    """A wrapper for ``SystemExit`` or ``KeyboardInterrupt`` that fails the execution but not the worker."""


class CancelScope:
    """A part of a handler that can be stopped while the rest continues.

    Attributes:
        is_stopped: whether new calls in the scope are refused.
        tasks: the asyncio tasks to cancel when the scope is stopped, in order of creation.
        recording: the number of journal entries that are being written in the scope.
        runs_cleanup: whether the stop spares clean-up code; see ``lifetimes.stopped_members``.
        is_awaited: whether the scope's group is waiting for such code.
    """

    runs_cleanup = is_awaited = False

    def __init__(self) -> None:
        self.is_stopped = False
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self.recording = 0

    def stop(self) -> None:
        """Stop the scope and cancel its tasks."""
        self.is_stopped = True
        for task in self.tasks:
            task.cancel()


class Member(CancelScope):
    """One of the branches passed to ``gather``, ``race``, ``quorum`` or ``map``.

    Attributes:
        group: the name of the member's group, which is the same in every run.
        label: the name of the member, which is the same in every run.
        has_won: whether the journal lists the member as a winner of its race, until the member has returned.
        has_lost: whether the journal shows that the group ended without this member. Such a member runs only
            to repeat its recorded calls.
        is_given_up: once it is stopped, False if a sibling's failure is the cause, and otherwise True.
        race_size: the number of branches, if the group is a race without a recorded winner.
        race_failures: the errors of that race's branches so far, by index.
        calls: the open calls in the member, if it ``runs_cleanup``.
        on_return: a function to call with each of those that ends once the member is stopped.
    """

    has_won = has_lost = False
    is_given_up: bool | None = None
    race_size = 0
    race_failures: Mapping[int, BaseException] = frozendict()
    on_return: Callable[[Any], None] | None = None

    def __init__(self, group: str, index: int) -> None:
        super().__init__()
        self.group = group
        self.label = f"{group}/{index}"
        self.calls: dict[Any, None] = {}


class Try(CancelScope):
    """One invocation of a step's function.

    Attributes:
        journal_key: the step's journal key.
        index: the number of the step's failed tries that were recorded before this try.
        names: the journal names that this try has used.
        task: the asyncio task that runs the try, once it has started.
        enclosing: the scopes around the step, once the try has started.
        in_transaction: whether a function of ``once`` is running in this try.
        is_cleanup: whether that function began after the attempt had ended, as in a ``finally`` block.
        has_committed: whether a function of ``once`` has succeeded in this try.
        has_ended: whether the step's function has returned, failed or been abandoned.
        is_cut_short: whether a call in this try was refused by the lease, or by a scope around the step.
        has_deadline: whether the step has a deadline, which cancels the children that it waits for.
        outlasts_caller: whether the try goes on when the handler cancels its step, which has ``undo=``.
        is_interruptible: whether a cancellation of the run interrupts the try at once, unless it is shielded.
        is_interrupted: whether that has happened, while the rest of the handler is not cancelled yet.
        is_queued: whether it waits for a pool process, so that its function has not begun.
        is_unrecorded: whether the try cleans up after its run has ended, as the steps inside it then do.
        shielded_task: the asyncio task of this try, if a cancellation of the run waits for it.
        open_waits: the number of waits in such a try.
        thread: the id of the thread that runs the step's function, if ``asyncio.to_thread`` has chosen it.
        pause_ms: the pause for which a provider's 429 in this try has held a budget, if one has.
        timeout: the ``StepTimeout`` that outlasts suspensions, while a try with a timeout runs.
    """

    in_transaction = is_cleanup = has_committed = has_ended = is_cut_short = has_deadline = False
    outlasts_caller = is_interruptible = is_interrupted = is_queued = is_unrecorded = False
    task: asyncio.Task[Any]
    enclosing: tuple[CancelScope, ...] = ()
    shielded_task: asyncio.Task[Any] | None = None
    open_waits = thread = pause_ms = 0
    timeout: Any = None

    def __init__(self, journal_key: tuple[str, int], index: int) -> None:
        super().__init__()
        self.journal_key = journal_key
        self.index = index
        self.names: set[str] = set()


class Branch:
    """One sequence of calls in a handler.

    Args:
        run: the handler run that the branch belongs to.
        path: the prefix of the branch's journal names.
        caller: the asyncio task or thread id that makes the branch's calls. None until the branch starts.
        calling_thread: the id of the thread that is blocked while the event loop makes this branch's call.
        begun_by: the parent branch, from which this branch inherits ``gate`` and ``cancel_scopes``. None
            for the root branch.

    Attributes:
        gate: the ``Gate`` that delivers the branch's events in a reproducible order. None if the handler has
            no ``task`` parameter.
        cancel_scopes: the group members and step tries that enclose the branch, outermost first.
        outlasted: the number of those, from the outside, whose stop does not reach the branch.
        spared: the members among them whose stop does not reach it either, because it cleans up in them.
        framework: a predicate for the modules of the framework that the branch runs in, if any.
        group: the task group that has started the branch's asyncio task, if any.
        is_shared: whether the branch was started for other runs too; see ``services``.
        start: the frame that started the branch's asyncio task, and its coroutine, while ``services`` may
            need them.
        is_own: whether ``services`` has found that the task ends with its interrupted handler.
        exception: the exception that was being handled when the branch was started, while it runs.
        may_call: whether ``background`` has found that the branch may make calls.
        is_cleaning_up: whether the branch started its latest task while an interrupt or a cancellation was
            passing through it, as in a ``finally`` block.
        is_unwinding: whether the branch has got, or is about to get, an interrupt from a call.
        begun_at: the value of ``next_tick`` when the branch was started.
        called_at: the value of ``next_tick`` when the branch last made a journalled call.
        continued_at: the value of ``next_tick`` when the branch last made a journalled call, or last started
            a child branch that has made such a call.
    """

    __slots__ = (
        "begun",
        "begun_at",
        "begun_by",
        "called_at",
        "caller",
        "calling_thread",
        "cancel_scopes",
        "continued_at",
        "exception",
        "framework",
        "gate",
        "group",
        "is_cleaning_up",
        "is_in_step",
        "is_member",
        "is_own",
        "is_shared",
        "is_unwinding",
        "may_call",
        "outlasted",
        "path",
        "run",
        "spared",
        "start",
    )

    def __init__(self, run: BranchingRun, path: str, caller: object, begun_by: Branch | None = None) -> None:
        self.run = run
        self.path = path
        self.caller = caller
        self.calling_thread: int | None = None
        self.begun_by = begun_by
        self.gate: Gate | None = None if begun_by is None else begun_by.gate
        self.is_in_step: bool = begun_by is not None and begun_by.is_in_step
        self.is_member = self.is_unwinding = self.is_cleaning_up = self.is_own = self.may_call = False
        self.is_shared: bool = begun_by is not None and begun_by.is_shared
        self.framework: Framework | None = None if begun_by is None else begun_by.framework
        self.cancel_scopes: tuple[CancelScope, ...] = () if begun_by is None else begun_by.cancel_scopes
        self.outlasted: int = 0 if begun_by is None else begun_by.outlasted
        self.spared: tuple[CancelScope, ...] = () if begun_by is None else begun_by.spared
        self.start: tuple[FrameType, object] | None = None
        self.group: object = None
        self.exception: BaseException | None = None
        self.begun_at = next_tick()
        self.called_at = self.continued_at = 0
        self.begun: dict[str, int] = begun_by.begun if begun_by and begun_by.path == path else {}
        """A mapping from each label to the sequence number of the latest child branch with that label.

        Branches with the same path share this mapping.
        """
        if run.on_branch is not None:
            run.on_branch(self)

    @property
    def is_calling(self) -> bool:
        """Whether the current task or thread owns the branch, so that its calls have a reproducible order."""
        # The thread of a sync handler owns the branch even while that thread runs an event loop of its own.
        if isinstance(self.caller, int):
            return self.caller == threading.get_ident()
        if self.caller is FRAMEWORK:
            return isinstance(task := current_caller(), asyncio.Task) and task.get_loop() is self.run.loop
        return self.caller is current_caller()

    @property
    def is_framework_owned(self) -> bool:
        """Whether a framework, such as an agent library, started this branch for its internal use."""
        return self.caller is FRAMEWORK

    @property
    def is_stopped(self) -> bool:
        """Whether the branch has lost a race, or belongs to a try of a step that was abandoned."""
        for scope in self.cancel_scopes[self.outlasted :]:
            if scope.is_stopped and scope not in self.spared:
                return True
        return False

    @property
    def has_lost(self) -> bool:
        """Whether the journal shows that a group around the branch has ended without it."""
        return any(isinstance(scope, Member) and scope.has_lost for scope in self.cancel_scopes)

    def note_cancelled_call(self) -> None:
        """Mark the tries that lose one of their calls, because a scope around them is stopped."""
        is_stopped = False
        for scope in self.cancel_scopes[self.outlasted :]:
            if is_stopped and isinstance(scope, Try):
                scope.is_cut_short = True
            is_stopped |= scope.is_stopped and scope not in self.spared

    def note_interrupted_call(self) -> None:
        """Mark the tries that lose one of their calls, because the lease admits no more.

        A pool's thread has no context, so its call is taken to belong to the step that the handler's own
        thread is running, if any. If it does not, that step runs once more.
        """
        owner = self.run.step_of_thread if self.caller is UNORDERED and not self.cancel_scopes else self
        for scope in () if owner is None else owner.cancel_scopes:
            if isinstance(scope, Try):
                scope.is_cut_short = True

    def path_below(self, label: str) -> str:
        """Return the path for the next child branch with this label."""
        number = self.begun[label] = self.begun.get(label, -1) + 1
        return f"{self.path}{label}/{number} > "

    def lineage(self) -> Iterator[Branch]:
        """Yield this branch and its ancestors."""
        branch: Branch | None = self
        while branch is not None:
            yield branch
            branch = branch.begun_by

    def note_progress(self) -> None:
        """Record that the branch is making a journalled call.

        From then on, the failures of the branch's earlier calls are considered handled.
        """
        self.called_at = self.continued_at = next_tick()
        branch = self
        while (parent := branch.begun_by) is not None and parent.continued_at < branch.begun_at:
            parent.continued_at, branch = branch.begun_at, parent


class CoroutineWrapper(Coroutine[Any, Any, Any]):
    """A coroutine wrapper that routes every resumption through ``_resume``."""

    def __init__(self, wrapped: Coroutine[Any, Any, Any]) -> None:
        self.wrapped = wrapped

    def __getattr__(self, name: str) -> Any:
        # Delegating attribute access lets tools inspect the wrapped coroutine's frames.
        return getattr(self.wrapped, name)

    def __await__(self) -> Self:
        return self

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return self.send(None)

    def send(self, value: Any) -> Any:
        """Resume the coroutine with a value."""
        return self._resume(self.wrapped.send, value)

    def throw(self, *error: Any) -> Any:
        """Resume the coroutine with an exception."""
        return self._resume(self.wrapped.throw, *error)

    def close(self) -> None:
        """Close the wrapped coroutine."""
        self.wrapped.close()

    @abstractmethod
    def _resume(self, resume: Callable[..., Any], *values: Any) -> Any: ...


class BranchCoroutine(CoroutineWrapper):
    """The wrapper that runs a coroutine as a branch in its asyncio task.

    Args:
        wrapped: the coroutine to run.
        branch: the coroutine's branch.
        is_concurrent: whether the branch runs concurrently with its parent. Otherwise the parent only waits.

    Attributes:
        task_hash: a hash for the asyncio task that is the same in every run, or None if none is needed.
    """

    def __init__(self, wrapped: Coroutine[Any, Any, Any], branch: Branch, *, is_concurrent: bool) -> None:
        super().__init__(wrapped)
        self.task_hash: int | None = None
        self._branch = branch
        self._task: asyncio.Task[Any] | None = None
        self._gate = gate = branch.gate if current_call.get() is None else None
        self._parent_path = None
        branch.run.unstarted += 1
        if branch.group is not None:
            branch.run.task_groups = branch.run.task_groups or WeakSet()
            branch.run.task_groups.add(branch.group)
        if gate is not None and is_concurrent:
            assert branch.begun_by is not None
            self._parent_path, line = branch.begun_by.path, gate.code.line(branch.path)
            gate.code.add_branch(branch.path, self._parent_path)
            line.tasks += 1
            branch.exception = sys.exception() or branch.begun_by.exception
            checksum = zlib.crc32(f"{branch.path}{line.tasks}".encode(errors="replace"))
            self.task_hash = checksum | branch.run.salt << 48

    def close(self) -> None:
        """Close the coroutine and end its branch."""
        super().close()
        self._end()

    def _resume(self, resume: Callable[..., Any], *values: Any) -> Any:
        branch = self._branch
        if self._task is None:
            # This is the first resumption, which runs in the branch's own asyncio task and context.
            self._task = asyncio.current_task()
            assert self._task is not None
            branch.run.unstarted -= 1
            branch.run.add(self._task, branch)
            if self._gate is not None:
                self._gate.code.tasks.add(self._task)
            branch.caller = branch.caller or self._task
            active_branch.set(branch)
        try:
            awaited = resume(*values)
        except BaseException as error:
            # This clause also catches the StopIteration that is raised when the coroutine returns.
            self._end()
            if type(error) is not StopIteration and not branch.is_in_step:
                branch.run.note_abandoned(frames_ended_by(error))
            if isinstance(error, (SystemExit, KeyboardInterrupt)):
                raise ExitInBranch(f"{type(error).__name__} was raised in a branch of the handler") from error
            if is_interrupt(error):
                # The handler may unwind without awaiting this task, and asyncio would log that as an error.
                self._task.add_done_callback(_retrieve_exception, context=Context())
            raise
        if self._parent_path is None and self._gate is not None and self._task.cancelling():
            # The parent only waits for this task, but a second cancellation ends that wait.
            self._parent_path = branch.path
            self._gate.code.add_branch(branch.path, branch.path)
        return awaited

    def _end(self) -> None:
        gate, self._gate = self._gate, None
        self._branch.start = self._branch.exception = None
        if self._task is not None:
            self._branch.run.remove(self._task)
        if gate is not None:
            gate.code.tasks.discard(self._task)
            if self._parent_path is not None:
                gate.code.remove_branch(self._branch.path, self._parent_path)


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    if not task.cancelled():
        task.exception()


class BranchingRun(HandlerRun):
    """A context manager in which the asyncio tasks that the handler creates become its branches.

    A task that is still running when the handler ends keeps running.

    Attributes:
        root: the branch of the handler function's own calls.
        function: the handler function.
        runtime: a weak reference to the ``Runtime`` behind the handler's ``task``, if it takes one.
        unwinding: the state of the run since it was first interrupted, or None.
        step_of_thread: the branch of the step that a sync handler's own thread is running, or None.
        unread_refusals: the refusals of declared steps in the handler's thread pools, until it reads one.
        task_groups: the task groups that have started branches, or None before the first.
        on_branch: a function to call with each new branch, from the code that starts it.
    """

    task_groups: WeakSet[Any] | None = None
    function: Any = None
    on_branch: Callable[[Branch], None] | None = None
    runtime: ref[Any] | None = None
    unwinding: Unwinding | None = None
    step_of_thread: Branch | None = None
    unread_refusals: list[InvalidInput] | None = None

    def __enter__(self) -> Self:
        self.root = Branch(self, "", self.caller)
        self._token = active_branch.set(self.root)
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self.is_over = True
        active_branch.reset(self._token)
        if self.root.gate is not None:
            self.root.gate.close()
        del self.root
        if self._branches and self.unwinding is None:
            self.forget_starts()
        if self.left_with is not None:
            interrupt, self.left_with = self.left_with, None
            self.task.uncancel()
            if isinstance(error, asyncio.CancelledError):
                raise interrupt from None
        if self.unread_refusals and error is None:
            raise self.unread_refusals.pop(0)

    def forget_starts(self) -> None:
        """Drop the frames that started the running branches, which keep the handler's variables alive."""
        for branch in self._branches.values():
            cast("Branch", branch).start = None

    @property
    def may_have_tasks(self) -> bool:
        """Whether one of the handler's asyncio tasks is running, or has yet to start."""
        gate = self.root.gate
        return gate is None or bool(gate.code.branches or self._branches)

    def _calling_branch(self, task: asyncio.Task[Any]) -> Branch | None:
        context = context_of(task)
        if context is None or context.get(current_call) is not None:
            return None
        return context.get(active_branch)


def current_branch() -> Branch | None:
    """Return the current branch, or None in a thread that has not inherited the handler's context."""
    return active_branch.get()


def current_gate() -> tuple[Branch, Gate] | None:
    """Return the current branch and the ``Gate`` that orders its events.

    Return None if the current code is not handler code, or is inside a ``Task`` method.
    """
    branch = active_branch.get()
    if branch is None or branch.gate is None or branch.run.is_over or current_call.get() is not None:
        return None
    return (branch, branch.gate) if branch.run.loop is asyncio._get_running_loop() else None  # noqa: SLF001 - it does not raise


def begin_member(
    parent: Branch,
    member: Member,
    path: str,
    coroutine: Coroutine[Any, Any, None],
    *,
    is_concurrent: bool = True,
    spared: tuple[CancelScope, ...] = (),
) -> asyncio.Task[None]:
    """Start a member of a group, such as a race, as a new branch.

    The branch is considered busy immediately, even before its asyncio task first runs.
    """
    branch = Branch(parent.run, path, None, parent)
    branch.is_member, branch.spared = True, spared
    branch.cancel_scopes += (member,)
    wrapped = BranchCoroutine(coroutine, branch, is_concurrent=is_concurrent)
    task: asyncio.Task[None] = asyncio.create_task(wrapped, name=member.label)
    if not task.done():
        parent.run.add(task, branch)
        member.tasks[task] = None
    return task


def begin_beside[T](parent: Branch, label: str, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a coroutine of the engine or an integration as a new branch with this label."""
    path, caller = (parent.path_below(label), None) if parent.is_calling else (parent.path, UNORDERED)
    branch = Branch(parent.run, path, caller, parent)
    task: asyncio.Task[T] = asyncio.create_task(BranchCoroutine(coroutine, branch, is_concurrent=True))
    if not task.done():
        parent.run.add(task, branch)
    return task


@transparent_context
def recording() -> Generator[None]:
    """Protect a journal write inside the ``with`` block from cancellation.

    A race or other group that is decided meanwhile does not cancel the writing branch until the block ends.
    """
    scopes = current_cancel_scopes()
    for scope in scopes:
        scope.recording += 1
    try:
        yield
    finally:
        for scope in scopes:
            scope.recording -= 1


def current_cancel_scopes() -> tuple[CancelScope, ...]:
    """Return the cancel scopes that enclose the current code."""
    branch = active_branch.get()
    return () if branch is None else branch.cancel_scopes


def current_members() -> tuple[Member, ...]:
    """Return the members of groups, such as races, that enclose the current code, outermost first."""
    return tuple(scope for scope in current_cancel_scopes() if isinstance(scope, Member))


def current_tries() -> tuple[Try, ...]:
    """Return the current try of each step that encloses the current code, outermost first."""
    return tuple(scope for scope in current_cancel_scopes() if isinstance(scope, Try))


def current_lineage() -> tuple[str, ...]:
    """Return the labels of the group members whose end cancels the children of the current code."""
    spared = () if (branch := active_branch.get()) is None else branch.spared
    return tuple(member.label for member in current_members() if member not in spared)


@asynccontextmanager
async def waiting_for_others() -> AsyncIterator[None]:
    """Mark a ``with`` block in which the caller waits for another execution without being suspended.

    If the block is in a handler, other handlers may use that handler's worker slot meanwhile.
    """
    branch = active_branch.get()
    if branch is None or branch.run.is_over:
        yield
        return
    run = branch.run
    caller = branch.caller if isinstance(branch.caller, int) else current_caller()
    with engine_code():
        await run.in_own_loop(run.lend_slot(caller))
        try:
            yield
        finally:
            await run.in_own_loop(run.take_slot_back(caller))


def call_as_branch_owner(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a sync handler, making the current thread the owner of its root branch."""
    branch = active_branch.get()
    assert branch is not None
    branch.caller = branch.run.caller = threading.get_ident()
    return function(*arguments)


@transparent_context
def framework_branch(parent: Branch, path: str, framework: Framework) -> Generator[None]:
    """Enter a branch for a framework that calls ``Task`` methods from its own asyncio tasks.

    Those tasks change between versions of the framework, so they all share the branch path ``path``. While
    they are only waiting for each other, they do not prevent the handler from being suspended.
    """
    is_in_order = parent.is_calling or parent.run.has_old_names
    branch = Branch(parent.run, path, FRAMEWORK if is_in_order else UNORDERED, parent)
    branch.framework = parent.run.framework = framework
    token = active_branch.set(branch)
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector may close a coroutine in another context
            active_branch.reset(token)


def step_path(name: str, ordinal: int) -> str:
    """Return the prefix of all journal names inside a step."""
    return f"{name}[{ordinal}] > "


def journal_name(path: str, name: str) -> str:
    """Join a path and a name into a journal name, or into a digest if the result would be too long."""
    return shortened(path + name) if path else name


def is_inside_step() -> bool:
    """Return whether the current code runs inside a step."""
    branch = active_branch.get()
    return branch is not None and branch.is_in_step


def current_caller() -> object:
    """Return the current asyncio task, or the thread id in a thread without an event loop."""
    try:
        return asyncio.current_task() or _NO_TASK
    except RuntimeError:
        return threading.get_ident()


_NO_TASK = sentinel("_NO_TASK")
"""The value that ``current_caller`` returns in an event loop callback, which belongs to no branch."""
