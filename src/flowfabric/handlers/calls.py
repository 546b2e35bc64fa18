"""What passes the gate: the calls of ``task``, and the asyncio timers of handler code."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import math
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol

from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.core.order import Event, Flag

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from flowfabric.handlers.awaits import Join

REPEATS_MAX: Final = 1_000
"""How many timers and progress reports of one branch are ordered between two of its journalled calls."""

Moment = tuple[float, float]
"""When a call ended, by the store's clock, and a number that breaks ties. It orders what is not listed."""
FIRST: Final[Moment] = (-1, 0)
NOW: Final[Moment] = (math.inf, 0)
LAST: Final[Moment] = (math.inf, math.inf)
AFTER_SIGNALS: Final = 2.0**62
"""Within one millisecond, signals come first by their sequence numbers, then other calls, then timers."""

SLEEP: Final = "sleep"
TIMEOUT: Final = "timeout"
ANYIO: Final = "anyio"
OWN_KINDS: Final = (SLEEP, TIMEOUT, ANYIO)
"""Timers of other kinds belong to libraries that may read the clock, so later runs may set other ones."""
READINGS: Final = ("now", "inputs")
"""The unjournalled calls whose values are stored in the order."""

current_call: Final[ContextVar[object | None]] = ContextVar("flowfabric_call", default=None)
"""The ``Call`` that this code carries out, or ``ENGINE``. None in handler code."""
ENGINE: Final = object()
"""Marks code of the engine that a handler has started without a call of ``task``."""

next_tick: Final = itertools.count(1).__next__
"""Numbers that say which of two things in this process came first."""


@contextmanager
def engine_code() -> Iterator[None]:
    """Run engine code in a handler's context: its tasks are no branches, and its timers pass no gate."""
    token = current_call.set(current_call.get() or ENGINE)
    try:
        yield
    finally:
        current_call.reset(token)


class Origin(Protocol):
    """The branch that makes a call or sets a timer."""

    path: str

    @property
    def is_stopped(self) -> bool:
        """Whether its group is decided, so that it may begin nothing more."""


class Call:
    """One call of ``task`` on its way through a gate.

    Attributes:
        key: identifies it in the order.
        is_journalled: whether it has a place in the journal, unlike ``emit`` and ``progress``.
        is_optional: whether a later run may leave it out.
        is_wait: whether it has ended because a signal, a time or another execution did.
        is_waiting: whether it is a wait that the store has not answered.
        is_alone: whether nothing else could happen when it was made.
        listed: its event in the stored order, until the gate reaches that.
        value: a result that is stored in its event.
        on_cancel: called when it ends with a cancellation that no earlier run has recorded.
    """

    moment = NOW
    is_wait = is_waiting = is_alone = is_ready = is_delivered = False
    activity = 0
    listed: Event | None = None
    value: Any = None
    error: BaseException | None = None
    turn: Join | None = None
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
        """Whether its asyncio task was cancelled since it was made."""
        return self.task.cancelling() > self._cancelling

    @property
    def is_cancelled(self) -> bool:
        """Whether it has ended with the cancellation of its caller, rather than by itself."""
        return isinstance(self.error, asyncio.CancelledError) and (
            self.is_cancel_requested or self.branch.is_stopped
        )

    def event(self, flags: int = 0) -> Event:
        """How the order lists its end."""
        if self.is_cancelled:
            flags |= Flag.CANCELLED
        if self.is_cancel_requested:
            flags |= Flag.INTERRUPTED
        return Event(self.key, int(flags | (Flag.OPTIONAL if self.is_optional else 0)), self.value)

    def deliver(self) -> None:
        """It is its turn."""
        self.is_delivered = True
        if self.turn is not None:
            self.turn.wake()

    def ended_at(self, instant: float, sequence: float = AFTER_SIGNALS, *, is_wait: bool = True) -> None:
        """Note when it ended by the store's clock. A worker that comes late delivers the earliest first."""
        self.moment, self.is_wait = (instant, sequence), is_wait


class Timer:
    """A timer of handler code. It takes the place of the event loop's handle.

    Attributes:
        key: identifies it in the order.
        kind: ``SLEEP``, ``TIMEOUT``, or the package of the library whose callback it is.
        owners: the objects behind its callback, by which the ``TimeoutError`` that it causes is recognised.
        handle: the event loop's timer.
        due_at: its deadline by the store's clock, once that is in the journal.
        is_dormant: whether ``due_at`` is that of an earlier run, and does not apply yet.
        not_before: the earliest instant of that clock at which it can be due.
        set_at: the tick at which it was set.
        fired_at: the tick and the position in the order at which it was delivered.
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
        self.delay_s = delay_s
        self.fire = fire
        self.owners = owners
        self.task = asyncio.current_task()
        self.set_at = next_tick()
        self._when = asyncio.get_running_loop().time() + delay_s
        self._is_cancelled = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self.handle, name)  # the event loop looks into what ``call_at`` returns

    @property
    def moment(self) -> Moment:
        """When it was due."""
        return NOW if self.due_at is None else (self.due_at, math.inf)

    def event(self) -> Event:
        """How the order lists it. Its duration identifies it if a deployment has changed its key."""
        return Event(self.key, int(Flag.OPTIONAL), None if self.kind == SLEEP else self._delay_ms)

    def has_duration_of(self, event: Event) -> bool:
        """Whether it was set for about as long as the timer of an event."""
        return event.value is None or math.isclose(self._delay_ms, event.value, rel_tol=0.01, abs_tol=5)

    @property
    def _delay_ms(self) -> int:
        return round(min(max(self.delay_s, 0), 1e12) * 1_000)

    def cancel(self) -> None:
        """See ``asyncio.TimerHandle``."""
        self._is_cancelled = True
        self.handle.cancel()
        if self.forget is not None:
            self.forget(self)

    def cancelled(self) -> bool:
        """See ``asyncio.TimerHandle``."""
        return self._is_cancelled

    def when(self) -> float:
        """See ``asyncio.TimerHandle``."""
        return self._when


class Line:
    """The calls and timers with one path. One without a place is named after the last step or wait.

    Attributes:
        anchor: the key of that step or wait.
        repeats: how many sleeps and unjournalled calls were delivered since the last journalled call.
        timeouts: the same for other timers.
        readings: the same for ``READINGS``.
        tasks: how many asyncio tasks have had this path.
    """

    __slots__ = ("_uses", "anchor", "readings", "repeats", "tasks", "timeouts")

    def __init__(self, anchor: str) -> None:
        self.tasks = 0
        self.restart(anchor)

    def restart(self, anchor: str | None) -> None:
        """A journalled call was made. One that a deployment may add, such as a note, is no anchor."""
        self.repeats = self.timeouts = self.readings = 0
        if anchor is not None:
            self.anchor = anchor
            self._uses: dict[str, int] = {}

    def count_call(self, kind: str) -> bool:
        """Count an unjournalled call. False if there have been too many to order it."""
        if kind in READINGS:
            self.readings += 1
            return self.readings <= REPEATS_MAX
        self.repeats += 1
        return self.repeats <= REPEATS_MAX

    def next_key(self, kind: str) -> str:
        """The key of the next timer or unjournalled call of a kind."""
        number = self._uses.get(kind, 0)
        self._uses[kind] = number + 1
        return f"{self.anchor} {kind} {number}"

    def return_key(self, kind: str, key: str) -> None:
        """Let the next timer have the key of one that had no effect, such as a library's connect timeout."""
        number = self._uses.get(kind, 0) - 1
        if key == f"{self.anchor} {kind} {number}":
            self._uses[kind] = number


def anchor_and_kind(key: str) -> tuple[str, str] | None:
    """The parts of a key that ``Line.next_key`` has made; None for that of a journalled call."""
    parts = key.rsplit(" ", 2)
    return (parts[0], parts[1]) if len(parts) == 3 and parts[2].isdigit() else None  # noqa: PLR2004


def shortened(name: str) -> str:
    """A name as it is, or its digest if it is longer than names may be."""
    if len(name) <= NAME_CHARS_MAX:
        return name
    return hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()
