"""Restarts: replacing an open execution's journal and input in one commit.

The attempt continues, and with it the stream and the log. ``core.rules.rounds`` deletes the old records.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.executions import CompleteExecutionArgs
from flowfabric.contracts.journal import JOURNAL_FORMAT
from flowfabric.core.events import Family
from flowfabric.core.records import Execution, PendingRestart, PendingResult, Round
from flowfabric.core.rules.shared.inputs import set_input
from flowfabric.core.rules.shared.locks import keep_round_state, state_revision
from flowfabric.core.rules.shared.mailbox import find_mailbox
from flowfabric.core.rules.shared.transitions import (
    close_waitpoints,
    forget_journal,
    keep_shared_effects,
    publish,
    reset_lost_leases,
)
lazy from flowfabric.core.work import Work

RESTARTED: Final = "restarted"
"""The name of a restart's event, and the reason for which it releases the lease and closes waitpoints."""


def begin_round(work: Work, execution: Execution, returned: CompleteExecutionArgs | PendingResult) -> None:
    """Start the next round. ``execution`` must be an editable copy, whose lease the caller releases."""
    following, attempt = returned.next_round, execution.attempt
    last = execution.round or Round(mailbox_generation=execution.journal_generation)
    assert following is not None
    assert attempt is not None
    keep_round_state(work, execution, returned)
    close_waitpoints(work, execution, execution.open_waitpoint_ids, RESTARTED)
    _drop_unread_answers(work, execution)
    if execution.first_original_id is not None:
        keep_shared_effects(work, execution)
    execution.first_original_id = execution.resumed_suspension_id = None
    execution.original_ids = execution.shared_children = ()
    execution.retained_executions = ()

    forget_journal(execution)
    execution.expects_compensation = following.expects_compensation
    execution.restart_count += 1
    execution.journal_generation += 1
    execution.journal_format = min(following.journal_format, JOURNAL_FORMAT)
    execution.set_version(following.version)
    set_input(work, execution, following.input_payload, following.payload_encoding, following.input_name)
    execution.input_binding, execution.trusted_revision = following.input_binding, 0
    execution.has_unchecked_input = execution.trusts_journal = execution.undoes_cancellation = False

    execution.retry_count = execution.reclaim_count = 0
    reset_lost_leases(execution)
    timeouts = None if execution.policy is None else execution.policy.timeout_policy
    timeout_ms = (timeouts and timeouts.attempt_timeout_ms) or None
    execution.attempt = replace(attempt, timeout_at=None, timeout_ms=timeout_ms)
    execution.round = replace(
        last,
        began_at=work.now,
        first_attempt=attempt.attempt_index,
        first_child=max(last.first_child, min(following.ended_children, execution.next_child)),
        earlier_signals=execution.signal_count,
        last_signal=following.last_signal,
        sweep_at=last.sweep_at or work.now,
    )
    publish(work, execution, Family.EXECUTION, RESTARTED, restart_count=execution.restart_count)


def begin_pending_round(work: Work, execution: Execution, restart: PendingRestart) -> None:
    """Start the round that has waited for ``on_end`` functions; see ``begin_round``."""
    pending = work.read(PendingResult, execution.execution_id)
    assert pending is not None
    if (use := execution.lock) is not None and execution.replay_count and not use.has_round_state:
        # A failure of an `on_end` function may have released the lock since the round read its state.
        execution.lock = replace(use, revision=state_revision(work, execution.namespace, use.name))
    begin_round(work, execution, pending)
    work.remove(pending)
    execution.deadline_at = restart.deadline_at
    if execution.pause_reason is None:
        execution.pause_reason = restart.pause_reason


def _drop_unread_answers(work: Work, execution: Execution) -> None:
    """Remove the signals that only a waitpoint of the old round could read, lest they fill the mailbox."""
    mailbox = find_mailbox(work, execution) if execution.signal_count else None
    if mailbox is not None and (answers := [one.signal_name for one in mailbox.buffered if one.only_for]):
        work.edit(mailbox).buffered = tuple(one for one in mailbox.buffered if not one.only_for)
        names = ", ".join(dict.fromkeys(answers))
        publish(work, execution, Family.EXECUTION, "signals_unread", count=len(answers), names=names)
