"""Which of an execution's calls are failing: those between a failed try that will be retried and their end.

An execution that never fails reads and writes nothing here. Every ``execution`` that a function changes must
be an editable copy.

The list is bounded, because a ``map`` with thousands of failing items would otherwise rewrite a growing
record for each.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.journal import RetriedTries
from flowfabric.contracts.limits import FAILING_CALLS_MAX
from flowfabric.core.commands import CheckFailingArgs, Settled
from flowfabric.core.filters import FAILING, group_id
from flowfabric.core.journal.roles import owner_of, step_title
from flowfabric.core.records import (
    Execution,
    FailingCall,
    FailingMarker,
    JournalRecord,
    Key,
    failing_identity,
    journal_identity,
    key_for,
)
from flowfabric.core.registry import no_subject, rule
lazy from flowfabric.core.work import Work

CHECK_MS: Final = 3_600_000
"""The interval at which a marker is compared with its execution."""


def note_failed_try(work: Work, execution: Execution, entry: JournalRecord) -> None:
    """List a step or a compensation as failing, or stop listing it after its last try."""
    call, calls = _call_of(execution, entry), list(execution.failing)
    earlier = next((one for one in calls if (one.name, one.ordinal) == (call.name, call.ordinal)), None)
    if entry.failed_try is not None and entry.failed_try.is_last:
        _set_failing(work, execution, [one for one in calls if one is not earlier])
        return
    calls = [_continuing(call, [one]) if one is earlier else one for one in calls if one.name]
    calls += [call] if earlier is None else []
    if len(calls) > FAILING_CALLS_MAX:
        # The call that is left out is tried before one that is kept, and is listed again if it fails. So the
        # execution stays listed for as long as any call waits, and a rare error stays searchable.
        counts = Counter(one.reason_id for one in calls)
        calls.remove(min(calls, key=lambda one: (counts[one.reason_id] == 1, one.next_try_at)))
    _set_failing(work, execution, calls)


def note_wait(work: Work, execution: Execution, tries: RetriedTries | None) -> None:
    """List exactly the calls that a waiting handler says it is retrying, if it says so.

    A deployment may have removed a listed call, and a later attempt may be back at an unlisted one.
    """
    if tries is None or not (tries or execution.failing):
        return
    listed: dict[object, FailingCall] = {(one.name, one.ordinal): one for one in execution.failing}
    owners = {owner_of(one.name) for one in tries}
    journal = execution.execution_id, execution.journal_generation
    unlisted = [
        journal_identity(*journal, one.name, one.ordinal) for one in tries if owner_of(one.name) not in listed
    ]
    found = [
        _call_of(execution, one) for one in work.read_all(JournalRecord, unlisted) if one and one.failed_try
    ]
    kept = [call for owner, call in listed.items() if owner in owners]
    _set_failing(work, execution, kept + [listed.get((one.name, one.ordinal), one) for one in found])


def _call_of(execution: Execution, entry: JournalRecord) -> FailingCall:
    failed, owner, failed_at = entry.failed_try, owner_of(entry.name), entry.ended_at or entry.recorded_at
    assert failed is not None
    return FailingCall(
        name=failed.step,
        ordinal=None if owner is None else owner[1],
        error=failed.error,
        reason_id=_reason_id(execution, failed.step, failed.error),
        since=failed_at,
        failed_at=failed_at,
        next_try_at=entry.wake_at or 0,
    )


def note_failed_attempt(work: Work, execution: Execution, error: str, next_try_at: int) -> None:
    """List the handler as failing, in place of the calls that have ended with its attempt."""
    call = FailingCall(
        error=error,
        reason_id=_reason_id(execution, "", error),
        since=work.now,
        failed_at=work.now,
        next_try_at=next_try_at,
    )
    _set_failing(work, execution, [_continuing(call, execution.failing)])


def _continuing(call: FailingCall, earlier: Sequence[FailingCall]) -> FailingCall:
    """Return a call's new failure with the times since which the failures that it replaces have lasted."""
    since = min((one.since for one in earlier), default=call.since)
    alike = (one.error_since for one in earlier if one.reason_id == call.reason_id)
    error_since = min(alike, default=call.since)
    return replace(call, since=since, regrouped_at=0 if error_since == since else error_since)


def note_progress(work: Work, execution: Execution) -> None:
    """Stop listing the handler, because its attempt has recorded a step or waits."""
    if execution.failing:
        _set_failing(work, execution, [one for one in execution.failing if one.name])


def note_ended_calls(work: Work, execution: Execution, labels: Iterable[str]) -> None:
    """Stop listing the calls with these labels, ``name[ordinal]``, and the calls inside them."""
    calls = list(execution.failing)
    for label in labels:
        name = label.rpartition("[")[0]
        calls = [
            one
            for one in calls
            if not one.name
            or not (
                (one.name == name and (one.ordinal is None or label == f"{name}[{one.ordinal}]"))
                or one.name.startswith((f"{label} > ", f"{label}/"))
            )
        ]
    _set_failing(work, execution, calls)


def clear_failing(work: Work, execution: Execution) -> None:
    """Stop listing any call, because the handler has ended or is being stopped."""
    if execution.failing:
        _set_failing(work, execution, [])


def _set_failing(work: Work, execution: Execution, calls: list[FailingCall]) -> None:
    if execution.failing == tuple(calls):
        return
    identity = failing_identity(execution.execution_id)
    if not execution.failing:
        work.read_new(FailingMarker, identity)
        work.add(
            FailingMarker(
                run_id=execution.execution_id,
                namespace=execution.namespace,
                created_at=execution.created_at,
                check_at=work.now + CHECK_MS,
            )
        )
    elif not calls and (marker := work.read(FailingMarker, identity)) is not None:
        work.remove(marker)
    work.edit(execution).failing = tuple(calls)


def _reason_id(execution: Execution, name: str, error: str) -> str:
    return group_id(execution.execution_kind, FAILING, step_title(name), error)


def _reads(args: CheckFailingArgs) -> tuple[Key, ...]:
    return key_for(FailingMarker, failing_identity(args.execution_id)), key_for(Execution, args.execution_id)


@rule(CheckFailingArgs, subject=no_subject, reads=_reads)
def check_failing(work: Work, args: CheckFailingArgs) -> Settled:
    """Remove a marker that a process of an earlier release has left, or plan its next check."""
    marker = work.read(FailingMarker, failing_identity(args.execution_id))
    if marker is None or work.envelope.namespace not in (None, marker.namespace):
        return Settled(action="gone")
    execution = work.read(Execution, args.execution_id)
    if execution is None or not execution.failing:
        work.remove(marker)
        return Settled(action="removed")
    if marker.check_at <= work.now:
        work.edit(marker).check_at = work.now + CHECK_MS
    return Settled(action="kept")
