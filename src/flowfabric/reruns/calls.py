"""The events that a ``Gate`` puts in order: calls to ``Task`` methods, and the handler's asyncio timers."""

import asyncio
import itertools
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, Protocol

from flowfabric.core.journal.order import Event, Flag
from flowfabric.core.journal.roles import key_of_label
lazy from flowfabric.reruns.awaits import Join

DELAY_S_MAX: Final = 100 * 365 * 86_400
"""The longest delay that the journal records for a timer. It stands for ``math.inf`` too."""
REPEATS_MAX: Final = 1_000
"""The maximum number of timers and progress reports to track between two journalled calls of a branch.

Timers and reports beyond this number are not included in the event order.
"""

Moment = tuple[float, float]
"""A sort key that consists of a call's end time by the store's clock and a tie-breaker.

It orders the events for which no earlier run has stored an order.
"""
FIRST: Final[Moment] = (-1, 0)
NOW: Final[Moment] = (math.inf, 0)
LAST: Final[Moment] = (math.inf, math.inf)
AFTER_SIGNALS: Final = 2.0**62
"""The tie-breaker with which ordinary calls are sorted when several events have the same timestamp.

Within one millisecond, ordinary calls sort after signals and before timers.
"""

SLEEP: Final = "sleep"
TIMEOUT: Final = "timeout"
ANYIO: Final = "anyio"
OWN_KINDS: Final = (SLEEP, TIMEOUT, ANYIO)
"""The kinds of timers that handler code sets itself, as opposed to the timers of libraries.

Libraries may read the clock, so their timers can differ in a re-run.
"""
READINGS: Final = ("now", "inputs")
"""The names of the calls that have no journal entry, and whose results are stored in the event order."""

current_call: Final[ContextVar[object | None]] = ContextVar("flowfabric_call", default=None)
"""A context variable that holds the ``Call`` being executed.

The value is ``ENGINE`` in other engine code, and None in handler code.
"""
ENGINE = sentinel("ENGINE")
"""A sentinel that ``current_call`` holds in engine code that a handler runs outside ``Task`` methods."""

next_tick: Final = itertools.count(1).__next__
"""Return the next value of a process-wide counter, which shows which of two events came first."""


@contextmanager
def engine_code() -> Iterator[None]:
    """Mark the code in the ``with`` block as engine code, although it runs in a handler's context.

    The asyncio tasks that the block creates do not become branches of the handler, and the block's timers are
    not included in the event order.
    """
    token = current_call.set(current_call.get() or ENGINE)
    try:
        yield
    finally:
        current_call.reset(token)


class Origin(Protocol):
    """The branch that makes a call or sets a timer."""

    path: str

    @property
    def spared(self) -> tuple[object, ...]:
        """The members of groups in which the branch is cleaning up."""

    @property
    def is_stopped(self) -> bool:
        """Whether the branch may not start new calls, because its race or other group is already decided."""


class Call:
    """One ``Task`` call, as tracked by the ``Gate`` that orders the handler's events.

    Attributes:
        key: the call's key in the event order.
        is_journalled: whether the call has a journal key, unlike ``emit`` and ``progress``.
        is_optional: whether a re-run may omit the call.
        is_addable: whether a deployment may add the call anywhere, as it may a note.
        is_report: whether it is addable and only writes to its own run, unlike a submission.
        is_added: whether the gate has put the call before all other events; see ``additions``.
        is_wait: whether the call was ended by a signal, a timer or the end of another execution.
        is_waiting: whether the call is a wait that the store has not answered yet.
        is_alone: whether no other event was possible when the call was made.
        listed: the event that an earlier run stored for this call, or None if there is no such event or the
            gate has skipped it.
        value: a result to store in the call's event.
        ended: a future to resolve when the call leaves its gate.
        on_cancel: a callback that runs if the call is cancelled, unless an earlier run has already recorded
            the cancellation.
    """

    moment = NOW
    is_wait = is_waiting = is_alone = is_ready = is_delivered = is_addable = is_report = is_added = False
    activity = 0
    listed: Event | None = None
    value: Any = None
    error: BaseException | None = None
    delivery: Join | None = None
    ended: Join | None = None
    on_cancel: Callable[[], None] | None = None

    def __init__(self, key: str, branch: Origin, *, is_journalled: bool, is_optional: bool) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.key = key
        self.branch = branch
        self.is_journalled = is_journalled
        self.is_optional = is_optional
        self.task = task
        self._cancelling = task.cancelling()

    @property
    def is_cancel_requested(self) -> bool:
        """Whether the call's asyncio task was cancelled after the call was made."""
        return self.task.cancelling() > self._cancelling

    @property
    def is_cancelled(self) -> bool:
        """Whether the call ended because its caller was cancelled."""
        return isinstance(self.error, asyncio.CancelledError) and (
            self.is_cancel_requested or self.branch.is_stopped
        )

    @property
    def is_movable(self) -> bool:
        """Whether the call is addable, and no stored event fixes its result or its cancellation."""
        listed = self.listed
        return self.is_addable and (
            listed is None or (listed.value is None and listed.flags == Flag.OPTIONAL)
        )

    @property
    def name(self) -> str:
        """The key without its ordinal, which changes when a deployment adds an earlier use of the name."""
        return _without_ordinal(self.key)

    def may_stand_for(self, event: Event) -> bool:
        """Return whether a stored event is the plain return of an addable call with this call's name."""
        return (
            _without_ordinal(event.key) == self.name
            and event.flags == Flag.OPTIONAL
            and event.value is None
            and not self.is_cancelled
        )

    def is_misfit(self) -> bool:
        """Return whether the run will be held back when this new call begins."""
        return False

    def has_returned_before(self) -> bool:
        """Return whether the call is known to have returned in an earlier run, although it has no event."""
        return False

    def pass_over(self) -> bool:
        """Ask a rollback, which has blocked this new call, to go on. Return whether it does."""
        return False

    def event(self, flags: int = 0) -> Event:
        """Return the event that represents the end of this call in the event order."""
        if self.is_cancelled:
            flags |= Flag.CANCELLED | (Flag.SPARED if self.branch.spared else 0)
        if self.is_cancel_requested:
            flags |= Flag.INTERRUPTED
        return Event(self.key, int(flags | (Flag.OPTIONAL if self.is_optional else 0)), self.value)

    def deliver(self) -> None:
        """Let the call return to its caller."""
        self.is_delivered = True
        if self.delivery is not None:
            self.delivery.wake()

    def ended_at(self, instant: float, sequence: float = AFTER_SIGNALS, *, is_wait: bool = True) -> None:
        """Set the call's end time by the store's clock.

        A re-run first delivers the call that ended earliest.
        """
        self.moment, self.is_wait = (instant, sequence), is_wait


class Timer:
    """A timer set by handler code, which stands in for the event loop's ``TimerHandle``.

    Attributes:
        key: the timer's key in the event order.
        kind: ``SLEEP``, ``TIMEOUT``, or the package of the library that owns the callback.
        owners: the objects that the callback refers to, used to trace a ``TimeoutError`` to this timer.
        handle: the event loop's timer handle.
        due_at: the deadline by the store's clock, once it is in the journal.
        is_dormant: whether ``due_at`` was recorded by an earlier run and has not been applied to this timer
            yet.
        not_before: the earliest time, by the store's clock, at which the timer can be due.
        set_at: the value of ``next_tick`` when the timer was set.
        fired_at: the value of ``next_tick`` when the timer fired, and the timer's position in the event
            order.
    """

    handle: Any = None
    due_at: int | None = None
    is_ready = is_dormant = False
    activity = not_before = 0
    key = ""
    fired_at = (0, 0)
    forget: Callable[[Timer], None] | None = None

    def __init__(
        self, kind: str, branch: Origin, delay_s: float, fire: Callable[[], object], owners: tuple[Any, ...]
    ) -> None:
        self.kind = kind
        self.branch = branch
        self.delay_s = delay_s = min(delay_s, DELAY_S_MAX)
        self.fire = fire
        self.owners = owners
        self.task = asyncio.current_task()
        self.set_at = next_tick()
        self._when = asyncio.get_running_loop().time() + delay_s
        self._is_cancelled = False

    def __getattr__(self, name: str) -> Any:
        # The event loop reads attributes of the object that `call_at` returns, so delegate to the real
        # handle.
        return getattr(self.handle, name)

    @property
    def moment(self) -> Moment:
        """The time at which the timer was due."""
        return NOW if self.due_at is None else (self.due_at, math.inf)

    def event(self) -> Event:
        """Return the event that represents this timer in the event order.

        Unless the timer is a sleep, the event includes the timer's duration. The duration identifies the
        timer if a code change has altered the timer's key.
        """
        return Event(self.key, int(Flag.OPTIONAL), None if self.kind == SLEEP else self._delay_ms)

    def has_duration_of(self, event: Event) -> bool:
        """Return whether this timer has about the same duration as the timer of a stored event."""
        return event.value is None or math.isclose(self._delay_ms, event.value, rel_tol=0.01, abs_tol=5)

    @property
    def _delay_ms(self) -> int:
        return round(max(self.delay_s, 0) * 1_000)

    def cancel(self) -> None:
        """Cancel the timer."""
        self._is_cancelled = True
        self.handle.cancel()
        if self.forget is not None:
            self.forget(self)

    def cancelled(self) -> bool:
        """Return whether the timer was cancelled."""
        return self._is_cancelled

    def when(self) -> float:
        """Return the timer's deadline by the event loop's clock."""
        return self._when


class Line:
    """The counters that generate event keys for one branch's timers and unjournalled calls.

    Timers and unjournalled calls have no journal key. They are numbered starting from the path's latest step
    or wait, which is called the anchor.
    """

    __slots__ = ("_uses", "anchor", "called_at", "readings", "repeats", "tasks", "timeouts")

    def __init__(self, anchor: str) -> None:
        self.tasks = 0
        self.called_at = 0
        """The value of ``next_tick`` at the latest journalled call that has kept the anchor."""
        self.restart(anchor)

    def restart(self, anchor: str | None) -> None:
        """Reset the counters after a journalled call.

        ``anchor`` is the call's event key, from which later timers are numbered. It is None for a call such
        as ``note``, so that adding such a call to the code does not change the numbering.
        """
        self.repeats = self.timeouts = self.readings = 0
        if anchor is not None:
            self.anchor = anchor
            self._uses: dict[str, int] = {}

    def count_call(self, kind: str) -> bool:
        """Count an unjournalled call, and return whether the call is included in the event order.

        Calls beyond ``REPEATS_MAX`` are not included.
        """
        if kind in READINGS:
            self.readings += 1
            return self.readings <= REPEATS_MAX
        self.repeats += 1
        return self.repeats <= REPEATS_MAX

    def next_key(self, kind: str) -> str:
        """Return the event key for the next timer or unjournalled call of a kind."""
        number = self._uses.get(kind, 0)
        self._uses[kind] = number + 1
        return f"{self.anchor} {kind} {number}"

    def return_key(self, kind: str, key: str) -> None:
        """Make a timer's key available again if the timer never fired, as is usual for a connect timeout."""
        number = self._uses.get(kind, 0) - 1
        if key == f"{self.anchor} {kind} {number}":
            self._uses[kind] = number


def _without_ordinal(key: str) -> str:
    journal_key = key_of_label(key)
    return key if journal_key is None else journal_key[0]


def anchor_and_kind(key: str) -> tuple[str, str] | None:
    """Split an event key from ``Line.next_key`` into the key of the preceding step or wait, and the kind.

    Return None for the key of a journalled call.
    """
    parts = key.rsplit(" ", 2)
    return (parts[0], parts[1]) if len(parts) == 3 and parts[2].isdigit() else None  # noqa: PLR2004
