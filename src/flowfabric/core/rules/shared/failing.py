"""Which of an execution's calls are failing: those between a failed try that will be retried and their end.

An execution that never fails reads and writes nothing here. Every ``execution`` that a function changes must
be an editable copy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from flowfabric.core.commands import CheckFailingArgs, Settled
from flowfabric.core.filters import digest, generalize
from flowfabric.core.journal.roles import owner_of, step_title
from flowfabric.core.records import Execution, FailingCall, FailingMarker, failing_identity, key_for
from flowfabric.core.registry import no_subject, rule

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.contracts.journal import RecordSleepArgs
    from flowfabric.core.records import Key
    from flowfabric.core.work import Work

CALLS_MAX: Final = 16
"""The number of failing calls that an execution lists.

Of more, those with the latest next tries are kept. The others are tried first, and are listed again if they
fail, so the execution stays listed for as long as any call waits.
"""
CHECK_MS: Final = 3_600_000
"""The interval at which a marker is compared with its execution."""


def note_failed_try(work: Work, execution: Execution, args: RecordSleepArgs) -> None:
    """List a step or a compensation as failing, or stop listing it after its last try."""
    failed, owner = args.failed_try, owner_of(args.name)
    assert failed is not None
    ordinal = None if owner is None else owner[1]
    calls = list(execution.failing)
    earlier = next((one for one in calls if (one.name, one.ordinal) == (failed.step, ordinal)), None)
    if failed.is_last:
        _set_failing(work, execution, [one for one in calls if one is not earlier])
        return
    call = FailingCall(
        name=failed.step,
        ordinal=ordinal,
        error=failed.error,
        reason_id=_reason_id(execution, failed.step, failed.error),
        since=work.now if earlier is None else earlier.since,
        failed_at=work.now,
        next_try_at=args.wake_at,
    )
    calls = [call if one is earlier else one for one in calls if one.name] + [call] * (earlier is None)
    if len(calls) > CALLS_MAX:
        calls.remove(min(calls, key=lambda one: one.next_try_at))
    _set_failing(work, execution, calls)


def note_failed_attempt(work: Work, execution: Execution, error: str, next_try_at: int) -> None:
    """List the handler as failing, in place of the calls that have ended with its attempt."""
    call = FailingCall(
        error=error,
        reason_id=_reason_id(execution, "", error),
        since=min((one.since for one in execution.failing), default=work.now),
        failed_at=work.now,
        next_try_at=next_try_at,
    )
    _set_failing(work, execution, [call])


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
    return digest(execution.execution_kind, "failing", generalize(step_title(name)), generalize(error))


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
