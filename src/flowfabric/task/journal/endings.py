"""The last events of an attempt, which only ``flowfabric debug`` reads.

A failure or a cancellation is recorded only if another call follows it, so that a replay makes the call
again. An attempt whose end depends on one keeps it here instead, in an entry that no re-run looks up.
"""

import hashlib
import logging

import msgspec

from flowfabric.contracts.journal import FORMAT_6
from flowfabric.core.journal.order import Flag, Splice
from flowfabric.core.journal.roles import ORDER_PREFIX, JournalKey, Role
from flowfabric.task.journal.entries import Entries
from flowfabric.task.journal.gate_log import GateLog
from flowfabric.task.journal.step_values import coded_step_bytes, step_bytes
from flowfabric.task.stored_errors.exceptions import StepFailure

logger = logging.getLogger("flowfabric.worker")


class LastEvents(msgspec.Struct, frozen=True):
    """The facts about an attempt's end that its other entries lack.

    Attributes:
        failed_call: the call whose exception has ended the attempt.
        failures: the caught exceptions, each with the key under which a further call would have stored it.
        order: likewise, the last edit of the event order.
    """

    failed_call: JournalKey | None = None
    failures: tuple[tuple[JournalKey, StepFailure], ...] = ()
    order: tuple[JournalKey, Splice] | None = None


def ending_key(execution_id: str, attempt_index: int) -> JournalKey:
    """Return the key of an attempt's last events. Listings omit it, as they omit the event order."""
    return ORDER_PREFIX + hashlib.blake2b(execution_id.encode(), digest_size=8).hexdigest(), attempt_index


async def store_ending(journal: Entries, log: GateLog, failed_call: JournalKey | None = None) -> None:
    """Store the call that has failed the attempt, or else any unrecorded failures and cancellations.

    An empty journal stays empty, because any entry makes a retry or a replay count as a re-run.
    """
    claim, lease = journal.claim, journal.leased.lease
    if claim.journal_format < FORMAT_6 or log.is_frozen or lease.is_interrupted or lease.is_rehearsal:
        return
    if not (journal.recorded or journal.has_written):
        return
    events = LastEvents(failed_call)
    if failed_call is None:
        failures, splice = log.unsaved()
        if not (failures or any(event.flags & Flag.CANCELLED for event in splice.events)):
            return
        events = LastEvents(None, failures, (log.next_key, splice))
    lease.finish()  # The tasks that the handler has left behind must not start a call meanwhile.
    key = ending_key(claim.execution_id, claim.attempt_index)
    codecs = journal.leased.engine.codecs
    try:
        # Unlike `record_result`, this does not wait for a failing codec to recover.
        if codecs is None:
            value = step_bytes(key[0], events, LastEvents)
        else:
            value = await coded_step_bytes(codecs, key[0], events, LastEvents)
        await journal.record_bytes(key, Role.ENDING, value, is_finished_work=True)
    except Exception as error:  # noqa: BLE001 - the run's outcome must not depend on this entry
        logger.info(
            "the last events of %s were not stored (%s), so `flowfabric debug` may stop before its end",
            claim.execution_id,
            type(error).__name__,
        )
