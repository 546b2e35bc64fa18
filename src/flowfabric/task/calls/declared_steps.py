"""Running a call of a declared step, and registering its ``undo`` within that call.

The registration has the journal key that an ``on_rollback`` after the step would have. A step that is awaited
alone takes that key once it has a result. Concurrent steps of one branch end in any order, so they take it
when they start, and the items of a ``map`` when that starts.

An ``undo`` that is a ``def`` runs in a thread. A declared step that serves as a compensation has no ``undo``.
"""

import asyncio
import functools
import inspect
from collections.abc import Coroutine, Generator
from typing import Any, Final

from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.errors import InvalidInput
from flowfabric.reruns.branches import Branch, active_branch, is_inside_step
from flowfabric.reruns.calls import next_tick
from flowfabric.task.calls.registrations import register_undo
from flowfabric.task.calls.steps import require_recordable, run_step
from flowfabric.task.calls.tries import Invoke
from flowfabric.task.journal.cancellers import is_given_up
from flowfabric.task.journal.entries import label_of
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.journal.step_options import NO_OPTIONS, StepOptions
from flowfabric.task.journal.step_values import return_type
from flowfabric.task.matching.fingerprints import fingerprint_of_step
from flowfabric.task.runtime import Runtime
from flowfabric.task.step_definitions import DeclaredCall, bind, declared_call
from flowfabric.util.blocks import transparent_context

_IN_THREAD: Final = StepOptions(in_thread=True)


class DeclaredStep:
    """One call of a declared step. The constructor takes its place in the calling branch.

    Raises:
        InvalidInput, TypeError: as for ``Undo``.
    """

    def __init__(self, runtime: Runtime, name: str, declared: DeclaredCall) -> None:
        self._runtime, self._options, self.call = runtime, declared.options, declared.call
        self._undo = None if declared.undo is None else Undo(runtime, name, declared)
        journal = runtime.journal
        self.journal_key = journal.next_key(name, fingerprint=fingerprint_of_step, arguments=declared.call)
        if self._undo is not None:
            self._caller = journal.branch()
            journal.compensations.unstarted[self._caller.path] += 1

    def run(self, invoke: Invoke | None = None) -> Coroutine[Any, Any, Any]:
        """Return the step's recorded result, or run the step; see ``run_step``."""
        if self._undo is None:
            return run_step(self._runtime, self.journal_key, self.call, self._options, invoke=invoke)
        return self._run_with(self._undo, invoke)

    async def _run_with(self, undo: Undo, invoke: Invoke | None) -> Any:
        runtime, caller, branch = self._runtime, self._caller, self._runtime.journal.branch()
        unstarted = runtime.journal.compensations.unstarted
        unstarted.subtract(caller.path)
        if branch is not caller or not branch.is_calling or branch.framework or unstarted[caller.path]:
            # After `task.gather(book(1), book(2))`, the caller would register both compensations.
            is_gathered = branch.is_member and branch.begun_by is caller and not branch.called_at
            owner = Branch(branch.run, caller.path, branch.caller, branch) if is_gathered else branch
            token = active_branch.set(owner)
            try:
                undo.allocate_key(label_of(self.journal_key))
            finally:
                active_branch.reset(token)
        return await run_step(
            runtime, self.journal_key, self.call, self._options, invoke=invoke, register=undo.register
        )


class MappedSteps:
    """The steps of a ``map`` of a function, which may be a declared step.

    Attributes:
        whole: the function with all items as its argument, by which a retry knows the map.
        calls: the function with each item.
        undos: the compensation of each item, or none at all.
    """

    def __init__(self, runtime: Runtime, function: Any, items: list[Any], options: StepOptions) -> None:
        named = function.func if isinstance(function, functools.partial) else function
        self._runtime, self.options = runtime, options
        self.name: str = getattr(named, "__name__", type(named).__name__)
        self.whole = bind(function, items)
        self.calls = [bind(function, item) for item in items]
        self.undos: list[Undo] = []
        if (declared := declared_call(self.whole, options)) is not None:
            self.whole, self.options = declared.call, declared.options
            if named is not asyncio.to_thread:  # Unfinished runs know such a map's steps as "to_thread".
                self.name = declared.name
            steps = [step for call in self.calls if (step := declared_call(call, options))]
            self.calls = [step.call for step in steps]
            self.undos = [Undo(runtime, self.name, step) for step in steps if step.undo is not None]

    @transparent_context
    def registering(self) -> Generator[None]:
        """Allocate the compensations' keys, and note at the block's end if the handler gets no results."""
        for undo in self.undos:
            undo.allocate_key(None)
        branch, called_at = self._runtime.journal.branch(), next_tick()
        is_wanted = has_failed = False
        try:
            yield
            is_wanted = not branch.is_stopped
        except Exception:
            has_failed = True
            raise
        finally:
            if self.undos and not is_wanted:
                is_unwanted = not has_failed and is_given_up(branch, called_at)
                for undo in self.undos:
                    undo.withhold_result(is_given_up=is_unwanted)


class Undo:
    """The compensation of one call of a step with ``undo=``.

    Raises:
        InvalidInput: the call is inside another step, or the compensation's name is invalid.
        TypeError: the compensation could not be called with the step's arguments.
    """

    _journal_key: JournalKey | None = None
    _step_key: JournalKey | None = None
    """The key of the step, once this run has registered the compensation."""

    def __init__(self, runtime: Runtime, step_name: str, step: DeclaredCall) -> None:
        assert step.undo is not None
        if is_inside_step():
            raise InvalidInput(
                f"The step {step_name!r} has undo=, so it cannot run inside another step or a compensation, "
                "which does not run again to register it. Call it from the handler, or from a function that "
                "is no step. If it has another decorator, put @step above that one.",
                field="undo",
            )
        require_fit(step_name, step.undo.func, step.undo.args, step.undo.keywords)
        self._runtime, self._step_name, self._step_call, self._undo = runtime, step_name, step.call, step.undo
        self._name = f"on_rollback {self._compensation(None).name}"
        require_recordable(runtime, runtime.journal.peek_key(self._name), int)

    def allocate_key(self, result: Any) -> JournalKey:
        """Take the next key in the calling branch. A retry knows it by the result, or a stand-in for that."""
        self._journal_key = self._runtime.journal.next_key(
            self._name, fingerprint=fingerprint_of_step, arguments=self._compensation(result).call
        )
        return self._journal_key

    async def register(self, call: JournalCall, step_key: JournalKey, result: Any) -> None:
        """Register the compensation of a recorded step, from within ``call``, and pass on a cancellation."""
        await self._register(call, step_key, result)
        if call.is_cancel_requested:
            raise asyncio.CancelledError

    async def _register(self, call: JournalCall, step_key: JournalKey, result: Any) -> None:
        journal_key = self._journal_key or self.allocate_key(result)
        await register_undo(self._runtime, call, journal_key, step_key, self._compensation(result))
        self._step_key = step_key
        self._runtime.journal.shielded_steps().register_undo(step_key, journal_key)

    async def register_if_recorded(self, map_call: JournalCall, step_key: JournalKey) -> None:
        """Register for an item of a ``map`` that has failed, whose items a re-run need not start."""
        journal = self._runtime.journal
        if self._step_key is None and (entry := journal.get(step_key, Role.STEP)) is not None:
            await self._register(map_call, step_key, journal.value_of(entry, return_type(self._step_call)))

    def withhold_result(self, *, is_given_up: bool) -> None:
        """Take note that the handler does not get the step's result, if there is one."""
        if self._step_key is not None:
            self._runtime.journal.shielded_steps().withheld[self._step_key] = is_given_up

    def _compensation(self, result: Any) -> DeclaredCall:
        undo = self._undo
        call = functools.partial(undo.func, result, *undo.args, **undo.keywords)
        options = NO_OPTIONS if inspect.iscoroutinefunction(undo.func) else _IN_THREAD
        return declared_call(call, NO_OPTIONS) or DeclaredCall(f"undo {self._step_name}", call, options, None)


def require_fit(step_name: str, undo: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Raise ``TypeError`` unless a compensation accepts a step's result and then these arguments."""
    try:
        signature = inspect.signature(undo)
    except ValueError:  # Some built-in functions have no signature.
        return
    try:
        signature.bind(None, *args, **kwargs)
    except TypeError as error:
        raise TypeError(
            f"The undo of the step {step_name!r} does not fit it: {error}. It must take the step's result, "
            "after `self` in a method, and then the step's own parameters."
        ) from None
