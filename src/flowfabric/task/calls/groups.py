"""Groups of branches: ``gather``, ``race``, ``quorum`` and ``map``. Each branch is a member of its group.

- A member's journal keys derive from the group's key and the member's index, so timing does not affect them.
- Unlike a step, a group is not skipped in a re-run. All its members run again, and each receives its events
  in the stored order.
- Once a group's outcome is decided, no member starts a new call. After a failure, running steps are given
  time to finish, except in a race with ``fail_fast``.
- The exception is clean-up code, which is neither refused nor cancelled, and which the group waits for; see
  ``lifetimes.stopped_members``. Journals before format 7 lack its calls, so there it is stopped too.
- The winners of a race are recorded, so that no deployment or retry can change them.
- The children of a failed group are cancelled only if the handler catches the failure and continues, because
  a retry would still need them.
"""

import asyncio
import functools
import inspect
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from typing import Any, Final

from flowfabric.contracts.journal import FORMAT_7
from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.order import Flag
from flowfabric.core.journal.roles import GROUP_STOP_SUFFIX, JournalKey, Role
from flowfabric.handlers import BoundCall, Handler
from flowfabric.reruns.activity import GRACE_S
from flowfabric.reruns.awaits import Join, frames_ended_by
from flowfabric.reruns.branches import Member, begin_member, journal_name
from flowfabric.reruns.calls import LAST, next_tick
from flowfabric.reruns.interrupts import Interrupt
from flowfabric.reruns.lifetimes.stopped_members import shielded_from_anyio, spared_now
from flowfabric.task.calls.children import cancel_children_of, map_children
from flowfabric.task.calls.declared_steps import MappedSteps
from flowfabric.task.calls.steps import run_step
from flowfabric.task.calls.tries import Invoke
from flowfabric.task.journal.cancellers import is_given_up
from flowfabric.task.journal.checks import Repetition
from flowfabric.task.journal.entries import attachment_key, label_of
from flowfabric.task.journal.failures import Failure
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.journal.step_options import StepOptions
from flowfabric.task.matching.fingerprints import fingerprint_of_branches, fingerprint_of_step
from flowfabric.task.runtime import Runtime
from flowfabric.task.stored_errors.exceptions import StepFailure
from flowfabric.util import arguments
from flowfabric.util.blocks import transparent_context

log = logging.getLogger("flowfabric.worker")

Start = Callable[[], Awaitable[Any]]
"""A function that starts one branch of a ``gather``, ``race``, ``quorum`` or ``map``."""

POLL_S: Final = 0.002
MAP_THREADS: Final = 64
"""The default ``concurrency`` of a ``map`` whose steps run in threads."""


async def gather(
    runtime: Runtime, branches: Sequence[Awaitable[Any]], *, return_exceptions: bool
) -> list[Any]:
    """Implement ``Task.gather``."""
    try:
        group = Group(runtime, _starts(branches), runtime.journal.next_key("gather"))
        return await group.all(return_exceptions=return_exceptions)
    finally:
        _discard(branches)


async def quorum(
    runtime: Runtime, name: str, k: int, branches: Sequence[Awaitable[Any]], *, fail_fast: bool = False
) -> list[Any]:
    """Implement ``Task.quorum``. ``Task.race`` is the special case in which ``k`` is 1."""
    try:
        if not branches:
            raise arguments.refusal("branches", branches, "at least one branch")
        if type(k) is not int or not 1 <= k <= len(branches):
            raise arguments.refusal(
                "k", k, f"a whole number from 1 to {len(branches)}, the number of branches"
            )
        starts = _starts(branches)
        journal_key = runtime.journal.next_key(name, fingerprint=fingerprint_of_branches, arguments=branches)
        return await Group(runtime, starts, journal_key).first(k, fail_fast=fail_fast)
    finally:
        _discard(branches)


async def map_items(
    runtime: Runtime,
    function: Any,
    items: Iterable[Any],
    options: StepOptions,
    *,
    concurrency: int | None,
    return_exceptions: bool,
    invoke: Invoke | None = None,
) -> list[Any]:
    """Implement ``Task.map``.

    The steps for all items count as a single call in the event order, because no handler code runs between
    them.
    """
    if concurrency is not None and (type(concurrency) is not int or concurrency < 1):
        raise arguments.refusal("concurrency", concurrency, "a whole number, 1 or more")
    if is_handler(function):
        return await map_children(
            runtime,
            function,
            in_order(items, "items"),
            concurrency=concurrency,
            return_exceptions=return_exceptions,
        )
    if not callable(function):
        raise TypeError(f"map takes a function or a handler, not {type(function).__name__}")
    journal, steps = runtime.journal, MappedSteps(runtime, function, in_order(items, "items"), options)

    async def step(index: int) -> Any:
        bound, register = steps.calls[index], steps.undos[index].register if steps.undos else None
        journal_key = journal.next_key(steps.name, fingerprint=fingerprint_of_step, arguments=bound)
        ended = map_call.listed if journal.repeats_failures and map_call.failure is None else None
        if ended is not None and not ended.flags & Flag.CANCELLED and journal_key not in journal.recorded:
            # A rollback would block this item for good, so it repeats the failure with which the map ended.
            await map_call.raise_stored_failure(bound.func)
        call = journal.call(journal_key)
        try:
            return await run_step(
                runtime, journal_key, bound, steps.options, invoke=invoke, call=call, register=register
            )
        except Exception:
            if return_exceptions and call.failure is not None and call.log is not None:
                call.log.add_failure(call.failure)
                # Store the failure now, since the other items may take a long time.
                await journal.save(call.log)
            raise

    # A map with other items is a new one, whose steps still take the records of equal items.
    journal_key = journal.next_key(
        "map", fingerprint=fingerprint_of_step, arguments=steps.whole, repetition=Repetition.HARMLESS
    )
    starts = [functools.partial(step, index) for index in range(len(steps.calls))]
    group = Group(
        runtime, starts, journal_key, concurrency or (MAP_THREADS if steps.options.in_thread else None)
    )
    with steps.registering():
        async with journal.call(journal_key) as map_call:
            map_call.arguments, map_call.is_step = steps.whole, True
            map_call.on_handled, map_call.on_cancel = group.close, functools.partial(group.give_up, map_call)
            try:
                await map_call.raise_stored_failure()
                return await group.outcomes(return_exceptions=return_exceptions)
            except Exception, asyncio.CancelledError:
                for index, undo in enumerate(steps.undos):
                    await undo.register_if_recorded(
                        map_call, journal.first_key(group.path_of(index), steps.name)
                    )
                raise


def is_handler(value: object) -> bool:
    """Return whether a value is a ``Handler``, a call of one, or a string that names a handler's kind."""
    return isinstance(value, (Handler, str, BoundCall))


def in_order(values: Iterable[Any], name: str) -> list[Any]:
    """Return the values as a list. Refuse a set, whose order differs between processes.

    A different order would give the recorded results to the wrong items.
    """
    if isinstance(values, (set, frozenset)):
        raise arguments.refusal(name, type(values), "the same order in every run, such as a sorted list")
    return list(values)


class Group:
    """One call of ``gather``, ``race``, ``quorum`` or ``map``.

    Attributes:
        journal_key: the group's journal key.
    """

    def __init__(
        self,
        runtime: Runtime,
        starts: Sequence[Start],
        journal_key: JournalKey,
        concurrency: int | None = None,
    ) -> None:
        self._runtime, self._journal = runtime, runtime.journal
        self.journal_key = journal_key
        self._branch, self._called_at = self._journal.branch(), next_tick()
        self._path = label_of(self.journal_key)
        self._label = journal_name(self._path, "")
        self._round = self._journal.count(self.journal_key, Role.RETRY)
        self._starts = starts
        self._members = [Member(self._label, index) for index in range(len(starts))]
        for member in self._members if self._journal.claim.journal_format >= FORMAT_7 else ():
            member.runs_cleanup = True
        self._spared = spared_now(self._branch) if self._branch.cancel_scopes else ()
        self._stopped: list[Member] = []
        """The members that were running when the outcome was decided, if they may clean up."""
        self._cleanup_errors: dict[int, str] = {}
        """The names of their calls that have failed in this run, by the ``id()`` of the exception."""
        self._concurrency = concurrency or len(starts)
        self._running: dict[int, asyncio.Task[None]] = {}
        self._results: dict[int, Any] = {}
        self._failures: dict[int, BaseException] = {}
        self._interrupt: BaseException | None = None
        self._needed = self._tolerated = 0
        self._is_decided = self._fails_fast = self._is_race = False
        self._changed = Join()

    async def all(self, *, return_exceptions: bool) -> list[Any]:
        """Run all branches of the group and return their outcomes, or raise the first failure."""
        await self._raise_stored_failure()
        with self._closed_on_failure():
            return await self.outcomes(return_exceptions=return_exceptions)

    async def outcomes(self, *, return_exceptions: bool) -> list[Any]:
        """Run all branches as ``all`` does, but leave it to the caller to store a failure and clean up."""
        count = len(self._starts)
        await self._run(needed=count, tolerated=count if return_exceptions else 0)
        if self._failures and not return_exceptions:
            raise next(iter(self._failures.values()))
        if any(isinstance(error, asyncio.CancelledError) for error in self._failures.values()):
            # If the enclosing branch was stopped, its members were cancelled with it and have no outcome.
            self._journal.require_unstopped(self._branch)
        outcomes = self._results | self._failures
        return [outcomes[index] for index in range(count)]

    async def first(self, k: int, *, fail_fast: bool) -> list[Any]:
        """Return the results of the first ``k`` branches that succeed, in the order of the branches."""
        journal, count, self._is_race = self._journal, len(self._starts), True
        entry = journal.get(self.journal_key, Role.WINNERS)
        if entry is None:
            await self._raise_stored_failure()
            for member in self._members if k == 1 else ():
                member.race_size, member.race_failures = count, self._failures
            self._fails_fast = fail_fast
            with self._closed_on_failure():
                await self._run(needed=k, tolerated=0 if fail_fast else count - k)
                if fail_fast and self._failures:
                    raise next(iter(self._failures.values()))
                if len(self._results) < k:
                    failures = [error for _, error in sorted(self._failures.items())]
                    raise BaseExceptionGroup(
                        f"{len(failures)} of {count} branches failed, but {k} had to succeed", failures
                    )
        else:
            await self._repeat(journal.value_of(entry, list[int]))
        winners = sorted(self._results)
        with self._closed_on_failure():
            async with journal.call(self.journal_key) as call:
                call.is_brief = True
                if entry is None:
                    await self._runtime.begin()
                    await journal.record_value(
                        self.journal_key, Role.WINNERS, winners, list[int], ends_group=self._label
                    )
                else:
                    call.ended_at(entry.recorded_at, is_wait=False)
                await self._cancel_children(Role.LOSERS_CANCELLED, 0)
        return [self._results[index] for index in winners]

    async def _repeat(self, winners: list[int]) -> None:
        """Re-run a race whose winners an earlier run has recorded."""
        if max(winners) >= len(self._starts):
            self._runtime.leased.hold_back(
                Rule.NAMES.cited(
                    f"branch {max(winners)} won {self._path!r} before this re-run, but the code no "
                    "longer has that branch",
                    "Raise version=, and keep the old path under `if task.version`",
                )
            )
        for index, member in enumerate(self._members):
            member.has_won, member.has_lost = index in winners, index not in winners
        await self._run(needed=len(winners), tolerated=0)
        if self._failures:
            raise next(iter(self._failures.values()))

    async def _raise_stored_failure(self) -> None:
        """Raise the failure of the whole group, if one is recorded in an old journal (store format 2).

        The group's branches are still started, but only to repeat their recorded calls.
        """
        entry = self._journal.recorded.get(attachment_key(self.journal_key, Role.FAILURE, self._round))
        if entry is None:
            return
        if self._journal.value_of(entry, StepFailure).cancelled_after_ms is None:
            for index, member in enumerate(self._members):
                member.has_lost = True
                self._start(index)
        try:
            async with self._journal.call(self.journal_key) as call:
                call.on_handled = self.close
                await call.raise_stored_failure()
        finally:
            if self._running:
                await self._stop_the_rest()

    @transparent_context
    def _closed_on_failure(self) -> Generator[None]:
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            marker = attachment_key(self.journal_key, Role.RETRY, self._round)
            failure = Failure(
                journal_key=self.journal_key,
                error=error,
                branch=self._branch,
                marker=marker,
                on_handled=self.close,
            )
            self._journal.log_of(self._branch).add_failure(failure)
            raise

    async def _run(self, *, needed: int, tolerated: int) -> None:
        """Run the group's branches until enough have succeeded, too many have failed, or all have ended."""
        self._needed, self._tolerated = needed, tolerated
        queued = deque(range(len(self._starts)))
        try:
            while not self._is_decided and (queued or self._running):
                self._changed = Join()
                for _ in range(min(len(queued), self._concurrency - len(self._running))):
                    self._start(queued.popleft())
                await self._changed
            if self._running and self._interrupt is None:
                await self._let_steps_finish()
        finally:
            await self._stop_the_rest()
        if self._interrupt is not None:
            raise self._interrupt

    def path_of(self, index: int) -> str:
        """Return the prefix of the journal names in one of the group's branches."""
        return f"{self._path}/{index} > "

    def _start(self, index: int) -> None:
        member = self._members[index]
        path, coroutine = self.path_of(index), self._run_member(index)
        running = begin_member(self._branch, member, path, coroutine, spared=self._spared)
        # With an eager task factory, the branch may already have finished.
        if not running.done():
            self._running[index] = running
            if self._is_decided:
                self._refuse_calls(member)

    async def _run_member(self, index: int) -> None:
        counts = not self._members[index].has_lost
        try:
            try:
                result = await self._starts[index]()
            except (Exception, asyncio.CancelledError) as error:
                # If the handler is being suspended, its waits are cancelled. That is not a failure of the
                # branch.
                self._runtime.leased.lease.require_write()
                self._runtime.run.note_abandoned(frames_ended_by(error))
                if counts and not self._is_decided:
                    self._failures[index] = error
                elif (name := self._cleanup_errors.get(id(error))) is not None:
                    run_id = self._runtime.execution_id
                    log.exception("the clean-up of a stopped branch of %s has failed in %s", run_id, name)
            else:
                if counts and not self._is_decided:
                    self._results[index] = result
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - the error is re-raised where the group is awaited
            if isinstance(error, Interrupt) or not self._is_decided:
                self._interrupt = self._interrupt or error
        self._running.pop(index, None)
        self._members[index].has_won = False
        is_enough = len(self._results) >= self._needed or len(self._failures) > self._tolerated
        # A member that ends with a cancellation only passes on the stop of an enclosing group.
        is_cause = counts and is_enough and not isinstance(self._failures.get(index), asyncio.CancelledError)
        for other in self._running if is_cause and not self._is_decided else ():
            self._members[other].is_given_up = self._is_race
        if self._interrupt or (counts and is_enough):
            self._decide()
        self._changed.wake()

    def _decide(self) -> None:
        """Mark the group as decided.

        Later outcomes are ignored, and none of the group's branches starts a new call.
        """
        if not self._is_decided:
            self._is_decided = True
            for index in self._running:
                self._refuse_calls(self._members[index])

    def _refuse_calls(self, member: Member) -> None:
        """Refuse a member's calls from now on, except those of its clean-up code."""
        member.is_stopped = True
        if member.runs_cleanup and not self._journal.is_unwinding:
            member.is_awaited, member.on_return = True, self._note_return
            self._stopped.append(member)
            for call in member.calls:
                call.spare_if_cleanup()

    def _note_return(self, call: JournalCall) -> None:
        if call.branch.spared and call.failure is not None and call.failure.recorded_at is None:
            self._cleanup_errors[id(call.error)] = call.shown()
        self._changed.wake()

    def _is_cleaning_up(self, member: Member, *, in_step: bool) -> bool:
        """Return whether a member has an open clean-up call inside its steps, or else outside them."""
        gate = self._branch.gate
        return any(
            member in call.branch.spared and (call.branch.gate is not gate) == in_step
            for call in member.calls
        )

    async def _let_steps_finish(self) -> None:
        """Wait until the other branches' steps have finished, so that they can register compensations.

        The duration of this wait differs between runs, so its end is stored in the event order like the end
        of a call. It includes the clean-up that has begun inside a step, which a re-run does not see.
        """
        run = self._runtime.run
        has_grace = len(self._failures) > self._tolerated and not self._fails_fast
        until = time.monotonic() + (GRACE_S if has_grace else 0.0)

        def is_at_work(index: int) -> bool:
            member, shielded = self._members[index], self._journal.shielded
            # A thread is in no call on its way from a shielded step, past any notes, to the registration.
            is_on_way = shielded is not None and shielded.is_open_in_thread(self.path_of(index))
            is_busy = (is_on_way and index in self._running) or run.has_busy_steps(within=member)
            return bool(member.recording) or (time.monotonic() < until and is_busy)

        async with self._journal.call((self._path + GROUP_STOP_SUFFIX, 0), is_optional=True) as call:
            assert call.log is not None
            call.is_brief = True
            if call.gated is call:
                call.moment = LAST
                call.log.gate.stop_looking(call)
            if call.listed is None or call.listed.flags & Flag.HINT:
                for index in list(self._running):
                    member = self._members[index]
                    # This loop polls, because steps may also run in threads. Clean-up may wait for long.
                    while (is_in_step := self._is_cleaning_up(member, in_step=True)) or is_at_work(index):
                        self._changed = Join()
                        await (self._changed if is_in_step else asyncio.sleep(POLL_S))

    async def _stop_the_rest(self) -> None:
        """Cancel the group's branches that are still running, and wait until they have ended."""
        self._decide()
        # The cause of the caller's cancellation may be gone by the time at which the members' steps end.
        is_needed = self._running and self._journal.shielded is not None
        cause = is_given_up(self._branch, self._called_at) if is_needed else None
        for member in (self._members[index] for index in self._running):
            member.is_given_up = cause if member.is_given_up is None else member.is_given_up
        if not (self._running or self._stopped):
            return
        cancellation = await self._let_members_clean_up() if self._stopped else None
        for index in self._running:
            self._members[index].is_awaited = False
            self._members[index].stop()
        if self._running:
            await asyncio.wait(list(self._running.values()))
        if self._journal.shielded is not None:  # A member's task does not wait for its thread's call.
            await self._journal.shielded.until_outlasted(set(self._members))
        if cancellation is not None:
            raise cancellation

    async def _let_members_clean_up(self) -> asyncio.CancelledError | None:
        """Cancel each stopped member once it is in no clean-up call, and wait for the clean-up of all.

        Like a task group, this outlasts a cancellation of the caller, which it returns. It ends early only if
        the whole handler is stopped.
        """
        gate, cancellation = self._branch.gate, None
        assert gate is not None
        uncancelled = stopped = self._stopped

        def is_unwinding(member: Member) -> bool:
            # `asyncio.gather` ends with its first cancelled task, and leaves the others behind.
            return any(
                member in call.branch.spared or (call.is_cancel_requested and not call.branch.calling_thread)
                for call in member.calls
                if call.branch.gate is gate
            )

        with shielded_from_anyio():
            while not self._journal.is_unwinding:
                members, uncancelled = uncancelled, []
                for member in members:
                    if self._is_cleaning_up(member, in_step=False):
                        uncancelled.append(member)
                    else:
                        member.stop()
                if not (self._running or any(map(is_unwinding, stopped))):
                    break
                self._changed = Join()
                try:
                    await self._changed
                except asyncio.CancelledError as error:
                    cancellation = error
                # Between two calls of a block, a member is in neither.
                while not self._journal.is_unwinding:
                    try:
                        await gate.until_quiescent()
                        break
                    except asyncio.CancelledError as error:
                        cancellation = error
        for member in stopped:
            member.on_return = None  # It refers to this group, which would form a reference cycle.
        return cancellation

    def give_up(self, call: JournalCall) -> None:
        """Close the waits and cancel the children of a cancelled ``map``.

        A re-run does not start any of the cancelled map's steps.
        """
        assert call.log is not None
        call.log.given_up.append(self._label)
        call.log.cleanups.append(self.close)

    async def close(self) -> None:
        """Cancel the children of a group whose failure the handler has caught."""
        await self._cancel_children(Role.CLEANUP, self._round)

    async def _cancel_children(self, role: Role, ordinal: int) -> None:
        """Cancel the children of the branches that have no result, unless an earlier run has done so."""
        lost = [member.label for index, member in enumerate(self._members) if index not in self._results]
        marker = attachment_key(self.journal_key, role, ordinal)
        if marker not in self._journal.recorded and await cancel_children_of(self._runtime, lost):
            await self._journal.record_marker(marker, role)


def _starts(branches: Sequence[Awaitable[Any]]) -> list[Start]:
    for branch in branches:
        if not inspect.isawaitable(branch):
            raise TypeError(
                f"a branch must be a coroutine, such as fetch(task, url), not {type(branch).__name__}. To "
                "pass a list of branches to gather or race, unpack it as *branches"
            )
    return [functools.partial(branches.__getitem__, index) for index in range(len(branches))]


def _discard(branches: Iterable[Any]) -> None:
    """Close unstarted coroutines to avoid "never awaited" warnings.

    Coroutines that were passed to them as arguments are closed too.
    """
    for branch in branches:
        if isinstance(branch, (list, tuple)):
            _discard(item for item in branch if inspect.iscoroutine(item))
        elif inspect.iscoroutine(branch) and inspect.getcoroutinestate(branch) == inspect.CORO_CREATED:
            values = inspect.getcoroutinelocals(branch).values()
            _discard([value for value in values if not asyncio.isfuture(value)])
            branch.close()
        elif asyncio.isfuture(branch):
            branch.cancel()
