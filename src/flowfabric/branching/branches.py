"""The branches of a handler: lines of calls that run at the same time, each with its own places.

``asyncio.gather``, ``create_task`` and ``TaskGroup`` begin branches. A task factory sees each of
them begin, for only the order in which they were created is the same in every run of a handler.

The rules this module keeps:

- A branch is called by the function that it runs and by how many of that function were begun before it
  where it was begun. So what libraries begin by themselves moves no number.
- A call is in order if it is made by the asyncio task, or the thread, that the branch belongs to. Nobody
  knows the order of all others, as of those in the threads of a pool.
- What a branch raises reaches whoever awaits it, and never the event loop.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import threading
from abc import abstractmethod
from collections.abc import Coroutine
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol, Self, TypeVar

from flowfabric.branching.handler_run import HandlerRun
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.interrupts import ExecutionSuspendedInterrupt

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Iterator


T = TypeVar("T")

_current: ContextVar[Branch | None] = ContextVar("flowfabric_branch", default=None)

next_moment: Final = itertools.count().__next__
"""Numbers that say which of two things in a handler came first."""

_NOBODY: Final = object()
"""The caller of a branch whose calls are in no order."""

_CALLS: Final = "flowfabric.task.task"
"""The module of the calls of a task. A call that runs as an asyncio task is made where it was written."""


class ExitInBranch(BaseException):
    """A branch of the handler called ``sys.exit``, or was interrupted. Only its work has failed."""


class CancelScope:
    """A part of a handler that can be stopped while the rest goes on.

    Attributes:
        is_stopped: whether nothing new may begin in it.
        tasks: the asyncio tasks that are cancelled when it is stopped.
        recording: how many journal entries it is writing.
    """

    def __init__(self) -> None:
        self.is_stopped = False
        self.tasks: set[asyncio.Task[Any]] = set()
        self.recording = 0
        self._is_to_cancel = False

    def stop(self) -> None:
        """Cancel it, as soon as what it has finished is on record."""
        self.is_stopped = True
        self._is_to_cancel = self.recording > 0
        if not self._is_to_cancel:
            for task in self.tasks:
                task.cancel()

    def recorded(self) -> None:
        """An entry is written. The code behind it gets one turn, in which it may register a compensation."""
        self.recording -= 1
        if self._is_to_cancel and not self.recording:
            self._is_to_cancel = False
            asyncio.get_running_loop().call_soon(self.stop)


class Order(Protocol):
    """Ends the waits of the members of a race one by one."""

    def add(self, members: Iterable[Member]) -> None:
        """Have the waits of these members end in this order."""

    async def turn(self, moment: tuple[float, float]) -> None:
        """Wait until all that happened before a moment has been dealt with."""


class Member(CancelScope):
    """One of the branches that were handed to ``gather``, ``race``, ``quorum`` or ``map``.

    Attributes:
        group: names the call that it was handed to.
        label: names the member. Both names are the same in every run of the handler.
        order: in which its waits end; None unless it takes part in a race that is not decided.
        is_behind: whether it is still on its way to a place where it waits or works.
        unused_signals: the sequence numbers of signals that reached it after it had lost.
    """

    def __init__(self, group: str, index: int) -> None:
        super().__init__()
        self.group = group
        self.label = f"{group}/{index}"
        self.order: Order | None = None
        self.is_behind = True
        self.unused_signals: list[int] = []


class Try(CancelScope):
    """One call of a step's function.

    Attributes:
        index: how many failed tries of the step are on record before it.
        names: those of the places that it has used.
    """

    def __init__(self, index: int) -> None:
        super().__init__()
        self.index = index
        self.names: set[str] = set()


class Branch:
    """One line of calls.

    Args:
        run: the run of the handler that it is a part of.
        path: what leads the names of its places in the journal.
        caller: the asyncio task, or the number of the thread, that makes its calls; None until it runs.
        begun_by: the branch that it was begun in; None for the handler's own calls.
        is_in_step: whether it runs as a part of a step.
    """

    __slots__ = (
        "_begun",
        "begun_at",
        "begun_by",
        "caller",
        "is_in_step",
        "is_member",
        "path",
        "run",
        "scopes",
    )

    def __init__(
        self,
        run: HandlerRun,
        path: str,
        caller: object,
        begun_by: Branch | None = None,
        *,
        is_in_step: bool = False,
    ) -> None:
        self.run = run
        self.path = path
        self.caller = caller
        self.begun_by = begun_by
        self.is_in_step = is_in_step
        self.is_member = False
        self.scopes: tuple[CancelScope, ...] = () if begun_by is None else begun_by.scopes
        """The members of groups and the tries of steps that it runs in, the outermost first."""
        self.begun_at = next_moment()
        self._begun: dict[str, int] = {}
        """How many branches were begun here, by the function that they run."""

    @property
    def is_calling(self) -> bool:
        """Whether this code belongs to the branch itself, so that its calls are in order."""
        if isinstance(self.caller, int):  # whatever event loop a plain handler runs in its own thread
            return self.caller == threading.get_ident()
        return self.caller is current_caller()

    def begin(self, coroutine: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
        """The coroutine of a new asyncio task, as a branch of this one."""
        frame = getattr(coroutine, "cr_frame", None)
        module = "" if frame is None else str(frame.f_globals.get("__name__"))
        if isinstance(coroutine, BranchCoroutine) or (module != _CALLS and module.startswith("flowfabric.")):
            return coroutine
        self.run.has_branches = True
        path = self.path
        if self.is_calling and module != _CALLS:
            function = getattr(coroutine, "__name__", type(coroutine).__name__)
            number = self._begun[function] = self._begun.get(function, -1) + 1
            path = f"{path}{function}/{number} > "
        return self.continued(coroutine, path)

    def continued(self, coroutine: Coroutine[Any, Any, T], path: str | None = None) -> BranchCoroutine:
        """A coroutine that runs as another asyncio task and belongs here, or to a path below."""
        caller = None if self.is_calling else _NOBODY
        here = self.path if path is None else path
        return BranchCoroutine(coroutine, Branch(self.run, here, caller, self, is_in_step=self.is_in_step))

    def is_within(self, other: Branch) -> bool:
        """Whether it is the other one, or was begun in it or in one of its branches."""
        branch: Branch | None = self
        while branch is not None and branch is not other:
            branch = branch.begun_by
        return branch is other

    def comes_after(self, other: Branch, moment: int) -> bool:
        """Whether this branch can go on only because what happened in another one at a moment is dealt with.

        So it is if the other one was begun here, or if both were begun by one that went on after that
        moment and began this one.
        """
        branch: Branch | None = self
        begun_at = next_moment()
        while branch is not None and not other.is_within(branch):
            begun_at = branch.begun_at
            branch = branch.begun_by
        return branch is not None and moment < begun_at


class CoroutineWrapper(Coroutine[Any, Any, Any]):
    """A coroutine whose every resumption goes through ``_resume``."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._coroutine = coroutine

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)  # so that tools see whose frames these are

    def __await__(self) -> Self:
        return self

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return self.send(None)

    def send(self, value: Any) -> Any:
        """Go on with a value."""
        return self._resume(self._coroutine.send, value)

    def throw(self, *error: Any) -> Any:
        """Go on with an exception."""
        return self._resume(self._coroutine.throw, *error)

    def close(self) -> None:
        """End the coroutine where it is."""
        self._coroutine.close()

    @abstractmethod
    def _resume(self, resume: Callable[..., Any], *values: Any) -> Any: ...


class BranchCoroutine(CoroutineWrapper):
    """The coroutine of a branch as its asyncio task runs it."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], branch: Branch) -> None:
        super().__init__(coroutine)
        self._branch = branch
        self._task: asyncio.Task[Any] | None = None

    def close(self) -> None:
        """End the coroutine, and its branch with it."""
        super().close()
        if self._task is not None:
            self._branch.run.remove(self._task)

    def _resume(self, resume: Callable[..., Any], *values: Any) -> Any:
        run = self._branch.run
        run.moves += 1
        if self._task is None:  # the first time: this is its own context, and its own task
            self._task = asyncio.current_task()
            assert self._task is not None
            run.add(self._task, self._branch)
            if self._branch.caller is None:
                self._branch.caller = self._task
                _current.set(self._branch)
        try:
            return resume(*values)
        except BaseException as error:  # with StopIteration it has returned
            run.remove(self._task)
            if isinstance(error, (SystemExit, KeyboardInterrupt)):
                raise ExitInBranch(f"{type(error).__name__} in a branch of the handler") from error
            raise


class BranchTaskFactory:
    """Makes asyncio tasks as they were made before, and has handlers' branches begin in them."""

    def __init__(self, inner: Callable[..., Any] | None) -> None:
        self.inner = inner
        self.handlers = 0
        """How many handlers run that need it."""

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        """Make an asyncio task."""
        branch = _current.get()
        if branch is not None:
            coroutine = branch.begin(coroutine)
        if self.inner is None:
            return asyncio.Task(coroutine, loop=loop, **options)
        return self.inner(loop, coroutine, **options)

    def __getattr__(self, name: str) -> Any:
        # Libraries look at a factory to see whether it is the one for eager tasks.
        return getattr(self.inner, name)


class BranchingRun(HandlerRun):
    """Inside of its ``with`` block, the asyncio tasks that the handler creates are its branches.

    The event loop keeps its own task factory. Whoever is left behind when the handler ends goes on.
    """

    def __enter__(self) -> Self:
        factory = self.loop.get_task_factory()
        if not isinstance(factory, BranchTaskFactory):
            factory = BranchTaskFactory(factory)
            try:  # noqa: SIM105 - three calls less for every handler
                self.loop.set_task_factory(factory)
            except NotImplementedError:  # a loop without factories: names are then used once only
                pass
        factory.handlers += 1
        self._factory = factory
        self._token = _current.set(Branch(self, "", self.caller))
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self.is_over = True
        _current.reset(self._token)
        factory = self._factory
        factory.handlers -= 1
        if not factory.handlers and self.loop.get_task_factory() is factory:
            self.loop.set_task_factory(factory.inner)
        if self.has_left:
            self.task.uncancel()
            if isinstance(error, asyncio.CancelledError):
                raise ExecutionSuspendedInterrupt from None


def current_branch() -> Branch | None:
    """The branch that this code was called in; None in a thread that knows nothing of its handler."""
    return _current.get()


def begin_member(
    run: HandlerRun, member: Member, path: str, coroutine: Coroutine[Any, Any, None]
) -> asyncio.Task[None]:
    """Run a member of a group as a branch. It is at work from now on, although it has not had a turn yet."""
    branch = Branch(run, path, None, _current.get(), is_in_step=is_inside_step())
    branch.is_member = run.has_branches = True
    branch.scopes += (member,)
    task: asyncio.Task[None] = asyncio.create_task(BranchCoroutine(coroutine, branch), name=member.label)
    if not task.done():
        run.add(task, branch)
        member.tasks.add(task)
    return task


def reach_present() -> None:
    """Note that this code has come to a place that the journal does not answer at once.

    Raises:
        CancelledError: it has lost a race, or belongs to a try that was given up.
    """
    for scope in current_scopes():
        if scope.is_stopped:
            raise asyncio.CancelledError
        if isinstance(scope, Member):
            scope.is_behind = False


@contextmanager
def recording() -> Iterator[None]:
    """Write a journal entry. Whoever stops this code meanwhile waits for it."""
    scopes = current_scopes()
    for scope in scopes:
        scope.recording += 1
    try:
        yield
    finally:
        for scope in scopes:
            scope.recorded()


def current_scopes() -> tuple[CancelScope, ...]:
    """Everything that this code can be stopped with."""
    branch = _current.get()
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


def continued(coroutine: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
    """What a thread has the event loop do and waits for, as a part of the thread's own branch."""
    branch = _current.get()
    return coroutine if branch is None else branch.continued(coroutine)


@asynccontextmanager
async def waiting_for_others() -> AsyncIterator[None]:
    """Wait for another execution. In a handler, that one may have its place on the worker meanwhile."""
    branch = _current.get()
    if branch is None or branch.run.is_over:
        yield
        return
    run = branch.run
    caller = branch.caller if isinstance(branch.caller, int) else current_caller()
    for member in current_members():  # a race need not wait for it to reach an earlier answer
        member.is_behind = False
    await run.in_own_loop(run.lend_slot(caller))
    try:
        yield
    finally:
        await run.in_own_loop(run.take_slot_back(caller))


def own_branch(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a plain handler in its own thread, whose calls are in order from now on."""
    branch = _current.get()
    assert branch is not None
    branch.caller = branch.run.caller = threading.get_ident()
    return function(*arguments)


@contextmanager
def inside_step(run: HandlerRun, name: str, ordinal: int, *scopes: CancelScope) -> Iterator[None]:
    """Run code in a step: what it journals has the step in its name."""
    branch = Branch(run, step_path(name, ordinal), current_caller(), _current.get(), is_in_step=True)
    branch.scopes += scopes
    token = _current.set(branch)
    try:
        yield
    finally:
        _current.reset(token)


def leave_branch() -> None:
    """Keep the asyncio tasks that this one begins from becoming branches of the handler."""
    _current.set(None)


def step_path(name: str, ordinal: int) -> str:
    """What leads the names of everything that is journalled in a step."""
    return f"{name}[{ordinal}] > "


def journal_name(path: str, name: str) -> str:
    """The name of a place below a path, as a digest if the path makes it longer than names may be."""
    full_name = path + name
    if not path or len(full_name) <= NAME_CHARS_MAX:
        return full_name
    return hashlib.sha256(full_name.encode(errors="surrogatepass")).hexdigest()


def is_inside_step() -> bool:
    """Whether this code runs in a step."""
    branch = _current.get()
    return branch is not None and branch.is_in_step


def current_caller() -> object:
    """Who makes the calls of this code: an asyncio task, or a thread without an event loop."""
    try:
        return asyncio.current_task() or _NO_TASK
    except RuntimeError:
        return threading.get_ident()


_NO_TASK: Final = object()
"""The caller in a callback of the event loop, which belongs to no branch."""
