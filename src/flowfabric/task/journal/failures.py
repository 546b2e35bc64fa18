"""Deciding which failed calls are raised again in re-runs, and which are executed again by a retry.

- A failure is stored before any later call starts. Re-runs raise the stored exception without making the call
  again.
- When an attempt fails, the next attempt repeats the failed calls that led to the attempt's exception. It
  also repeats any failed call after which the handler made no further progress.
- An integration may return a failure as a value, such as an error response. Then the exception that passes
  through the handler's next call counts as caused by it; see ``ReturnedFailures``.
- The same rules apply to the tries of a step and the calls inside that step.
"""

import time
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.errors import BudgetExceeded
from flowfabric.handlers.exceptions import Retry
from flowfabric.reruns.branches import Branch
from flowfabric.reruns.calls import Timer, next_tick
lazy from flowfabric.task.stored_errors.exceptions import StepFailure

Cleanup = Callable[[], Awaitable[None]]


@dataclass(eq=False, kw_only=True)
class Failure:
    """An exception raised by a call to a ``Task`` method.

    Attributes:
        journal_key: the call's journal key.
        marker: the journal key of the entry that records a retry of the call.
        marker_role: that entry's role.
        stored: the exception's stored form, or None if re-runs can reproduce the exception without storing
            it.
        stored_at: the journal key under which ``stored`` is written.
        recorded_at: the time at which the failure was recorded, or None if it is not recorded yet.
        inner_markers: the keys of retry markers for nested calls, as stored by earlier releases.
        on_handled: the cleanup function to run once the handler has caught the exception and continued.
        ran: the monotonic times at which a step's last try began and ended, unless an entry has them.
        key: the call's key in the event order.
        position: the call's position in the event order. If the call is not stored in that order, this is the
            position that it would have.
        function: the digest of a step's function, or 0 for any other call.
        site: the digest of the lines of the handler's code that have awaited a step.
        values: the digests of the call's values.
        text: the exception's message.
        witnesses: the call's branch, and those of its ancestors that were only waiting for it.
    """

    journal_key: JournalKey
    error: BaseException
    branch: Branch
    marker: JournalKey
    marker_role: Role = Role.RETRY
    stored: StepFailure | None = None
    stored_at: JournalKey | None = None
    recorded_at: int | None = None
    inner_markers: Sequence[JournalKey] = ()
    on_handled: Cleanup | None = None
    ran: tuple[float, float] | None = None
    key: str = ""
    position: int = 0
    function: int = 0
    site: int = 0
    values: dict[int, int] = field(default_factory=dict)
    text: str = ""
    witnesses: Sequence[Branch] = ()
    tick: int = field(default_factory=next_tick)

    def timing(self) -> dict[str, int]:
        """Return the fields ``took_ms`` and ``age_ms`` of a command, or none if ``ran`` is not set."""
        if self.ran is None:
            return {}
        began, ended = self.ran
        return {
            "took_ms": round((ended - began) * 1_000),
            "age_ms": round((time.monotonic() - ended) * 1_000),
        }

    def note_witnesses(self) -> None:
        """Note which branches learn of the failure, at the moment at which it is delivered."""
        witnesses = [self.branch]
        while (parent := witnesses[-1].begun_by) is not None and parent.called_at < witnesses[-1].begun_at:
            witnesses.append(parent)
        self.witnesses = witnesses

    @property
    def is_handled(self) -> bool:
        """Whether the handler has made another journalled call since the failure.

        The call may be in the failure's own branch, in an ancestor of that branch, or in a branch that was
        started later.
        """
        return any(branch.continued_at > self.tick for branch in self.branch.lineage())

    def is_handled_despite(self, fatal: Failure) -> bool:
        """Return whether the handler continued after this failure, in an attempt that ended with ``fatal``.

        Later calls are ignored if they come from a branch that is an ancestor of both failures' branches.
        Such a branch is only cleaning up after ``fatal``, and may never see this failure.
        """
        below, shared = self.branch, set(fatal.branch.lineage())
        for branch in self.branch.lineage():
            if branch in shared and branch is not self.branch and below.begun_at < fatal.tick < self.tick:
                return False
            if branch.continued_at > self.tick:
                return True
            below = branch
        return False


class ReturnedFailures:
    """The failures that reach the handler through a library, which may raise its own exception for them.

    Such an exception need not have the failure as its cause, so a cleanup call would look like progress.
    """

    def __init__(self) -> None:
        self._open: list[Failure] = []
        self._links: dict[int, tuple[BaseException, list[Failure]]] = {}
        """Each exception with the failures that have led to it, by its ``id()``."""

    def add(self, failure: Failure, raised: BaseException | None) -> None:
        """Note that a failure is reaching the handler now, possibly as the exception ``raised``."""
        failure.tick = next_tick()
        self._open.append(failure)
        self.note_call(raised)

    def note_call(self, raised: BaseException | None) -> None:
        """Note that the handler is making a call, while ``raised`` is passing through it or being handled."""
        self._open = [failure for failure in self._open if not failure.is_handled]
        if raised is not None and self._open:
            self._links.setdefault(id(raised), (raised, []))[1].extend(self._open)

    def behind(self, reasons: Iterable[BaseException]) -> list[BaseException]:
        """Return the exceptions of the failures that have led to any of these exceptions."""
        links = filter(None, map(self._links.get, map(id, reasons)))
        return [failure.error for _, failures in links for failure in failures]


class PaidFor(Exception):
    """A base class of errors that follow a paid call, which a retry would only pay for again."""


def retried_failures(failures: Sequence[Failure], reasons: Iterable[BaseException]) -> list[Failure]:
    """Return the failures whose calls the next attempt or try executes again."""
    ids = {id(reason) for reason in reasons}
    fatal = next((failure for failure in failures if id(failure.error) in ids), None)
    return [
        failure
        for failure in failures
        if id(failure.error) in ids
        or not (failure.is_handled if fatal is None else failure.is_handled_despite(fatal))
    ]


def retried_timers(
    timers: Iterable[Timer], failures: Sequence[Failure], reasons: Iterable[BaseException], called_at: int
) -> list[Timer]:
    """Return the fired timers that a retry must start again.

    These are the timers that caused a ``TimeoutError``, and the timeouts that surround a call that is
    retried. Timers that fired after the last step or wait (``called_at``) are included too, because
    ``asyncio.wait`` reports a timeout without raising an exception.
    """
    raisers = {
        id(value) for reason in reasons if isinstance(reason, TimeoutError) for value in _raised_among(reason)
    }
    return [
        timer
        for timer in timers
        if timer.fired_at[0] > called_at
        or any(owner is not None and id(owner) in raisers for owner in timer.owners)
        or any(
            timer.set_at < failure.tick < timer.fired_at[0] and timer.branch in [*failure.branch.lineage()]
            for failure in failures
        )
    ]


def _raised_among(error: BaseException) -> Iterable[object]:
    """Return the values of the local variables in the frame that raised an exception.

    For a ``TimeoutError``, these include the ``asyncio.Timeout`` object.
    """
    entry = error.__traceback__
    while entry is not None and entry.tb_next is not None:
        entry = entry.tb_next
    return () if entry is None else entry.tb_frame.f_locals.values()


def reasons_of(error: BaseException, from_calls: Container[int]) -> list[BaseException]:
    """Return an exception together with the group members and causes that led to it.

    If the handler raises its own exception in an ``except`` block, the caught exception counts as a cause. If
    a ``Task`` method raises in an ``except`` block, the caught exception does not count, because the handler
    had already moved on to a fallback.

    Args:
        error: the exception that ended the attempt.
        from_calls: the ids of the exceptions that ``Task`` methods have raised.
    """
    reasons, seen = [error], {id(error)}
    for reason in reasons:
        members = reason.exceptions if isinstance(reason, BaseExceptionGroup) else ()
        context = None if id(reason) in from_calls or members else reason.__context__
        for related in (*members, reason.__cause__, context):
            if related is not None and id(related) not in seen:
                seen.add(id(related))
                reasons.append(related)
    return reasons


def is_out_of_budget(error: BaseException) -> bool:
    """Return whether an exception is, or was caused by, a final ``BudgetExceeded`` or a ``PaidFor``.

    A retry would repeat the paid call. A handler can still request a retry
    explicitly with ``raise Retry(...) from error``.
    """
    chain = list(leaves(error))
    for link in chain:
        if link.__cause__ is not None and not isinstance(link, Retry):
            chain += [cause for cause in leaves(link.__cause__) if all(cause is not seen for seen in chain)]
    return any(
        isinstance(link, PaidFor) or (isinstance(link, BudgetExceeded) and "is_final" in link.details)
        for link in chain
    )


def leaves(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and, if it is a group, all of its members recursively."""
    yield error
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from leaves(member)
