"""The points at which a journal consults the code that compares its calls; see ``matching.matcher``."""

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol

lazy from flowfabric.core.journal.roles import JournalKey, Role
lazy from flowfabric.reruns.branches import Branch
lazy from flowfabric.reruns.ordering.gate import Gate
lazy from flowfabric.task.journal.failures import Failure


class Repetition(Enum):
    """The consequence of making a call once more in a retry."""

    HARMFUL = auto()
    ASKS_AGAIN = auto()
    """The call has no effect, but its answer may belong to one item of a loop."""
    HARMLESS = auto()


class KeyRequest(NamedTuple):
    """A call that needs its journal key; see ``Journal.next_key``.

    Attributes:
        key: the key that the call gets by its position.
        error: the exception that the caller is handling.
    """

    key: JournalKey
    branch: Branch
    error: BaseException | None
    fingerprint: Callable[[str, Any], int]
    arguments: Any
    repetition: Repetition


class Ending(NamedTuple):
    """The failure of an attempt, or of a step's try.

    Attributes:
        gate: the gate of the code that has failed.
        path: the prefix of the names inside that step, or an empty string for an attempt.
        reasons: the exception, and the exceptions that led to it.
        retried: the failures whose calls are made again, in order.
        failed_at: the value of ``next_tick`` after which a cancellation is part of the failure, if any.
    """

    gate: Gate
    path: str
    reasons: Sequence[BaseException]
    retried: Sequence[Failure]
    failed_at: int | None


class Finding(Protocol):
    """Evidence that the handler has broken the contract."""

    async def report(self) -> None:
        """Store the evidence once, and hold a strict handler back."""


class Checks(Protocol):
    """The journal's view of the matcher.

    Attributes:
        is_rerun: whether earlier runs have recorded entries.
        follows_failure: whether this run or an earlier attempt has met an exception.
    """

    is_rerun: bool
    follows_failure: bool

    @property
    def drift(self) -> Finding | None:
        """The recorded calls to which this run has given other arguments, or for which it was held back."""

    def choose_key(self, request: KeyRequest) -> tuple[JournalKey, int]:
        """Return a call's key and its name's new count, during an exception or after a failure."""

    def note_received(self, value: Any, kind: Any, source: JournalKey | None = None) -> None:
        """Take note of a value that was decoded as ``kind``, and that the handler is about to receive."""

    async def verify(self, journal_key: JournalKey, role: Role, branch: Branch, *, is_wait: bool) -> None:
        """Check that no recorded step was skipped before a new call starts."""

    async def mark_caught_up(self) -> None:
        """Store that this attempt has reached all recorded steps, if it has."""

    def is_misfit(self, journal_key: JournalKey, role: Role, gate: Gate) -> bool:
        """Return whether a new call would skip a recorded step, for which ``verify`` holds the run back."""

    def require_inherited_compensations(self) -> None:
        """Hold the execution back if a corrected input has left out a compensation of the earlier input."""

    def has_unreached_since(self, instant: int) -> bool:
        """Return whether a call was recorded at or after a time, and this run has not made it yet."""

    def note_failure(self, failure: Failure, arguments: Any) -> None:
        """Take note of a failed call, while its caller is still waiting for it."""

    async def end_attempt(self, ending: Ending) -> None:
        """Store which calls a failed attempt or try has made after its failure."""

    def rewind(self, names: set[str]) -> None:
        """Forget the uses of these names, because a step's next try makes them again."""


class BackgroundWait(Protocol):
    """The wait of a handler that has returned for its tasks' steps, as a suspension sees it."""

    async def stored_limit(self) -> int:
        """Return the wait's limit by the store's clock."""

    def expire_unless_woken(self, pause_s: float) -> float:
        """End the wait, unless a last look at the steps' waits has returned no pause."""
