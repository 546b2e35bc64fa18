"""Locks, which limit how many executions that name them run at once, and the state that a lock protects."""

from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.ids import AttemptIndex, ExecutionId, LeaseFence, Name, Namespace, Places, Text
from flowfabric.contracts.reads import ExecutionSummary, ListExecutionsResult


class LockRequested(Value):
    """The run has released its lease, and waits for the lock."""

    execution_id: ExecutionId
    is_late: bool = False
    """Whether its submitter could have named the lock: it is no scheduled run, hook, replay or correction."""


class RequestLockArgs(Command[LockRequested]):
    """Give a claimed run the lock that its handler needs, and return it to the queue.

    A worker sends this for a run that was submitted without the handler's code.
    """

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    lock: Name
    places: Places = 1
    """The handler's number of places, which applies unless the submitter has given one."""


class LockInfo(Value):
    """A lock and its state. A lock that was never used has no holder and no state."""

    name: Name
    holder_id: ExecutionId | None = None
    """The oldest holder."""
    waiting: int = 0
    """The number of executions that are due and wait for the lock."""
    state: bytes | None = None
    state_encoding: str | None = None
    state_revision: str = ""
    """A digest of the state, or an empty string if there is none."""
    holder_ids: tuple[ExecutionId, ...] = ()
    """All holders, the oldest first."""
    places: int = 1
    """The lowest number of places among the holders."""


class ReadLockArgs(Command[LockInfo]):
    """Read a lock. The state includes the write of every run that has completed."""

    namespace: Namespace
    lock: Name


class LockSummary(Value):
    """A lock that has a holder or a state, as shown in lists."""

    namespace: Namespace
    name: Name
    holder: ExecutionSummary | None
    """The oldest holder."""
    waiting: int
    """The number of runs that are due and wait for the lock."""
    has_state: bool
    holder_count: int = 0


class LocksPage(Value):
    """A page of locks: first those with a queue, then the other held ones, then the rest, each by name."""

    locks: tuple[LockSummary, ...]
    next_cursor: str | None = None


class ListLocksArgs(Command[LocksPage]):
    """List the locks that have a holder or a state.

    A lock that was last used under store format 3 or earlier is listed only if ``name`` is given.
    """

    name: Name | None = None
    """If set, return the lock of this name in each of the caller's namespaces."""
    cursor: Text | None = None
    limit: Annotated[int, Meta(ge=1, le=100)] = 50


class ListLockQueueArgs(Command[ListExecutionsResult]):
    """List a lock's holders, and then the first ``limit`` waiting runs in the order of the queue."""

    namespace: Namespace
    lock: Name
    limit: Annotated[int, Meta(ge=1, le=100)] = 25
