"""Groups of branches: ``gather``, ``race``, ``quorum`` and ``map``.

The rules this module keeps:

- A member's places are named by its group's place and its position, so it finds them whatever ran faster.
- The winners of a race are recorded, and later runs run only them.
- A group fails as a step does: its failure is recorded if the handler goes on after it. Only then are the
  waits of its members closed and their children cancelled, for a retry of the attempt needs them.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from flowfabric import arguments
from flowfabric.branching.branches import Member, begin_member, current_members, journal_name, reach_present
from flowfabric.branching.handler_run import Join
from flowfabric.contracts.journal import JournalKind
from flowfabric.handlers import Handler
from flowfabric.interrupts import Interrupt
from flowfabric.task.children import cancel_children_of, map_children
from flowfabric.task.failures import CLOSED, beside
from flowfabric.task.ordering import WakeOrder

if TYPE_CHECKING:
    from flowfabric.task.places import Claimed

Start = Callable[[], Awaitable[Any]]
"""Begins what a member does."""

CHILDREN_CANCELLED: Final = " children cancelled"
"""What follows a group's place in the name of the note that the children of its losers are cancelled."""


async def gather(task: Claimed, branches: Sequence[Awaitable[Any]], *, return_exceptions: bool) -> list[Any]:
    """See ``Task.gather``."""
    try:
        return await Group(task, "gather", _starts(branches)).all(return_exceptions=return_exceptions)
    finally:
        _discard(branches)


async def quorum(task: Claimed, name: str, k: int, branches: Sequence[Awaitable[Any]]) -> list[Any]:
    """See ``Task.quorum``; a race is a quorum of one."""
    try:
        if not branches:
            raise arguments.refusal("branches", branches, "at least one branch")
        if type(k) is not int or not 1 <= k <= len(branches):
            raise arguments.refusal("k", k, f"a number from 1 to that of the branches, {len(branches)}")
        return await Group(task, name, _starts(branches)).first(k)
    finally:
        _discard(branches)


async def map_items(
    task: Claimed,
    step: Callable[..., Awaitable[Any]],
    function: Any,
    items: Iterable[Any],
    *,
    concurrency: int | None,
    return_exceptions: bool,
) -> list[Any]:
    """See ``Task.map``. ``step`` runs one step, in the event loop or in a thread."""
    if concurrency is not None and (type(concurrency) is not int or concurrency < 1):
        raise arguments.refusal("concurrency", concurrency, "a whole number, 1 or more")
    if is_handler(function):
        return await map_children(
            task,
            function,
            in_order(items, "items"),
            concurrency=concurrency,
            return_exceptions=return_exceptions,
        )
    if not callable(function):
        raise TypeError(f"map takes a function or a handler, not {type(function).__name__}")
    named = function.func if isinstance(function, functools.partial) else function
    name = getattr(named, "__name__", type(named).__name__)
    starts = [functools.partial(step, name, function, item) for item in in_order(items, "items")]
    return await Group(task, "map", starts, concurrency).all(return_exceptions=return_exceptions)


def is_handler(given: object) -> bool:
    """Whether something is a handler, or the kind of one."""
    return isinstance(given, (Handler, str))


def in_order(given: Iterable[Any], name: str) -> list[Any]:
    """Refuse a set: another process finds another order in it, and would mix up the recorded results."""
    if isinstance(given, (set, frozenset)):
        raise arguments.refusal(name, type(given), "the same order in every run, such as a sorted list")
    return list(given)


class Group:
    """One call of ``gather``, ``race``, ``quorum`` or ``map``."""

    def __init__(
        self, task: Claimed, name: str, starts: Sequence[Start], concurrency: int | None = None
    ) -> None:
        self._task = task
        self._place = task._next_place(name)
        self._path = "{}[{}]".format(*self._place)
        self._label = journal_name(self._path, "")
        self._starts = starts
        self._members = [Member(self._label, index) for index in range(len(starts))]
        self._concurrency = concurrency or len(starts)
        self._running: dict[int, asyncio.Task[None]] = {}
        self._results: dict[int, Any] = {}
        self._failures: dict[int, BaseException] = {}
        self._interrupt: BaseException | None = None
        self._needed = self._tolerated = 0
        self._is_decided = False
        self._changed = Join()
        self._replay = None if name == "map" else task._compensations.replaying()
        """In a rollback no member is left out or stopped: each may have registered compensations."""

    async def all(self, *, return_exceptions: bool) -> list[Any]:
        """The outcome of every member, or else the first failure."""
        everyone = range(len(self._starts))
        await self._raise_recorded_failure()
        with self._task._running_step(self._place, on_caught=self._close):
            await self._run(
                everyone, needed=len(everyone), tolerated=len(everyone) if return_exceptions else 0
            )
            if self._failures and not return_exceptions:
                raise next(iter(self._failures.values()))
            if any(isinstance(error, asyncio.CancelledError) for error in self._failures.values()):
                reach_present()  # members that were stopped with the caller have no outcome to return
        outcomes = self._results | self._failures
        return [outcomes[index] for index in everyone]

    async def first(self, k: int) -> list[Any]:
        """The results of the first members that succeed, in the order of their positions."""
        task, count = self._task, len(self._starts)
        entry = task._entry(*self._place, JournalKind.STEP)
        if entry is not None:
            return await self._repeat(task._step_value(entry, list[int]))
        await self._raise_recorded_failure()
        order = next((outer.order for outer in current_members() if outer.order), None) or WakeOrder(task)
        if self._replay is None:
            order.add(self._members)
        with task._running_step(self._place, on_caught=self._close):
            await self._run(range(count), needed=k, tolerated=count - k)
            if len(self._results) < k:
                failures = [error for _, error in sorted(self._failures.items())]
                raise BaseExceptionGroup(
                    f"{len(failures)} of {count} branches failed, {k} had to succeed", failures
                )
            winners = sorted(self._results)
            await task._go_on()
            await task._record_step(*self._place, winners, list[int], **self._ending())
            await self._cancel_children(winners)
        return [self._results[index] for index in winners]

    async def _repeat(self, winners: list[int]) -> list[Any]:
        """Run the winners that an earlier run has recorded."""
        if max(winners) >= len(self._starts):
            self._task._leased.hold_back(
                f"branch {max(winners)} has won {self._path!r}, and is not there any more"
            )
        await self._replay_all_but(winners)
        with self._task._run.in_step(asyncio.current_task()):
            await self._run(winners, needed=len(winners), tolerated=0)
            if self._failures:
                raise next(iter(self._failures.values()))
            await self._cancel_children(winners)
        return [self._results[index] for index in winners]

    async def _raise_recorded_failure(self) -> None:
        failed_steps = self._task.failed_steps
        await failed_steps.record(failed_steps.caught())  # once, and not by each member
        try:
            cancelled_within_s = failed_steps.raise_recorded(self._place, None)
            if cancelled_within_s and self._replay is None:
                await asyncio.sleep(cancelled_within_s)
        except Exception:
            await self._replay_all_but([])
            await self._close()  # the worker may have died between the record and this
            raise

    async def _replay_all_but(self, winners: list[int]) -> None:
        """In a rollback, run the members that later runs leave out. Their outcomes do not count."""

        async def replay(start: Start) -> None:
            with suppress(BaseException):
                await start()

        if self._replay is not None:
            for index, start in enumerate(self._starts):
                if index not in winners:
                    _ = self._begin(index, replay(start))
            await asyncio.sleep(0)  # branches that have not begun are closed when the group ends

    async def _run(self, positions: Iterable[int], *, needed: int, tolerated: int) -> None:
        """Run members until enough have succeeded, too many have failed, or all have ended."""
        self._needed, self._tolerated = needed, tolerated
        queued = deque(positions)
        try:
            while not self._is_decided and (queued or self._running):
                self._changed = Join()
                for _ in range(min(len(queued), self._concurrency - len(self._running))):
                    index = queued.popleft()
                    running = self._begin(index, self._run_member(index))
                    if not running.done():  # an eager task factory may have run all of it
                        self._running[index] = running
                await self._changed
        finally:
            await self._stop_the_rest()
        if self._interrupt is not None:
            raise self._interrupt

    def _begin(self, index: int, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        running = begin_member(self._task._run, self._members[index], f"{self._path}/{index} > ", coroutine)
        if self._replay is not None:
            self._replay.tasks.add(running)
        return running

    async def _run_member(self, index: int) -> None:
        task = self._task
        try:
            try:
                result = await self._starts[index]()
            except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - it is the member's outcome
                task._leased.require()  # a handler that leaves cancels its waits, which have not failed
                if len(self._failures) < self._tolerated and not self._members[index].is_stopped:
                    await task.failed_steps.record(task.failed_steps.take_within(self._members[index]))
                if not self._is_decided:
                    self._failures[index] = error
            else:
                if not self._is_decided:
                    self._results[index] = result
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - it is raised where the group is awaited
            if isinstance(error, Interrupt) or not self._is_decided:
                self._interrupt = self._interrupt or error
        self._running.pop(index, None)
        self._members[index].is_behind = False
        if self._interrupt or len(self._results) >= self._needed or len(self._failures) > self._tolerated:
            self._decide()
        self._changed.wake()

    def _decide(self) -> None:
        """From here on no outcome counts, and no member begins anything."""
        if not self._is_decided:
            self._is_decided = True
            if self._replay is not None:
                self._running.clear()
            for index in self._running:
                self._members[index].is_stopped = True

    async def _stop_the_rest(self) -> None:
        """Cancel the members that still run, and wait until they have ended."""
        was_decided = self._is_decided
        self._decide()
        try:
            if self._running and was_decided and self._interrupt is None:
                await self._task._waits.deliver()  # a signal on its way to a loser has to be given back
        finally:
            for index in self._running:
                self._members[index].stop()
        if self._running:
            # Behind the shield this counts as work, so the handler cannot leave before the group has ended.
            await asyncio.shield(asyncio.gather(*self._running.values(), return_exceptions=True))

    def _ending(self) -> dict[str, Any]:
        """What closes the waits of the members, in the commit that records an entry."""
        unused = [sequence for member in self._members for sequence in member.unused_signals]
        return {"ends_group": self._label, "unused_signals": tuple(unused)}

    async def _close(self) -> None:
        """Leave nothing open of a group whose failure the handler has caught."""
        note = beside(self._place, CLOSED, self._task.failed_steps.ended_attempts(self._place))
        if note not in self._task._journal:
            unfinished = [one.label for index, one in enumerate(self._members) if index not in self._results]
            await cancel_children_of(self._task, unfinished)
            await self._task._record_step(*note, None, Any, **self._ending())

    async def _cancel_children(self, winners: list[int]) -> None:
        """Cancel the children of those who have lost, unless an earlier run has got that far."""
        task, note = self._task, beside(self._place, CHILDREN_CANCELLED, 0)
        lost = {one.label for one in self._members} - {self._members[index].label for index in winners}
        if note not in task._journal and await cancel_children_of(task, lost):
            await task._record_step(*note, None, Any)


def _starts(branches: Sequence[Awaitable[Any]]) -> list[Start]:
    for branch in branches:
        if not inspect.isawaitable(branch):
            raise TypeError(
                f"a branch is a coroutine, such as fetch(task, url), not {type(branch).__name__}; "
                "pass a list of branches to gather and race as *branches"
            )
    return [functools.partial(branches.__getitem__, index) for index in range(len(branches))]


def _discard(branches: Iterable[Any]) -> None:
    """Close the branches that were never begun, with those that were handed to them, so that none warns."""
    for branch in branches:
        if isinstance(branch, (list, tuple)):
            _discard(one for one in branch if inspect.iscoroutine(one))
        elif inspect.iscoroutine(branch) and inspect.getcoroutinestate(branch) == inspect.CORO_CREATED:
            given = inspect.getcoroutinelocals(branch).values()
            _discard([one for one in given if not asyncio.isfuture(one)])
            branch.close()
        elif asyncio.isfuture(branch):
            branch.cancel()
