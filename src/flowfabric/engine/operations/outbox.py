"""The outbox, which delivers a commit's effects on other records and partitions.

These effects are messages, cancellations of flow members, changes of locks, and wake-ups when a budget or
quota has capacity again. The rows of the outbox indexes are the durable queue. The engine dispatches a
commit's new entries before it responds; background duties handle the rest, including those left by a crash.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final

import msgspec

from flowfabric.contracts.base import Command
from flowfabric.core.commands import (
    ApplyPendingReleaseArgs,
    CancelFlowMemberArgs,
    DeliverMessageArgs,
    FollowLockArgs,
    ForgetPendingReleaseArgs,
    ReleaseBlockedWorkArgs,
    UpdateLockArgs,
    WakeWaitersArgs,
)
from flowfabric.core.indexes import (
    DUE_HEADROOM,
    DUE_LOCK,
    DUE_MEMBER_CANCEL,
    DUE_MESSAGE,
    DUE_PENDING_RELEASE,
    DUE_WAITERS,
    OUTBOX,
    lock_changes,
)
from flowfabric.core.records import Execution, Key, Lock, LockRelease, Message, key_for
from flowfabric.core.work import Envelope, Work, WorkingSet
from flowfabric.engine.claims.tenants import Rounds
from flowfabric.engine.operations.unblock import release_blocked_work
from flowfabric.engine.operations.waiters import wake_waiters
from flowfabric.engine.outages import is_locked
from flowfabric.engine.sizes import BATCH_MAX
from flowfabric.stores.base import Commit, Store
lazy from flowfabric.core.rules.shared.failure_hooks import FAILED
lazy from flowfabric.core.rules.shared.transitions import CHANGED

ACTOR: Final = "engine"
ROUNDS_MAX: Final = 8
"""The maximum number of rounds of outbox dispatch that a commit's callers wait for.

Dispatching an entry can create new entries, which are dispatched in the next round. Background duties handle
any entries that remain after the last round.
"""

_LOCAL_TYPES: Final = (Message, Lock, LockRelease)

log = logging.getLogger("flowfabric.engine")


class Delivery(msgspec.Struct, frozen=True):
    """The commands that dispatch one type of outbox entry.

    If the entry and its target are in different partitions, two commands are needed. ``act`` applies the
    effect idempotently, and ``forget`` then removes the entry.
    """

    act: Callable[[str], Command[Any]]
    forget: Callable[[str], Command[Any]] | None = None
    operation: Callable[[Dispatcher, Any, Envelope], Awaitable[object]] | None = None
    """The operation that executes the command, if its rule alone is not enough."""


def deliver(member: str) -> DeliverMessageArgs:
    """Build the command that delivers a due message."""
    return DeliverMessageArgs(message_id=member)


def cancel_member(member: str) -> CancelFlowMemberArgs:
    """Build the command that cancels a member of a cancelled flow."""
    return CancelFlowMemberArgs(member_id=member)


def apply_pending_release(member: str) -> ApplyPendingReleaseArgs:
    """Build the command that frees the quota slot of an execution that no longer needs it."""
    return ApplyPendingReleaseArgs(release_id=member)


def forget_pending_release(member: str) -> ForgetPendingReleaseArgs:
    """Build the command that deletes the request to release a quota slot, once the slot has been freed."""
    return ForgetPendingReleaseArgs(release_id=member)


def release_first_page(member: str) -> ReleaseBlockedWorkArgs:
    """Build the command that unblocks one page of executions when a budget or quota has capacity again.

    A background duty unblocks the remaining executions.
    """
    return ReleaseBlockedWorkArgs(subject=member, pages=1)


def wake_first_page(member: str) -> WakeWaitersArgs:
    """Build the command that wakes one page of the executions that wait for a finished execution.

    A background duty wakes the remaining executions.
    """
    return msgspec.structs.replace(wake_all(member), first_page_only=True)


def wake_all(member: str) -> WakeWaitersArgs:
    """Build the command that wakes the executions that wait for an execution's end, reply or notes."""
    execution_id, _, value = member.partition("/")
    return WakeWaitersArgs(ended_id=execution_id, value=value)


def start_lock_change(member: str) -> UpdateLockArgs | FollowLockArgs:
    """Build the command that applies a change of a lock, or of its execution, to the other side."""
    kind, ticket, lock_id = member.split(" ")
    return (FollowLockArgs if kind == Lock.KIND else UpdateLockArgs)(lock_id=lock_id, ticket=ticket)


def finish_lock_change(member: str) -> UpdateLockArgs | FollowLockArgs:
    """Build the command that records, where a change of a lock began, that the other side has it."""
    kind, ticket, lock_id = member.split(" ")
    return (UpdateLockArgs if kind == Lock.KIND else FollowLockArgs)(lock_id=lock_id, ticket=ticket)


DELIVERIES: Final[dict[str, Delivery]] = {
    DUE_MESSAGE: Delivery(deliver),
    DUE_MEMBER_CANCEL: Delivery(cancel_member),
    DUE_PENDING_RELEASE: Delivery(apply_pending_release, forget_pending_release),
    DUE_HEADROOM: Delivery(release_first_page, operation=release_blocked_work),
    DUE_WAITERS: Delivery(wake_first_page, operation=wake_waiters),
    DUE_LOCK: Delivery(start_lock_change, finish_lock_change),
}


class Entry(msgspec.Struct, frozen=True, gc=False):
    """An outbox entry, identified by its outbox index and its id in that index."""

    index: str
    member: str

    @property
    def delivery(self) -> Delivery:
        return DELIVERIES[self.index]


def has_local_work(working_set: WorkingSet) -> bool:
    """Return whether a batch has written a message, or has changed a lock or an execution that has one."""
    for record in working_set.current.values():
        if record.lock is not None if type(record) is Execution else type(record) in _LOCAL_TYPES:
            return True
    return False


def local_deliveries(works: Iterable[Work], now: int) -> list[DeliverMessageArgs]:
    """Return the commands that deliver a batch's messages within their own partition.

    Messages that are not due yet are left out.
    """
    return [
        deliver(record.identity)
        for work in works
        for record in work.writes.values()
        if isinstance(record, Message) and record.about in (CHANGED, FAILED) and record.due_at <= now
    ]


def local_lock_changes(
    works: Iterable[Work], working_set: WorkingSet, is_local: Callable[[Key], bool]
) -> list[str]:
    """Return the due changes of locks that a batch has made, if both of their sides are local."""
    keys = [
        key
        for work in works
        for key, record in work.writes.items()
        if (record.lock is not None if type(record) is Execution else type(record) in (Lock, LockRelease))
    ]
    members = []
    for key in dict.fromkeys(keys):
        for _, _, due_at, member in lock_changes(working_set.current[key]):
            _, ticket, lock_id = member.split(" ")
            sides = key_for(Lock, lock_id), key_for(LockRelease, ticket)
            if due_at <= working_set.now and all(map(is_local, sides)):
                members.append(member)
    return members


def entries_of(commit: Commit) -> list[Entry]:
    """Return the outbox entries that a commit added and that are already due."""
    return [
        Entry(index, member)
        for index, _, sort, member in commit.rows_added
        if index in OUTBOX and sort <= commit.now
    ]


class Dispatcher:
    """Dispatches the outbox entries of one commit, and the entries that those create in turn.

    Args:
        store: the store that holds the entries.
        rounds: the engine's position among the tenants that wait for each budget and quota.
        execute: a function that runs commands immediately for an actor, and adds new entries to a backlog.
        envelope: the envelope to pass to operations.
        backlog: the entries to dispatch.
    """

    def __init__(
        self,
        store: Store,
        rounds: Rounds,
        execute: Callable[[Sequence[Command[Any]], str, list[Entry]], Awaitable[list[Any]]],
        envelope: Envelope,
        backlog: list[Entry],
    ) -> None:
        self.store = store
        self.rounds = rounds
        self._execute = execute
        self._envelope = envelope
        self._backlog = backlog

    async def run(self) -> set[str]:
        """Dispatch the outbox entries, and return the names of the indexes in which entries may remain.

        The background duties process those remaining entries.
        """
        left: list[Entry] = []
        for _ in range(ROUNDS_MAX):
            entries, self._backlog = self._backlog[:BATCH_MAX], self._backlog[BATCH_MAX:]
            if not entries:
                break
            acts = {
                entry: entry.delivery.act(entry.member) for entry in entries if not entry.delivery.operation
            }
            failed = await self._failures(acts)
            done = [entry for entry in acts if entry not in failed]
            removals = {entry: entry.delivery.forget(entry.member) for entry in done if entry.delivery.forget}
            left += failed + await self._failures(removals)
            for entry in entries:
                # Dispatch these entries one at a time, because each needs several commits per page.
                if entry.delivery.operation:
                    left.append(entry)
                    try:
                        await entry.delivery.operation(self, entry.delivery.act(entry.member), self._envelope)
                    except Exception as error:  # noqa: BLE001 - the commit has succeeded, whatever happens to its dispatch
                        _log_failure(entry.member, error)
        return {entry.index for entry in left + self._backlog}

    async def execute_unrestricted(
        self, commands: Sequence[Command[Any]], *, actor: str = ACTOR
    ) -> list[Any]:
        """Execute commands without a namespace restriction. Only their rules run, never an operation."""
        return await self._execute(commands, actor, self._backlog)

    async def _failures(self, commands: dict[Entry, Command[Any]]) -> list[Entry]:
        failed = []
        for entry, result in zip(
            commands, await self.execute_unrestricted([*commands.values()]), strict=True
        ):
            if isinstance(result, Exception):
                _log_failure(type(commands[entry]).__name__, result)
                failed.append(entry)
        return failed


def _log_failure(name: str, error: Exception) -> None:
    level = logging.DEBUG if is_locked(error) else logging.WARNING
    log.log(level, "%s could not be dispatched now and is left to the background duties: %s", name, error)
