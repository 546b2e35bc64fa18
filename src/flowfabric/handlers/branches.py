"""The branches of a handler: lines of calls that run at the same time, each with its own journal places.

``asyncio.gather``, ``create_task`` and ``TaskGroup`` begin branches, and so do the groups of ``task``. The
rules this module keeps:

- A branch is named by the function that it runs, and by how many of that function its parent has begun
  before it. So the tasks that a library starts for itself change no other name.
- The tasks of a framework that calls the handler back, such as an agent library, have no names of their own.
- A call is in order if the asyncio task or the thread that owns the branch makes it. The order of other
  calls, such as those from the threads of a pool, is unknown.
- An exception of a branch reaches the code that awaits it, and never the event loop.
"""

from __future__ import annotations

import asyncio
import threading
import zlib
from abc import abstractmethod
from collections.abc import Coroutine
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from flowfabric.handlers.activity import HandlerRun
from flowfabric.handlers.calls import current_call, engine_code, next_tick, shortened
from flowfabric.handlers.interrupts import ExecutionSuspendedInterrupt

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator

    from flowfabric.handlers.awaits import Framework
    from flowfabric.handlers.gate import Gate


T = TypeVar("T")

active_branch: Final[ContextVar[Branch | None]] = ContextVar("flowfabric_branch", default=None)

NOBODY: Final = object()
"""The caller of a branch whose calls are in no known order."""
FRAMEWORK: Final = object()
"""The caller of a branch that a framework runs. Frameworks move contexts between tasks, so any task calls."""


class ExitInBranch(BaseException):
    """A branch of the handler called ``sys.exit``, or was interrupted. Only its work has failed."""


class CancelScope:
    """A part of a handler that can be stopped while the rest goes on.

    Attributes:
        is_stopped: whether nothing new may begin in it.
        tasks: the asyncio tasks that are cancelled when it is stopped, in the order of their creation.
        recording: how many journal entries it is writing.
    """

    def __init__(self) -> None:
        self.is_stopped = False
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self.recording = 0

    def stop(self) -> None:
        """Cancel it."""
        self.is_stopped = True
        for task in self.tasks:
            task.cancel()


class Member(CancelScope):
    """One of the branches that were handed to ``gather``, ``race``, ``quorum`` or ``map``.

    Attributes:
        group: names the call that it was handed to.
        label: names the member. Both names are the same in every run of the handler.
        has_won: whether the journal says that it has won its race.
        has_lost: whether the journal says that its group ended without it. It is run only to replay it.
    """

    has_won = has_lost = False

    def __init__(self, group: str, index: int) -> None:
        super().__init__()
        self.group = group
        self.label = f"{group}/{index}"


class Try(CancelScope):
    """One call of a step's function.

    Attributes:
        place: the step's name and ordinal.
        index: how many failed tries of the step are on record before it.
        names: those of the places that it has used.
    """

    def __init__(self, place: tuple[str, int], index: int) -> None:
        super().__init__()
        self.place = place
        self.index = index
        self.names: set[str] = set()


class Branch:
    """One line of calls.

    Args:
        run: the run of the handler that it is a part of.
        path: the prefix of the names of its journal places.
        caller: the asyncio task, or the number of the thread, that makes its calls; None until it runs.
        begun_by: its parent, whose gate and scopes it shares; None for the handler's own calls.

    Attributes:
        gate: delivers the events of its code; None in a handler that takes no ``task``.
        scopes: the members of groups and the tries of steps that it runs in, the outermost first.
        framework: says which modules belong to the framework that it runs in, if there is one.
        begun_at: the tick at which it was begun.
        went_on_at: the latest tick at which it made a journalled call, or began a branch that has made one.
    """

    __slots__ = (
        "begun",
        "begun_at",
        "begun_by",
        "caller",
        "framework",
        "gate",
        "is_in_step",
        "is_member",
        "path",
        "run",
        "scopes",
        "went_on_at",
    )

    def __init__(self, run: HandlerRun, path: str, caller: object, begun_by: Branch | None = None) -> None:
        self.run = run
        self.path = path
        self.caller = caller
        self.begun_by = begun_by
        self.gate: Gate | None = None if begun_by is None else begun_by.gate
        self.is_in_step: bool = begun_by is not None and begun_by.is_in_step
        self.is_member = False
        self.framework: Framework | None = None if begun_by is None else begun_by.framework
        self.scopes: tuple[CancelScope, ...] = () if begun_by is None else begun_by.scopes
        self.begun_at = next_tick()
        self.went_on_at = 0
        self.begun: dict[str, int] = begun_by.begun if begun_by and begun_by.path == path else {}
        """How many branches were begun with this path, by their label."""

    @property
    def is_calling(self) -> bool:
        """Whether this code belongs to the branch itself, so that its calls are in order."""
        if isinstance(self.caller, int):  # whatever event loop a plain handler runs in its own thread
            return self.caller == threading.get_ident()
        if self.caller is FRAMEWORK:
            return isinstance(task := current_caller(), asyncio.Task) and task.get_loop() is self.run.loop
        return self.caller is current_caller()

    @property
    def is_frameworks(self) -> bool:
        """Whether a framework has begun it for itself."""
        return self.caller is FRAMEWORK

    @property
    def is_stopped(self) -> bool:
        """Whether it has lost a race, or belongs to a try that was given up."""
        return any(scope.is_stopped for scope in self.scopes)

    def path_below(self, label: str) -> str:
        """The path of the next branch with a label."""
        number = self.begun[label] = self.begun.get(label, -1) + 1
        return f"{self.path}{label}/{number} > "

    def lineage(self) -> Iterator[Branch]:
        """This branch and its ancestors."""
        branch: Branch | None = self
        while branch is not None:
            yield branch
            branch = branch.begun_by

    def go_on(self) -> None:
        """Note that it makes a journalled call, and so has dealt with the failures that came before."""
        self.went_on_at, branch = next_tick(), self
        while (parent := branch.begun_by) is not None and parent.went_on_at < branch.begun_at:
            parent.went_on_at, branch = branch.begun_at, parent


class CoroutineWrapper(Coroutine[Any, Any, Any]):
    """A coroutine whose every resumption goes through ``_resume``."""

    def __init__(self, wrapped: Coroutine[Any, Any, Any]) -> None:
        self.wrapped = wrapped

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wrapped, name)  # so that tools see whose frames these are

    def __await__(self) -> Self:
        return self

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return self.send(None)

    def send(self, value: Any) -> Any:
        """Go on with a value."""
        return self._resume(self.wrapped.send, value)

    def throw(self, *error: Any) -> Any:
        """Go on with an exception."""
        return self._resume(self.wrapped.throw, *error)

    def close(self) -> None:
        """End the coroutine where it is."""
        self.wrapped.close()

    @abstractmethod
    def _resume(self, resume: Callable[..., Any], *values: Any) -> Any: ...


class BranchCoroutine(CoroutineWrapper):
    """The coroutine of a branch as its asyncio task runs it.

    Args:
        wrapped: the coroutine.
        branch: its branch.
        is_beside: whether it runs beside its parent. Otherwise the parent only waits for it.

    Attributes:
        task_hash: the hash of its task, the same in every run; None if it needs none.
    """

    def __init__(self, wrapped: Coroutine[Any, Any, Any], branch: Branch, *, is_beside: bool) -> None:
        super().__init__(wrapped)
        self.task_hash: int | None = None
        self._branch = branch
        self._task: asyncio.Task[Any] | None = None
        self._gate = gate = branch.gate if current_call.get() is None else None
        self._parent_path = None
        if gate is not None and is_beside:
            assert branch.begun_by is not None
            self._parent_path, line = branch.begun_by.path, gate.line(branch.path)
            gate.add_branch(branch.path, self._parent_path)
            line.tasks += 1
            own = zlib.crc32(f"{branch.path}{line.tasks}".encode(errors="replace"))
            self.task_hash = own | branch.run.salt << 48

    def close(self) -> None:
        """End the coroutine, and its branch with it."""
        super().close()
        self._end()

    def _resume(self, resume: Callable[..., Any], *values: Any) -> Any:
        branch = self._branch
        if self._task is None:  # the first time: this is its own context, and its own task
            self._task = asyncio.current_task()
            assert self._task is not None
            branch.run.add(self._task, branch)
            if self._gate is not None:
                self._gate.tasks.add(self._task)
            branch.caller = branch.caller or self._task
            active_branch.set(branch)
        try:
            return resume(*values)
        except BaseException as error:  # with StopIteration it has returned
            self._end()
            if isinstance(error, (SystemExit, KeyboardInterrupt)):
                raise ExitInBranch(f"{type(error).__name__} in a branch of the handler") from error
            raise

    def _end(self) -> None:
        gate, self._gate = self._gate, None
        if self._task is not None:
            self._branch.run.remove(self._task)
        if gate is not None:
            gate.tasks.discard(self._task)
            if self._parent_path is not None:
                gate.remove_branch(self._branch.path, self._parent_path)


class BranchingRun(HandlerRun):
    """Inside of its ``with`` block, the asyncio tasks that the handler creates are its branches.

    A task that is left behind when the handler ends goes on.

    Attributes:
        root: the branch of the handler's own calls.
    """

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
        if self.has_left:
            self.task.uncancel()
            if isinstance(error, asyncio.CancelledError):
                raise ExecutionSuspendedInterrupt from None


def current_branch() -> Branch | None:
    """The branch that this code was called in; None in a thread that knows nothing of its handler."""
    return active_branch.get()


def begin_member(
    parent: Branch, member: Member, path: str, coroutine: Coroutine[Any, Any, None], *, is_beside: bool = True
) -> asyncio.Task[None]:
    """Run a member of a group as a branch. It is at work from now on, although it has not had a turn yet."""
    branch = Branch(parent.run, path, None, parent)
    branch.is_member = True
    branch.scopes += (member,)
    wrapped = BranchCoroutine(coroutine, branch, is_beside=is_beside)
    task: asyncio.Task[None] = asyncio.create_task(wrapped, name=member.label)
    if not task.done():
        parent.run.add(task, branch)
        member.tasks[task] = None
    return task


@contextmanager
def recording() -> Iterator[None]:
    """Write a journal entry. A group that is decided meanwhile waits for it before it cancels this code."""
    scopes = current_scopes()
    for scope in scopes:
        scope.recording += 1
    try:
        yield
    finally:
        for scope in scopes:
            scope.recording -= 1


def current_scopes() -> tuple[CancelScope, ...]:
    """Everything that this code can be stopped with."""
    branch = active_branch.get()
    return () if branch is None else branch.scopes


def current_members() -> tuple[Member, ...]:
    """The members of groups that this code runs in, the outermost first."""
    return tuple(scope for scope in current_scopes() if isinstance(scope, Member))


def current_tries() -> tuple[Try, ...]:
    """The tries of steps that this code runs in, the outermost first."""
    return tuple(scope for scope in current_scopes() if isinstance(scope, Try))


def current_lineage() -> tuple[str, ...]:
    """The labels of ``current_members``."""
    return tuple(member.label for member in current_members())


@asynccontextmanager
async def waiting_for_others() -> AsyncIterator[None]:
    """Wait for another execution on the worker. In a handler, that one may have its slot meanwhile."""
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


def own_branch(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a plain handler in its own thread, whose calls are in order from now on."""
    branch = active_branch.get()
    assert branch is not None
    branch.caller = branch.run.caller = threading.get_ident()
    return function(*arguments)


@contextmanager
def framework_branch(parent: Branch, path: str, framework: Framework) -> Iterator[None]:
    """Run a framework that makes the handler's calls from asyncio tasks of its own.

    Those tasks change with its version, so all of them use ``path``. While they wait for each other, they do
    not keep the handler on its worker.
    """
    is_in_order = parent.is_calling or parent.run.has_old_names
    branch = Branch(parent.run, path, FRAMEWORK if is_in_order else NOBODY, parent)
    branch.framework = parent.run.framework = framework
    token = active_branch.set(branch)
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector closes a coroutine in any context
            active_branch.reset(token)


def step_path(name: str, ordinal: int) -> str:
    """The prefix of the names of everything that is journalled in a step."""
    return f"{name}[{ordinal}] > "


def journal_name(path: str, name: str) -> str:
    """The name of a place below a path, as a digest if the path makes it longer than names may be."""
    return shortened(path + name) if path else name


def is_inside_step() -> bool:
    """Whether this code runs in a step."""
    branch = active_branch.get()
    return branch is not None and branch.is_in_step


def current_caller() -> object:
    """Who makes the calls of this code: an asyncio task, or a thread without an event loop."""
    try:
        return asyncio.current_task() or _NO_TASK
    except RuntimeError:
        return threading.get_ident()


_NO_TASK: Final = object()
"""The caller in a callback of the event loop, which belongs to no branch."""
