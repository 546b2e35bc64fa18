"""The failures of a handler's calls: which ones later runs get again, and which ones a retry begins anew.

- A failure is stored before anything new begins after it, and later runs raise it without making the call.
- When an attempt fails, the failures that have led to its exception are retried, and so are those after which
  no code went on. The same holds for one try of a step, and the calls inside it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from flowfabric.errors import BudgetExceeded
from flowfabric.handlers.calls import next_tick
from flowfabric.handlers.exceptions import Retry

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Sequence

    from flowfabric.handlers.branches import Branch
    from flowfabric.handlers.calls import Timer
    from flowfabric.task.entries import Place
    from flowfabric.task.exceptions import StepFailure

Cleanup = Callable[[], Awaitable[None]]


@dataclass(eq=False, kw_only=True)
class Failure:
    """An exception that has left a call.

    Attributes:
        place: that of the call.
        note: where to record that the call begins anew.
        stored: the exception as it is stored; None if later runs get it without that.
        stored_at: the place for that.
        recorded_at: when it was recorded; None until later runs get it.
        inner_notes: further notes, which earlier releases have stored with it for the calls inside.
        on_handled: what to do once code has gone on after it.
        key: that of the call in the order.
        position: where it stands in the order, or would if it were listed.
    """

    place: Place
    error: BaseException
    branch: Branch
    note: Place
    stored: StepFailure | None = None
    stored_at: Place | None = None
    recorded_at: int | None = None
    inner_notes: Sequence[Place] = ()
    on_handled: Cleanup | None = None
    key: str = ""
    position: int = 0
    tick: int = field(default_factory=next_tick)

    @property
    def is_handled(self) -> bool:
        """Whether code has gone on after it: in its branch, in an ancestor, or in a branch begun since."""
        return any(branch.went_on_at > self.tick for branch in self.branch.lineage())

    def is_handled_beside(self, fatal: Failure) -> bool:
        """The same, if another failure has ended the attempt.

        An ancestor of both that goes on only cleans up after the first one, and may never see this one.
        """
        below, shared = self.branch, set(fatal.branch.lineage())
        for branch in self.branch.lineage():
            if branch in shared and branch is not self.branch and below.begun_at < fatal.tick < self.tick:
                return False
            if branch.went_on_at > self.tick:
                return True
            below = branch
        return False


def retried_failures(failures: Sequence[Failure], reasons: Iterable[BaseException]) -> list[Failure]:
    """The failures that the next attempt or try begins anew."""
    ids = {id(reason) for reason in reasons}
    fatal = next((one for one in failures if id(one.error) in ids), None)
    return [
        one
        for one in failures
        if id(one.error) in ids or not (one.is_handled if fatal is None else one.is_handled_beside(fatal))
    ]


def retried_timers(
    timers: Iterable[Timer], failures: Sequence[Failure], reasons: Iterable[BaseException], called_at: int
) -> list[Timer]:
    """The fired timers that start again: those behind a ``TimeoutError``, and those around a retried call.

    So do those that fired after ``called_at``, the tick of the last step or wait: ``asyncio.wait`` raises
    nothing, and leaves that to its caller.
    """
    raisers = {id(value) for one in reasons if isinstance(one, TimeoutError) for value in _raised_among(one)}
    return [
        timer
        for timer in timers
        if timer.fired_at[0] > called_at
        or any(owner is not None and id(owner) in raisers for owner in timer.owners)
        or any(
            timer.set_at < one.tick < timer.fired_at[0] and timer.branch in [*one.branch.lineage()]
            for one in failures
        )
    ]


def _raised_among(error: BaseException) -> Iterable[object]:
    """The local variables where an exception was raised. A timeout's object is among them."""
    entry = error.__traceback__
    while entry is not None and entry.tb_next is not None:
        entry = entry.tb_next
    return () if entry is None else entry.tb_frame.f_locals.values()


def reasons_of(error: BaseException, from_calls: Container[int]) -> list[BaseException]:
    """An exception with the members and causes that have led to it.

    An exception that the code raises itself in an ``except`` block passes the caught one on. One that a call
    raises there does not: the code had gone on to a fallback.

    Args:
        error: what has ended the attempt.
        from_calls: the ids of the exceptions that calls have raised.
    """
    reasons, seen = [error], {id(error)}
    for reason in reasons:
        members = reason.exceptions if isinstance(reason, BaseExceptionGroup) else ()
        context = None if id(reason) in from_calls or members else reason.__context__
        for one in (*members, reason.__cause__, context):
            if one is not None and id(one) not in seen:
                seen.add(id(one))
                reasons.append(one)
    return reasons


def is_out_of_budget(error: BaseException) -> bool:
    """Whether an exception is, or was raised from, a ``BudgetExceeded`` that a retry would pay for again.

    ``raise Retry(...) from`` it asks for the retry all the same.
    """
    found = list(leaves(error))
    for one in found:
        if one.__cause__ is not None and not isinstance(one, Retry):
            found += [cause for cause in leaves(one.__cause__) if all(cause is not seen for seen in found)]
    return any(isinstance(one, BudgetExceeded) and "is_final" in one.details for one in found)


def leaves(error: BaseException) -> Iterator[BaseException]:
    """An exception, and all that it has in it if it is a group."""
    yield error
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from leaves(member)
