"""Locks, which let the executions that name them run one at a time, and the state that a lock protects."""

from __future__ import annotations

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.ids import AttemptIndex, ExecutionId, LeaseFence, Name, Namespace


class LockRequested(Value):
    """The execution has released its lease, and waits for the lock."""

    execution_id: ExecutionId


class RequestLockArgs(Command[LockRequested]):
    """Give a claimed execution the lock that its handler needs, and return it to the queue.

    A worker sends this for an execution that was submitted without the handler's code.
    """

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    lock: Name


class LockInfo(Value):
    """A lock and its state. A lock that was never used has no holder and no state."""

    name: Name
    holder_id: ExecutionId | None = None
    waiting: int = 0
    """The number of executions that are due and wait for the lock."""
    state: bytes | None = None
    state_encoding: str | None = None
    state_revision: str = ""
    """A digest of the state, or an empty string if there is none."""


class ReadLockArgs(Command[LockInfo]):
    """Read a lock. The state includes the write of every execution that has completed."""

    namespace: Namespace
    lock: Name
