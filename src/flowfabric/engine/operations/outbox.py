"""The outbox: effects of a commit elsewhere. Messages, members of cancelled flows, headroom that returned.

The rows of these indexes are the durable list. The engine sees to what a commit has added before
it answers; a duty of the scanners sees to the rest, and to what a crash left.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric.contracts.base import Command
from flowfabric.core.commands import (
    ApplyPendingReleaseArgs,
    CancelFlowMemberArgs,
    DeliverMessageArgs,
    ForgetPendingReleaseArgs,
    ReleaseBlockedWorkArgs,
    WakeWaitersArgs,
)
from flowfabric.core.indexes import (
    DUE_HEADROOM,
    DUE_MEMBER_CANCEL,
    DUE_MESSAGE,
    DUE_PENDING_RELEASE,
    DUE_WAITERS,
    OUTBOX,
)
from flowfabric.core.records import Message
from flowfabric.core.rules.shared.transitions import CHANGED
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.unblock import release_blocked_work
from flowfabric.engine.operations.waiters import wake_waiters
from flowfabric.engine.sizes import BATCH_MAX
from flowfabric.stores.base import Store

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.core.work import Work
    from flowfabric.stores.base import Commit

ACTOR: Final = "engine"
ROUNDS_MAX: Final = 8
"""How many steps deep entries are dispatched before their commit is answered; a duty does the rest."""

log = logging.getLogger("flowfabric.engine")


class Delivery(msgspec.Struct, frozen=True):
    """How an entry is seen to.

    What lies in two partitions takes two commands: one has the effect, and may be repeated; the
    other one, after it, removes the entry.
    """

    act: Callable[[str], Command[Any]]
    forget: Callable[[str], Command[Any]] | None = None
    carry_out: Callable[[Dispatcher, Any, Envelope], Awaitable[object]] | None = None
    """What carries the command out if it takes more than its rule."""


def deliver(member: str) -> DeliverMessageArgs:
    """The command for an entry of the messages that are due."""
    return DeliverMessageArgs(message_id=member)


def cancel_member(member: str) -> CancelFlowMemberArgs:
    """The command for an entry of the members that are to be cancelled."""
    return CancelFlowMemberArgs(member_id=member)


def apply_pending_release(member: str) -> ApplyPendingReleaseArgs:
    """The command for an entry of the admissions that are not needed any more."""
    return ApplyPendingReleaseArgs(release_id=member)


def forget_pending_release(member: str) -> ForgetPendingReleaseArgs:
    """The command for such an entry once its quota policy knows."""
    return ForgetPendingReleaseArgs(release_id=member)


def release_first_page(member: str) -> ReleaseBlockedWorkArgs:
    """The command for headroom that has returned. One page; a duty does the rest."""
    return ReleaseBlockedWorkArgs(subject=member, pages=1)


def wake_first_page(member: str) -> WakeWaitersArgs:
    """The command for the end of an execution that others wait for. One page; a duty does the rest."""
    return WakeWaitersArgs(ended_id=member, first_page_only=True)


DELIVERIES: Final[dict[str, Delivery]] = {
    DUE_MESSAGE: Delivery(deliver),
    DUE_MEMBER_CANCEL: Delivery(cancel_member),
    DUE_PENDING_RELEASE: Delivery(apply_pending_release, forget_pending_release),
    DUE_HEADROOM: Delivery(release_first_page, carry_out=release_blocked_work),
    DUE_WAITERS: Delivery(wake_first_page, carry_out=wake_waiters),
}


class Entry(msgspec.Struct, frozen=True, gc=False):
    """One entry, and how it is seen to."""

    index: str
    member: str

    @property
    def delivery(self) -> Delivery:
        """How it is seen to."""
        return DELIVERIES[self.index]


def local_deliveries(works: Iterable[Work], now: int) -> list[DeliverMessageArgs]:
    """The commands that deliver those messages of a batch that stay in their partition and are due."""
    return [
        deliver(record.identity)
        for work in works
        for record in work.writes.values()
        if isinstance(record, Message) and record.about == CHANGED and record.due_at <= now
    ]


def entries_of(commit: Commit) -> list[Entry]:
    """What a commit has added to these indexes and is due at once."""
    return [
        Entry(index, member)
        for index, _, sort, member in commit.rows_added
        if index in OUTBOX and sort <= commit.now
    ]


class Dispatcher:
    """Dispatches the entries of one commit, and those that follow from them.

    Args:
        store: where they are.
        execute: runs commands for an actor at once, and adds their new entries to a backlog.
        envelope: for operations.
        backlog: the entries.
    """

    def __init__(
        self,
        store: Store,
        execute: Callable[[Sequence[Command[Any]], str, list[Entry]], Awaitable[list[Any]]],
        envelope: Envelope,
        backlog: list[Entry],
    ) -> None:
        self.store = store
        self._execute = execute
        self._envelope = envelope
        self._backlog = backlog

    async def run(self) -> set[str]:
        """Returns the indexes in which entries may be left for the duties."""
        left: list[Entry] = []
        for _ in range(ROUNDS_MAX):
            entries, self._backlog = self._backlog[:BATCH_MAX], self._backlog[BATCH_MAX:]
            if not entries:
                break
            acts = {one: one.delivery.act(one.member) for one in entries if not one.delivery.carry_out}
            failed = await self._failures(acts)
            done = [one for one in acts if one not in failed]
            removals = {one: one.delivery.forget(one.member) for one in done if one.delivery.forget}
            left += failed + await self._failures(removals)
            for one in entries:
                if one.delivery.carry_out:  # one after the other: each takes several commits, and does a part
                    left.append(one)
                    try:
                        await one.delivery.carry_out(self, one.delivery.act(one.member), self._envelope)
                    except Exception as error:  # noqa: BLE001 - the commit stands, whatever becomes of this
                        log.warning("%s is left to the scanners: %s", one.member, error)
        return {one.index for one in left + self._backlog}

    async def execute_unrestricted(
        self, commands: Sequence[Command[Any]], *, actor: str = ACTOR
    ) -> list[Any]:
        """Carry out commands that rules alone answer, in any namespace."""
        return await self._execute(commands, actor, self._backlog)

    async def _failures(self, commands: dict[Entry, Command[Any]]) -> list[Entry]:
        failed = []
        for one, answer in zip(commands, await self.execute_unrestricted([*commands.values()]), strict=True):
            if isinstance(answer, Exception):
                log.warning("%s is left to the scanners: %s", type(commands[one]).__name__, answer)
                failed.append(one)
        return failed
