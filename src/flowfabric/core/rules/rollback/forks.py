"""Compensations that a fork has copied from its original. Both rest on one effect, which is undone once.

The rules this module keeps:

- A shared compensation is run by the last rollback that reaches it. So nobody undoes what another execution
  still goes on from, and all later compensations of all of them have run before it.
- It is never run once one of them has completed.
- An execution that has ended without a rollback keeps no other from running it. It cannot go on from its
  journal after that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from flowfabric.contracts.rollback import (
    ClaimCompensationArgs,
    ClaimCompensationResult,
    CompensationClaimed,
    CompensationLeft,
)
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.records import Execution, Share, SharedCompensation, shared_compensation_identity
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.shared.fencing import fenced
from flowfabric.core.rules.shared.transitions import keep_shared_effects
from flowfabric.core.state import is_terminal
from flowfabric.core.vocabulary import ShareState

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.core.records import JournalRecord
    from flowfabric.core.work import Work


def share_compensations(
    work: Work, original: Execution, fork: Execution, entries: Sequence[JournalRecord]
) -> None:
    """Give a fork a share in the compensations that these entries register. ``fork`` is a copy."""
    root_id = original.first_original_id or original.execution_id
    original = work.edit(original)
    original.first_original_id = fork.first_original_id = root_id
    if original.outcome is TerminalOutcome.SUCCESS:
        keep_shared_effects(work, original)
    identities = [shared_compensation_identity(root_id, entry.name, entry.ordinal) for entry in entries]
    for entry, found in zip(entries, work.read_all(SharedCompensation, identities), strict=True):
        shared = work.edit(
            found or SharedCompensation(execution_id=root_id, name=entry.name, ordinal=entry.ordinal)
        )
        copied = shared.share_of(original.journal_id)
        if copied is None:
            copied = Share(journal=original.journal_id, origin=original.journal_id)
            shared.shares += (copied,)
        shared.shares += (Share(journal=fork.journal_id, origin=copied.origin),)
    fork.compensations += len(entries)


@rule(ClaimCompensationArgs, subject=no_subject, reads=lambda args: (execution_subject(args),))
def claim_compensation(work: Work, args: ClaimCompensationArgs) -> ClaimCompensationResult:
    """Decide whether this rollback runs a compensation. Asking again gives the same answer.

    Raises:
        ExecutionNotFound, ExecutionNotActive, LeaseRevoked, StaleLease: the caller does not hold the lease.
    """
    execution = work.execution(args.execution_id)
    fenced(work, execution, args.fence, attempt_index=args.attempt_index)
    if execution.rollback is None:
        return CompensationLeft()
    root_id = execution.first_original_id or execution.execution_id
    shared = work.read(SharedCompensation, shared_compensation_identity(root_id, args.name, args.ordinal))
    own = None if shared is None else shared.share_of(execution.journal_id)
    if shared is None or own is None or own.state is ShareState.CLAIMED:
        return CompensationClaimed()
    if own.state is ShareState.LEFT:
        return CompensationLeft()

    others = [share for share in shared.shares if share.origin == own.origin and share is not own]
    held = {share.journal for share in others if share.state is ShareState.HELD}
    found = work.read_all(Execution, {journal.partition("/")[0] for journal in held})
    holders = [one for one in found if one is not None and one.journal_id in held]
    root = work.read(Execution, root_id)
    is_left = (
        any(share.state is ShareState.CLAIMED for share in others)
        or not all(map(is_terminal, holders))
        or (root is not None and not held.isdisjoint(root.completed_journals))
    )
    decided = replace(own, state=ShareState.LEFT if is_left else ShareState.CLAIMED)
    work.edit(shared).shares = tuple(decided if share is own else share for share in shared.shares)
    if is_left:
        work.edit(execution).rollback = replace(execution.rollback, left=execution.rollback.left + 1)
        return CompensationLeft()
    for holder in holders:
        if holder.rollback is None:
            work.edit(holder).is_undone_elsewhere = True
    return CompensationClaimed()
