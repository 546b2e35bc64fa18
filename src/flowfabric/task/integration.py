"""The interface through which integrations record a library's calls, and count what they cost.

Integrations use this module and the public methods of ``Task``, and do not read the journal themselves.
"""

import asyncio
import functools
from collections.abc import Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, NoReturn

from flowfabric.codec import Undecodable, Unencodable
from flowfabric.codec.roundtrip import is_equal
from flowfabric.contracts.journal import FORMAT_4, FORMAT_7
from flowfabric.core.journal.roles import PAUSE_NAME, Role
from flowfabric.engine.event_loop import running_loop
from flowfabric.handlers.dependencies import Dependency
from flowfabric.reruns.branches import begin_beside, current_branch, current_tries, framework_branch
from flowfabric.reruns.calls import current_call
from flowfabric.reruns.sync.contexts import THREADS_INHERIT_CONTEXT, is_in_inherited_context
from flowfabric.task.base import TaskBase, runtime_of
from flowfabric.task.calls.paid_calls import PaidCall, UnrecordedAnswer, beside_paid_calls, has_counted
from flowfabric.task.calls.reservations import REQUESTS
from flowfabric.task.calls.signal_stops import Operation, SignalStop
from flowfabric.task.calls.steps import run_step
from flowfabric.task.calls.text_frames import FRAME_CHARS_MAX, TextFrames
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.failures import Failure, ReturnedFailures
from flowfabric.task.journal.step_values import return_type, step_bytes, value_from_bytes
from flowfabric.task.matching.call_values import Opaque
from flowfabric.task.matching.fingerprints import digest_of, set_purpose
from flowfabric.task.matching.turns import Turns
from flowfabric.task.matching.variants import Traits, Variant, Variants
from flowfabric.task.runtime import Runtime
from flowfabric.task.stored_errors.exceptions import StepFailure, error_of
lazy from flowfabric.task.task import Task

__all__ = [
    "FRAME_CHARS_MAX",
    "PAUSE_NAME",
    "REQUESTS",
    "Integration",
    "LibraryStep",
    "Operation",
    "PaidCall",
    "Traits",
    "Turns",
    "UnrecordedAnswer",
    "Variant",
    "beside_paid_calls",
    "is_recordable",
    "return_type",
    "running_task",
    "set_purpose",
]


class Integration:
    """An integration's access to a handler run. Unless stated otherwise, methods run in the worker's loop.

    Attributes:
        loop: the worker's event loop.
    """

    def __init__(self, task: TaskBase) -> None:
        self._runtime = runtime_of(task)
        self.loop = self._runtime.run.loop

    # Recording

    def step(self, name: str, *, alike: str) -> LibraryStep:
        """Take the next place in the journal for a call. Step options do not apply to it.

        Args:
            name: the step's name. Calls with one name get their results in the order of their uses.
            alike: a digest that is equal for interchangeable calls. It tells a thread pool's calls apart.
        """
        return LibraryStep(self._runtime, name, alike)

    async def optional_step(self, name: str, function: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a step that a re-run may omit, and that waits for no budget."""
        journal_key = self._runtime.journal.next_key(name)
        call = self._runtime.journal.call(journal_key, is_optional=True)
        await run_step(self._runtime, journal_key, functools.partial(function), call=call)

    async def variant(
        self, name: str, *, alike: str, traits: Traits, is_account: Callable[[str], bool], has_effect: bool
    ) -> Variant:
        """Tell a thread pool's call from others with the same ``name`` and ``alike``; see ``variants``.

        Append the variant's ``suffix`` to ``alike``, and call its ``store`` first in the step's function.
        """
        variants = self.shared(Variants, self._runtime.journal, is_account)
        return await variants.choose(f"{name} {alike}", traits, has_effect=has_effect)

    def turns(self, is_limit: Callable[[str], bool], is_tool: Callable[[str], bool]) -> Turns:
        """Return the checker that keeps an agent's tool calls in their turns."""
        return self.shared(Turns, self._runtime.journal, self._runtime.matcher.guard, is_limit, is_tool)

    def shared[T](self, cls: type[T], *arguments: Any) -> T:
        """Return this run's instance of a class, which is built with the arguments on first use."""
        instances = self._runtime.integrations
        if cls not in instances:
            instances[cls] = cls(*arguments)
        instance: T = instances[cls]
        return instance

    def paid_call(self, name: str, reserve: Mapping[str, int] | None, host: str = "") -> PaidCall:
        """Return the meter for one paid call, to be entered inside the call's step."""
        return PaidCall(self._runtime, name, reserve, host)

    def text_frames(
        self, frame_type: str, correlation_id: str | None, *, is_value: bool = False
    ) -> TextFrames:
        """Return a writer that stores text as frames, without waiting for the store after each piece."""
        return TextFrames(self._runtime, frame_type, correlation_id, is_value=is_value)

    def has_counted(self, answer_id: str) -> bool:
        """Return whether this execution has counted an answer that can be fetched again."""
        return has_counted(self._runtime, answer_id)

    @property
    def has_old_journal(self) -> bool:
        """Whether the execution began before store format 4, so that its steps must keep their old names."""
        return self._runtime.claim.journal_format < FORMAT_4

    @property
    def deadline_at(self) -> int | None:
        """The time at which the run expires, unless it has no deadline or is rolling back."""
        return self._runtime.claim.waits_end_at

    @property
    def is_in_order(self) -> bool:
        """Whether the current code makes its calls in the same order in every run, unlike a thread pool."""
        return self._runtime.journal.branch().is_calling

    def note_varying_result(self) -> None:
        """State that the handler gets a value that differs in a re-run, so that later calls have no drift."""
        self._runtime.has_varying_result |= not self._runtime.journal.branch().is_in_step

    def hold_back(self, reason: str) -> NoReturn:
        """Stop the handler, and make the execution wait for other code."""
        self._runtime.leased.hold_back(reason)

    def set_pause_spent(self, *, is_spent: bool) -> None:
        """State whether an earlier run has spent the next ``asyncio.sleep``, unless a call comes first."""
        branch = self._runtime.journal.branch()
        assert branch.gate is not None
        if is_spent:
            branch.gate.timers.spent_pauses[branch.path] = branch.gate.code.line(branch.path).anchor
        else:
            branch.gate.timers.spent_pauses.pop(branch.path, None)

    # Running code

    @property
    def has_old_branches(self) -> bool:
        """Whether the execution began before store format 3, whose journals name branches in another way."""
        return self._runtime.run.has_old_names

    def framework_branch(
        self, is_framework: Callable[[str], bool], *, label: str = "", segment: str = ""
    ) -> AbstractContextManager[None]:
        """Return a block in which a framework's own asyncio tasks share one branch of the handler.

        Args:
            is_framework: a predicate for the modules whose tasks only wait for each other.
            label: a label for a new, numbered branch.
            segment: the whole name of a new branch. Without either, the current branch is used.
        """
        parent = self._runtime.journal.branch()
        path = parent.path_below(label) if label else f"{parent.path}{segment} > " if segment else parent.path
        return framework_branch(parent, path, is_framework)

    def start_beside[T](self, label: str, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in a new branch, so that the caller's later calls are not nested in its steps."""
        if (parent := current_branch()) is None:
            coroutine.close()
            raise RuntimeError(f"a {label} of a handler's client must be opened inside that handler")
        return begin_beside(parent, label, coroutine)

    def signal_stop(self, name: str | None) -> SignalStop:
        """Return the stop of a piece of work by the signal with this name."""
        return SignalStop(self._runtime, name)

    def borrow(
        self, dependency: Dependency, *, retire_on: tuple[type[Exception], ...]
    ) -> AbstractAsyncContextManager[Any]:
        """Return a block, for use inside a step, that yields the value of a worker-scoped dependency.

        If the block raises an error in ``retire_on``, later blocks get a new value, and the old one is closed
        after its last user.
        """
        return self._runtime.borrow(dependency, retire_on)

    def block_on[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """In a sync handler's thread, run a coroutine in the worker's loop and return its result."""
        return self._runtime.block_on(coroutine)

    @property
    def is_in_handler(self) -> bool:
        """Whether the current code, in any thread, is a part of the running handler."""
        branch = current_branch()
        return branch is not None and branch.run is self._runtime.run and not branch.run.is_over

    @property
    def is_in_loop(self) -> bool:
        """Whether the current code runs in the worker's event loop."""
        return running_loop() is self.loop


class LibraryStep:
    """A step that an integration makes for a library.

    Attributes:
        has_run: whether the step's function was called in this run.
    """

    has_run = False

    def __init__(self, runtime: Runtime, name: str, alike: str) -> None:
        self._runtime, self._journal = runtime, runtime.journal
        self._branch = self._journal.branch()
        self._is_checked = self._branch.is_calling and not self._branch.is_in_step
        self._values = Opaque(alike)
        self._key = self._journal.next_key(name, alike=alike, fingerprint=digest_of, arguments=self._values)
        self._failure: Failure | None = None

    def recorded[T](self, returns: type[T]) -> T | BaseException | None:
        """Return the result or the exception that ``run`` will take from the journal, without waiting."""
        journal, journal_key = self._journal, self._key
        if (entry := journal.recorded.get(journal_key)) is not None:
            result: T = journal.value_of(entry, returns)
            return result
        retries = journal.count(journal_key, Role.RETRY)
        entry = journal.recorded.get(attachment_key(journal_key, Role.FAILURE, retries))
        if entry is None and journal.repeats_failures:
            entry = journal.recorded.get(attachment_key(journal_key, Role.FAILURE, retries - 1))
        if entry is None:
            return None
        return error_of(journal.value_of(entry, StepFailure), None, journal.hold_back_for(journal_key))

    async def run[T](
        self, function: Callable[[], Coroutine[Any, Any, T]], fingerprint: str, *, may_vary: bool = False
    ) -> T:
        """Return the recorded result, or call the function and record its result as its annotated type.

        Args:
            function: the step's function.
            fingerprint: a digest of the call's arguments. If two calls swap their fingerprints, the
                execution is held back.
            may_vary: whether the digest covers a possible credential, so that a change is no drift.
        """

        @functools.wraps(function)
        async def step(_fingerprint: str) -> T:
            self.has_run = True
            return await function()

        call = self._journal.call(self._key)
        call.arguments = self._values
        try:
            result: T = await run_step(
                self._runtime, self._key, functools.partial(step, fingerprint), call=call, may_vary=may_vary
            )
        finally:
            self._failure = call.failure
        return result

    def takes_place_of(self, prefix: str) -> bool:
        """Return whether an earlier run has made another call here, whose name has a prefix."""
        journal = self._journal
        is_new = self._is_checked and not journal.count(self._key, Role.FAILURE)
        return is_new and self._runtime.matcher.guard.next_unreached(self._branch.path, prefix) is not None

    def pass_failure_on(self, raised: BaseException | None = None) -> None:
        """State that the step's failure, if any, now reaches the library, which may raise its own exception.

        If that exception ends the attempt, the next attempt makes the call again.

        Args:
            raised: the library's exception, if it is already on its way.
        """
        if self._failure is not None:
            journal = self._journal
            journal.returned_failures = journal.returned_failures or ReturnedFailures()
            journal.returned_failures.add(self._failure, raised)


def running_task() -> Task | None:
    """Return the task of the handler that the current code belongs to, if that code can record calls.

    A run that began before format 7 has made such calls without recording them, and goes on that way.
    """
    branch = None if THREADS_INHERIT_CONTEXT and is_in_inherited_context() else current_branch()
    if branch is None or branch.run.runtime is None or branch.run.is_over or current_call.get() is not None:
        return None
    if branch.is_shared or any(one.has_ended or one.in_transaction for one in current_tries()):
        return None
    runtime: Runtime | None = branch.run.runtime()
    task: Task | None = None if runtime is None or runtime.claim.journal_format < FORMAT_7 else runtime.task()
    return task


def is_recordable(name: str, value: Any, returns: Any) -> bool:
    """Return whether a step's result would come back from the journal unchanged."""
    try:
        return is_equal(value, value_from_bytes(step_bytes(name, value, returns), returns))
    except Unencodable, Undecodable:
        return False
