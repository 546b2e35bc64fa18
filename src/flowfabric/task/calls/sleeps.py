"""Sleeping until a time that the journal records."""

from flowfabric.core.journal.order import Flag
from flowfabric.core.journal.roles import Role
from flowfabric.task.journal.checks import Repetition
from flowfabric.task.journal.waits import Wait
from flowfabric.task.matching.fingerprints import digest_of
from flowfabric.task.runtime import Runtime


async def sleep(runtime: Runtime, duration_ms: int, name: str, *, until_ms: int | None = None) -> None:
    """Implement ``Task.sleep``. With ``until_ms``, a time on the store's clock, the duration is ignored."""
    journal = runtime.journal
    # A sleep that is a branch of a race belongs to that race, whatever its duration is now.
    fingerprint = None if journal.branch().is_member else digest_of
    journal_key = journal.next_key(
        name,
        alike=f"{duration_ms} ms" if until_ms is None else "until",
        fingerprint=fingerprint,
        arguments=[duration_ms],
        repetition=Repetition.HARMLESS,
    )
    async with journal.call(journal_key) as call:
        entry, is_short = journal.find(journal_key, Role.SLEEP), False
        if entry is None:
            await runtime.begin(is_wait=True)
            stay = None if call.branch.is_in_step else runtime.leased.lease.stay
            now = await (journal.now() if stay is None else stay.start_of_sleep(journal, duration_ms))
            wake_at = now + duration_ms if until_ms is None else max(now, until_ms)
            is_short = stay is not None and wake_at > now and stay.admit(now, wake_at)
            if wake_at > now and call.is_alone and not call.branch.is_in_step:
                # Nothing else is running, so the commit that releases the lease can record the sleep.
                await runtime.waits.until_over(
                    Wait(wake_at=wake_at, sleep_key=journal_key, is_short=is_short)
                )
                call.ended_at(wake_at)
                return
            entry = await journal.record_sleep(journal_key, Role.SLEEP, wake_at)
        else:
            # Check for skipped steps even though the sleep is recorded. This is valid because no later
            # step of this branch can have been recorded while the sleep is still running.
            call.new = journal_key, Role.SLEEP
        if until_ms is not None:
            duration_ms = max(0, until_ms - entry.recorded_at)
        correction = runtime.matcher.correction
        wake_at = entry.wake_at or 0 if correction is None else correction.wake_at(entry, duration_ms)
        # A rollback's clock stops at its request, but the handler may have seen the sleep end after that.
        has_ended = call.listed is not None and not call.listed.flags & (Flag.CANCELLED | Flag.HINT)
        if is_short:
            await runtime.waits.until_over(Wait(wake_at=wake_at, is_short=True))
        elif not (has_ended and journal.compensations.replaying()):
            await runtime.sleep_until(wake_at)
        call.ended_at(wake_at)
