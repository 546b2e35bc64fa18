"""The events in which a worker reports calls that differ from their records, may be wrong or went unseen.

An event names its call, and has none of the call's values, which may be secret.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.journal import ChangedCall, DriftedCall, RecordStepArgs, UndoneStep
from flowfabric.core.events import Family
from flowfabric.core.journal.roles import JournalKey, is_digest, unescape
from flowfabric.core.records import Execution, JournalRecord, journal_identity
from flowfabric.core.rules.shared.transitions import publish
lazy from flowfabric.core.work import Work

FAILURES_KEPT: Final = 8
"""How many background failures an explanation names. Each has its event."""


def report_calls(work: Work, execution: Execution, step: RecordStepArgs) -> None:
    """Publish the reports that come with a new journal entry."""
    if (changed := step.changed_call) is not None:
        [(name, ordinal)] = _with_full_names(work, execution, [changed])
        effect = "reused" if changed.is_reused else "ran_again"
        publish(work, execution, Family.EXECUTION, "call_changed", call=name, ordinal=ordinal, effect=effect)
    if step.doubtful_compensation:
        publish(work, execution, Family.EXECUTION, "doubtful_compensation", call=step.doubtful_compensation)
    if (undone := step.undone_step) is not None:
        [(name, ordinal)] = _with_full_names(work, execution, [undone])
        execution = work.edit(execution)
        execution.undone_count += 1
        if (rollback := execution.rollback) is not None:
            execution.rollback = replace(rollback, done=rollback.done + 1)
        publish(work, execution, Family.EXECUTION, "step_undone", call=name, ordinal=ordinal)
    if (failure := step.background_failure) is not None:
        execution = work.edit(execution)
        call, error_class = failure.call, failure.error_class
        execution.background_failures = (*execution.background_failures, (call, error_class))[:FAILURES_KEPT]
        publish(work, execution, Family.EXECUTION, "background_failure", call=call, error_class=error_class)
    for name, ordinal in _with_full_names(work, execution, step.drifted_calls):
        execution = work.edit(execution)
        execution.drift_count += 1
        execution.first_drift = execution.first_drift or (name, ordinal)
        publish(work, execution, Family.EXECUTION, "drift", call=name, ordinal=ordinal)


def _with_full_names(
    work: Work, execution: Execution, calls: Sequence[ChangedCall | DriftedCall | UndoneStep]
) -> list[JournalKey]:
    keys = [(call.name, call.ordinal) for call in calls]
    execution_id, generation = execution.execution_id, execution.journal_generation
    long = [journal_identity(execution_id, generation, *key) for key in keys if is_digest(key[0])]
    names = {entry.name: entry.full_name for entry in work.read_all(JournalRecord, long) if entry}
    return [(unescape(names.get(name) or name), ordinal) for name, ordinal in keys]
