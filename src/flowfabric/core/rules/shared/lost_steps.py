"""The shielded steps that were running under a lease that was lost, and those that workers have left.

A lost step counts as interrupted until a later try of it starts. From then on, the new lease and its worker
account for it. A lease knows only the steps' names, so the next worker lists the calls that it reaches.
"""

from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.journal.left_steps import LEFT_STEPS_MAX, LEFT_STEPS_NAME, decode_left_steps
from flowfabric.core.journal.roles import Role, owner_of, step_title
from flowfabric.core.records import Execution, JournalRecord, journal_identity
lazy from flowfabric.contracts.leases import RenewLeaseArgs
lazy from flowfabric.core.work import Work

NAMED_MAX: Final = 8
"""How many different names a list of runs shows."""


def unrecorded_steps(work: Work, execution: Execution, args: RenewLeaseArgs) -> tuple[str, ...]:
    """Return the shielded steps that a renewal names, except those whose records have overtaken it."""
    names, lease = args.shielded_steps, execution.lease
    if len(args.shielded_ordinals) != len(names) or (lease is not None and lease.shielded_steps == names):
        return names
    journal = execution.execution_id, execution.journal_generation
    keys = zip(names, args.shielded_ordinals, strict=True)
    entries = work.read_all(JournalRecord, [journal_identity(*journal, *key) for key in keys])
    return tuple(name for name, entry in zip(names, entries, strict=True) if entry is None)


def keep_lost_steps(execution: Execution) -> None:
    """Take over the running shielded steps of a lease that ends. ``execution`` must be an editable copy."""
    if (lease := execution.lease) is not None and lease.shielded_steps:
        execution.lost_steps = (*execution.lost_steps, *lease.shielded_steps)[:LEFT_STEPS_MAX]
        execution.lease = replace(lease, shielded_steps=())


def forget_lost_steps(execution: Execution, names: Collection[str]) -> None:
    """Forget the lost steps that are being tried again. ``execution`` must be an editable copy."""
    execution.lost_steps = tuple(name for name in execution.lost_steps if name not in names)


def note_entry(work: Work, execution: Execution, entry: JournalRecord) -> None:
    """Take note of a new entry that ends a try of a shielded step, or lists the steps that are left."""
    execution, name = work.execution(execution.execution_id), entry.name
    if name == LEFT_STEPS_NAME:
        steps = sorted(decode_left_steps(entry.value), key=lambda step: not step.is_lost)
        names = dict.fromkeys((step.own_name, step.is_lost) for step in steps)
        work.edit(execution).left_step_names = tuple(names)[:NAMED_MAX]
    elif entry.role in (Role.TRY, Role.FAILURE) and (owner := owner_of(name)):
        if (lease := execution.lease) is not None and owner[0] in lease.shielded_steps:
            running = list(lease.shielded_steps)
            running.remove(owner[0])
            work.edit(execution).lease = replace(lease, shielded_steps=tuple(running))
    elif name in execution.lost_steps:
        forget_lost_steps(work.edit(execution), [name])


def steps_not_undone(execution: Execution) -> tuple[str, ...]:
    """Return the own names of the shielded steps whose effects an execution may have left at its end."""
    if execution.outcome is TerminalOutcome.NONE or not execution.has_shielded:
        return ()
    has_completed = execution.outcome is TerminalOutcome.SUCCESS
    left = (name for name, is_lost in execution.left_step_names if is_lost or not has_completed)
    return tuple(dict.fromkeys((*left, *(step_title(name) for name in execution.lost_steps))))[:NAMED_MAX]
