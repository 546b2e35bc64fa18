"""Compensations that a fork shares with its original, for steps that ran before the fork was made.

Both executions rely on the effect of such a step, and the effect must be undone only once.

Invariants:

- A shared compensation is run by the last rollback that reaches it. An effect is therefore never undone while
  another execution relies on it, and every sharer's later compensations have already run.
- A shared compensation never runs once any of its sharers has completed. One from ``on_end`` is
  reached by a completion too, so the last sharer to end runs it.
- That of a step which the handler has given up is run by the first sharer that is about to complete.
- A sharer that ended unsuccessfully without a rollback does not prevent the compensation from running.
  Afterwards, that sharer cannot be replayed with its journal.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from flowfabric.contracts.rollback import (
    ClaimCompensationArgs,
    ClaimCompensationResult,
    CompensationClaimed,
    CompensationLeft,
)
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.journal.roles import SUFFIXES, Role, shortened
from flowfabric.core.records import (
    Execution,
    JournalRecord,
    Share,
    SharedCompensation,
    journal_identity,
    shared_compensation_identity,
)
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.shared.fencing import fenced
from flowfabric.core.rules.shared.transitions import keep_shared_effects
from flowfabric.core.state import is_terminal
from flowfabric.core.vocabulary import ShareState
lazy from flowfabric.core.work import Work


def share_compensations(
    work: Work, original: Execution, fork: Execution, entries: Sequence[JournalRecord]
) -> None:
    """Share the compensations registered in ``entries`` with a fork, which must be an editable copy."""
    root_id = original.first_original_id or original.execution_id
    original = work.edit(original)
    original.first_original_id = fork.first_original_id = root_id
    if original.outcome is TerminalOutcome.SUCCESS or original.has_fixed_result:
        keep_shared_effects(work, original)
    identities = [shared_compensation_identity(root_id, entry.name, entry.ordinal) for entry in entries]
    undone = _undone_early(work, original, entries)
    for entry, existing in zip(entries, work.read_all(SharedCompensation, identities), strict=True):
        shared = work.edit(
            existing or SharedCompensation(execution_id=root_id, name=entry.name, ordinal=entry.ordinal)
        )
        copied = shared.share_of(original.journal_id)
        if copied is None:
            state = ShareState.CLAIMED if entry.identity in undone else ShareState.HELD
            copied = Share(journal=original.journal_id, origin=original.journal_id, state=state)
            shared.shares += (copied,)
        shared.shares += (Share(journal=fork.journal_id, origin=copied.origin),)
    fork.compensations += len(entries)
    fork.on_end_count += sum(entry.is_on_end for entry in entries)


def _undone_early(work: Work, original: Execution, entries: Sequence[JournalRecord]) -> set[str]:
    """Return the identities of the registrations whose compensations have run outside a rollback."""
    if not original.undone_count:
        return set()
    journal = original.execution_id, original.journal_generation
    names = (shortened(f"{entry.name}[{entry.ordinal}]{SUFFIXES[Role.UNDO]}") for entry in entries)
    undos = work.read_all(JournalRecord, [journal_identity(*journal, name, 0) for name in names])
    return {entry.identity for entry, undo in zip(entries, undos, strict=True) if undo is not None}


@rule(ClaimCompensationArgs, subject=no_subject, reads=lambda args: (execution_subject(args),))
def claim_compensation(work: Work, args: ClaimCompensationArgs) -> ClaimCompensationResult:
    """Decide whether this rollback runs a shared compensation, or leaves it to another execution.

    Repeating the command gives the same answer.

    Raises:
        ExecutionNotFound, ExecutionNotActive, LeaseRevoked, StaleLease: the caller does not hold the lease.
    """
    execution = work.execution(args.execution_id)
    fenced(work, execution, args.fence, attempt_index=args.attempt_index)
    if execution.rollback is None and not args.is_given_up:
        return CompensationLeft()
    root_id = execution.first_original_id or execution.execution_id
    shared = work.read(SharedCompensation, shared_compensation_identity(root_id, args.name, args.ordinal))
    own = None if shared is None else shared.share_of(execution.journal_id)
    if shared is None or own is None or own.state is ShareState.CLAIMED:
        return CompensationClaimed()
    if own.state is ShareState.LEFT:
        return CompensationLeft()

    others = [share for share in shared.shares if share.origin == own.origin and share is not own]
    if execution.rollback is None:
        if any(share.state is ShareState.CLAIMED for share in others):
            return CompensationLeft()
        claimed = replace(own, state=ShareState.CLAIMED)
        work.edit(shared).shares = tuple(claimed if share is own else share for share in shared.shares)
        return CompensationClaimed()
    held = {share.journal for share in others if share.state is ShareState.HELD}
    executions = work.read_all(Execution, {journal.partition("/")[0] for journal in held})
    holders = [sharer for sharer in executions if sharer is not None and sharer.journal_id in held]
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
