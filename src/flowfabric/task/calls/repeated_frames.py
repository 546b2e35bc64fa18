"""Recognising the frames that an earlier run has stored.

Frames have no journal entries. But ``Task.emit`` returns only when its frame is stored, so any later entry of
the same branch proves that it was, as does one of an asyncio task that the branch creates afterwards. In
doubt, a frame is sent again.
"""

import sys

from flowfabric.contracts.forks import FORKED_FROM_TAG
from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.limits import FRAME_BYTES_MAX
from flowfabric.contracts.streams import AppendFrameArgs, SummaryMode
from flowfabric.core.journal.order import Flag
from flowfabric.core.journal.roles import Role
from flowfabric.reruns.branches import current_tries
from flowfabric.reruns.lifetimes.blocks import is_unwinding
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.matching.versions import precedes
from flowfabric.task.runtime import Runtime


def is_stored(runtime: Runtime, call: JournalCall, frame: AppendFrameArgs) -> bool:
    """Return whether an earlier run has stored the frame of a call of ``Task.emit``."""
    journal, claim, branch, guard = runtime.journal, runtime.claim, call.branch, runtime.matcher.guard
    if len(frame.payload) > FRAME_BYTES_MAX:
        return False  # The handler must get the same refusal again.
    if journal.compensations.replaying() and not (journal.cleanup and journal.cleanup.is_cleanup(branch)):
        return True  # A rollback's re-run only repeats what has happened.
    if not (branch.is_calling and branch.gate and branch.gate.is_replaying):
        return False
    if journal.has_read_run_state and (guard.varies_in_attempt or not claim.resumed):
        return False
    # A summary belongs to one attempt, and a step that starts again may have other output.
    if not claim.resumed and (branch.is_in_step or isinstance(frame.mode, SummaryMode)):
        return False

    failed_tries = [
        journal.recorded[attachment_key(one.journal_key, Role.TRY, count - 1)]
        for one in current_tries()
        if (count := journal.count(one.journal_key, Role.TRY))
    ]
    # Beside other branches, the event order lists the call itself.
    if claim.resumed and not failed_tries and call.listed and not call.listed.flags & Flag.CANCELLED:
        return True
    if is_unwinding(sys.exception() or branch.exception):
        return False  # A cancellation skips the calls that are ahead.

    def is_proof(entry: JournalEntry) -> bool:
        if claim.resumed:
            return all(precedes(failed, entry) for failed in failed_tries)
        is_copied = FORKED_FROM_TAG in claim.tags and entry.recorded_at <= claim.created_at
        return entry.input_revision == claim.input_revision and not is_copied

    return any(map(is_proof, guard.entries_ahead(branch.path, branch.gate)))
