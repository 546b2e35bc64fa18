"""Shares in escrow: splitting a contended record's remaining room among records that do not conflict.

A budget's usage, a quota policy, a child group and an execution's cost can *own* shares.

Invariants:

- The allowances of all shares together reach no limit. So a split owner is never full, closed or decided, and
  a rule that asks only that need not read the shares.
- A commit that writes a share checks the owner's version, so no share changes after a freeze or a gather.
- A rule that its share cannot serve gathers all shares into the owner, and decides on exact counters. That
  needs no action from the shares' writers, so a dead process strands no allowance.
- A rule that lowers a limit or resets a counter gathers first.
"""

from collections.abc import Iterable
from typing import Final, TypeAlias

from msgspec.structs import replace

from flowfabric.core.commands import FreezeSharesArgs, Settled
from flowfabric.core.records import (
    BudgetUsage,
    ChildGroup,
    EscrowShare,
    ExecutionCost,
    QuotaPolicy,
    Record,
    Sharing,
    share_identity,
)
from flowfabric.core.registry import no_subject, rule
lazy from flowfabric.core.work import Work

Owner: TypeAlias = BudgetUsage | QuotaPolicy | ChildGroup | ExecutionCost
Counts: TypeAlias = dict[str, int]

ACTIVE: Final = "active"
ADMITTED: Final = "admitted"
ENDED: Final = "ended"
"""The names of the counters of a quota policy and a child group. Budgets and costs count by dimension."""


def should_split(work: Work, owner: Owner) -> bool:
    """Return whether a record is not split yet, although this engine has had a conflict on it."""
    return owner.sharing is None and owner.key in work.escrow.contended


def split(
    work: Work, owner: Owner, room: Counts, typical: Counts, *, in_use: Iterable[str] | None = None
) -> None:
    """Divide ``room`` equally among the shares, unless they would soon have to be gathered again.

    Args:
        work: the rule's view of the records.
        owner: an editable copy with exact counters.
        room: the amount by which each counter can grow without any effect besides the growth. If one amount
            is negative, the record is not split.
        typical: the amounts of one command.
        in_use: the counters that get an allowance; by default all. The first use of any other counter gathers
            the shares, so that its rule can check the number of dimensions.
    """
    escrow = work.escrow
    allowance = {name: amount // escrow.shares for name, amount in room.items()}
    if all(amount >= escrow.commands_min * abs(typical.get(name, 0)) for name, amount in allowance.items()):
        if in_use is not None:
            allowance = {name: allowance[name] for name in in_use}
        owner.sharing = Sharing(since=work.now, shares=escrow.shares, allowance=allowance)


def share_with_room(work: Work, owner: Owner, deltas: Counts) -> EscrowShare | None:
    """Return this engine's share if its allowance covers ``deltas``. Otherwise the caller must gather."""
    sharing = owner.sharing
    if sharing is None or sharing.is_frozen or not deltas.keys() <= sharing.allowance.keys():
        return None
    number = work.escrow.share_number % sharing.shares
    share = work.read(EscrowShare, share_identity(owner.key, number)) or EscrowShare(
        owner=owner.key, number=number
    )
    fits = all(share.counts.get(name, 0) + delta <= sharing.allowance[name] for name, delta in deltas.items())
    return share if fits else None


def count_in_share(work: Work, owner: Owner, deltas: Counts) -> EscrowShare | None:
    """Add ``deltas`` to this engine's share and return an editable copy, or None if they do not fit."""
    share = share_with_room(work, owner, deltas)
    if share is not None:
        share = work.edit(share)
        share.counts = net(share.counts, deltas)
    return share


def shares_of(work: Work, owner: Owner) -> list[EscrowShare]:
    """Return the existing shares of a record."""
    if owner.sharing is None:
        return []
    shares = work.read_all(
        EscrowShare, [share_identity(owner.key, number) for number in range(owner.sharing.shares)]
    )
    return [share for share in shares if share is not None]


def gather[AnyOwner: Owner](work: Work, owner: AnyOwner) -> AnyOwner:
    """Move the counts of a record's shares into the record, and return it. It is then no longer split.

    A quota policy needs ``gather_quota``, which also updates the ring buffer.
    """
    if owner.sharing is None:
        return owner
    shares = shares_of(work, owner)
    for share in shares:
        work.remove(share)
    if not owner.sharing.is_frozen:
        work.unfrozen = (*work.unfrozen, (owner.key, owner.sharing.since))
    gathered = work.edit(owner)
    _add_shares(gathered, shares)
    return gathered


def read_total[AnyOwner: Owner](work: Work, owner: AnyOwner) -> AnyOwner:
    """Return a record with its shares added, for reading only."""
    return with_shares(owner, shares_of(work, owner))


def with_shares[AnyOwner: Owner](owner: AnyOwner, shares: Iterable[Record | None]) -> AnyOwner:
    """Return a record with its shares added, for reading only. All must come from one snapshot."""
    if owner.sharing is not None:
        owner = replace(owner)
        _add_shares(owner, [share for share in shares if isinstance(share, EscrowShare)])
    return owner


def _add_shares(owner: Owner, shares: Iterable[EscrowShare]) -> None:
    owner.sharing = None
    for share in shares:
        match owner:
            case BudgetUsage():
                # A dimension stays listed in the usage when its amount returns to zero.
                owner.usage = {name: used + share.counts.get(name, 0) for name, used in owner.usage.items()}
                owner.reserved = net(owner.reserved, share.reserved)
                owner.revision += share.revision
            case QuotaPolicy():
                owner.active += share.counts.get(ACTIVE, 0)
                owner.revision += share.revision
            case ChildGroup():
                owner.mark_all(share.ended)
            case ExecutionCost():
                owner.tree = net(owner.tree, share.counts)


def net(counts: Counts, deltas: Counts) -> Counts:
    """Add ``deltas`` to ``counts``, and drop the counters that are zero."""
    sums = {**counts, **{name: counts.get(name, 0) + delta for name, delta in deltas.items()}}
    return {name: amount for name, amount in sums.items() if amount}


@rule(FreezeSharesArgs, subject=no_subject, reads=lambda args: (args.owner,))
def freeze_shares(work: Work, args: FreezeSharesArgs) -> Settled:
    """Stop all changes to a record's shares. The next rule that would write one gathers them instead."""
    owner = work.peek(args.owner)
    if not isinstance(owner, Owner) or owner.sharing is None or owner.sharing.since != args.since:
        return Settled(action="gone")
    if not owner.sharing.is_frozen:
        work.edit(owner).sharing = replace(owner.sharing, is_frozen=True)
    return Settled(action="done")
