"""New work: the commands that a store refuses at its memory limit.

Every other command may exceed the limit, because memory comes back only when accepted work ends and is
deleted. The submissions of a running handler are part of accepted work.
"""

from typing import Final

from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.flows import CreateFlowArgs, SubmitFlowArgs
from flowfabric.contracts.schedules import BackfillScheduleArgs, TriggerScheduleArgs
from flowfabric.core.commands import (
    CopyJournalArgs,
    ReserveIdempotencyKeyArgs,
    SubmitOverlappingArgs,
    TickScheduleArgs,
)
lazy from flowfabric.core.work import Work, WorkingSet

SUBMITTING: Final = frozenset(
    {
        CreateExecutionArgs,
        ReserveIdempotencyKeyArgs,
        SubmitOverlappingArgs,
        SubmitFlowArgs,
        CreateFlowArgs,
        CopyJournalArgs,
        TickScheduleArgs,
        TriggerScheduleArgs,
        BackfillScheduleArgs,
    }
)
"""The commands that can be new work."""


def is_new_work(command: object, work: Work, working_set: WorkingSet) -> bool:
    """Return whether a decided command of ``SUBMITTING`` is new work."""
    match command:
        case (
            (CreateExecutionArgs() as submission)
            | ReserveIdempotencyKeyArgs(submission=CreateExecutionArgs() as submission)
            | SubmitOverlappingArgs(submission=submission)
            | SubmitFlowArgs(executions=[submission, *_])
        ) if submission.submitted_by:
            return False
        case CopyJournalArgs(offset=offset) if offset:
            return False  # A fork is accepted with its first commit.
    # A repeated submission, or a schedule that skips a time, creates no record.
    loaded = working_set.loaded
    for key in work.writes:  # noqa: SIM110 - a generator would slow every submission
        if key not in loaded or loaded[key] is None:
            return True
    return False
