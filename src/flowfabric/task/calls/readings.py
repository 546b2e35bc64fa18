"""The calls that read from the store: the time, a flow's inputs and the resuming signals."""

from typing import Any

from flowfabric.codec import Undecodable, decode_result
from flowfabric.contracts.flows import FixParentResultsArgs
from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.signals import ObserveSignalsArgs, ResumeSignal
from flowfabric.core.journal.contract import type_misfit
from flowfabric.core.journal.roles import Role, owner_of, role_of
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.journal import Journal
from flowfabric.task.runtime import Runtime


async def now(runtime: Runtime) -> int:
    """Implement ``Task.now``."""
    async with runtime.journal.minor_call("now") as call:
        now_ms: int = call.remembered(await runtime.journal.now())
        if runtime.leased.lease.precedes_retry and call.log is not None and call.log.failed_at:
            return max(
                now_ms + 1, runtime.journal.now_ms
            )  # After the failure, a retry reads the clock again.
        return now_ms


async def inputs(runtime: Runtime, expected: Any) -> dict[str, Any]:
    """Implement ``Task.inputs``."""
    async with runtime.journal.minor_call("inputs") as call:
        journal = runtime.journal
        if runtime.last_outcome_at is None:
            times = (entry.recorded_at for entry in journal.recorded.values() if _is_outcome(journal, entry))
            runtime.last_outcome_at = max(times, default=0)
        fix = FixParentResultsArgs(
            execution_id=runtime.execution_id,
            fence=runtime.claim.fence,
            last_recorded_at=runtime.last_outcome_at or None,
        )
        upstreams = (await runtime.leased.execute(fix)).results
        # Store the upstream names for re-runs. An open flow may gain edges, and a journal of an earlier
        # format also sees the members of a quorum that succeed later.
        names = call.remembered([upstream.name for upstream in upstreams])
    results: dict[str, Any] = {}
    for upstream in (candidate for candidate in upstreams if candidate.name in names):
        try:
            data = upstream.result
            results[upstream.name] = (
                None if data is None else decode_result(data, upstream.encoding, expected, is_own_type=False)
            )
        except Undecodable as error:
            runtime.leased.hold_back(
                type_misfit(f"the result of upstream member {upstream.name!r} does not fit its type: {error}")
            )
        runtime.matcher.note_received(results[upstream.name], expected)
    return results


def _is_outcome(journal: Journal, entry: JournalEntry) -> bool:
    """Return whether an entry may depend on the inputs. The failures of a call that runs again do not."""
    role = role_of(entry)
    if role is Role.FAILURE and (owner := owner_of(entry.name)) is not None:
        return attachment_key(owner, Role.RETRY, entry.ordinal) not in journal.recorded
    return role not in (
        Role.ORDER,
        Role.TRY,
        Role.PROCESS,
        Role.RETRY,
        Role.DRIFT,
        Role.CAUGHT_UP,
        Role.ENDING,
    )


async def resume_signals(runtime: Runtime) -> tuple[ResumeSignal, ...]:
    """Implement ``Task.resume_signals``."""
    runtime.note_reading(of_run=True, of_lease=True)
    attempt = runtime.claim.attempt_index
    observe = ObserveSignalsArgs(
        execution_id=runtime.execution_id, fence=runtime.claim.fence, attempt_index=attempt
    )
    async with runtime.journal.minor_call("signals"):
        return (await runtime.leased.execute(observe)).signals
