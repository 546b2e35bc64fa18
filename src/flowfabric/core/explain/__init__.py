"""Explanations of an execution's state: what it waits for, until when, and what the reader can do.

The sentences are for operators, so they contain no codes; programs read ``code`` and ``details``. If several
reasons apply, only the first is reported. The functions in this package are pure: they use only the facts
that ``engine.operations.explain`` collects.
"""

from msgspec.structs import replace

from flowfabric.contracts.explaining import Detail, Explanation, WaitingReason
from flowfabric.contracts.overlap import OverlapAction
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.awaited_runs import awaited_ends
from flowfabric.core.explain.budgets import with_awaited_budget
from flowfabric.core.explain.endings import LEFT_STEPS_ADVICE, explain_ended, left_steps_words
from flowfabric.core.explain.facts import RUNS_NAMED_MAX, Facts, Reason, counted, ending, listing
from flowfabric.core.explain.waits import child_ids, explain_suspended, upstream_ids
from flowfabric.core.journal.roles import PAUSE_NAME, shown_parts
from flowfabric.core.records import Execution, JournalRecord, execution_of_ticket
from flowfabric.core.rules.replays import replay_cap
from flowfabric.core.state import first_blocker, is_paused, is_terminal, public_state
lazy from flowfabric.core.explain.blockers import explain_blocked
lazy from flowfabric.core.explain.commands import forced_cancel_command, worker_command
lazy from flowfabric.core.explain.positions import position_sentence
lazy from flowfabric.core.explain.workers import explain_active, explain_queued
lazy from flowfabric.core.journal.contract import drift_message, shown_call
lazy from flowfabric.core.rules.flows.graph import cancels


def explain(facts: Facts) -> Explanation:
    """Return the primary reason for an execution's current state."""
    execution = facts.execution
    reason = _with_position(with_awaited_budget(_primary_reason(facts), facts), facts)
    if facts.lost_wait:
        sentence = f"Its wait for a {facts.lost_wait} should have ended, but the wake-up was lost."
        reason = replace(
            _extended(reason, sentence, lost_wake_up=facts.lost_wait),
            advice="Make sure that a worker or a server is running, which repairs this within ten minutes.",
            command=worker_command(execution),
        )
    reason = _with_pause(reason, execution)
    if facts.next_try is not None:
        reason = _with_next_try(reason, facts, facts.next_try)
    reason = _with_provider_pause(reason, facts)
    if execution.has_fixed_result:
        reason = _with_on_end(reason, execution)
    elif execution.rollback is not None:
        reason = _with_rollback(reason, execution)
    elif (
        execution.deadline_at is not None and execution.deadline_at > facts.now and not is_terminal(execution)
    ):
        reason = _extended(
            reason, f"The run expires {facts.when(execution.deadline_at)} unless it has ended."
        )
    if facts.left_steps:
        reason = _with_left_steps(reason, facts)
    reason = _with_background_failures(reason, execution.background_failures)
    if execution.lock is not None:
        reason = _with_lock(reason, facts)
    if execution.overlap is not None and execution.overlap.newest_id:
        reason = _with_overlap(reason, execution)
    if execution.first_drift is not None:
        reason = _with_drift(reason, *execution.first_drift, execution.drift_count)
    if execution.hook_of:
        sentence = f"It handles the failure of {facts.run(execution.hook_of)}."
        reason = _extended(reason, sentence, hook_of=execution.hook_of)
    elif execution.hook_ids:
        sentence = f"Its latest failure hook is {facts.run(execution.hook_ids[-1])}."
        reason = _extended(reason, sentence, failure_hook=execution.hook_ids[-1])
    return explanation_of(reason, facts)


def explanation_of(reason: Reason, facts: Facts) -> Explanation:
    """Return the public form of a reason."""
    execution = facts.execution
    names = dict.fromkeys((*reason.names, *facts.kinds.values()))
    return Explanation(
        execution_id=execution.execution_id,
        public_state=public_state(execution),
        code=reason.code,
        sentence=reason.sentence,
        would_change_it=reason.advice,
        details=reason.details,
        names=tuple(name for name in names if repr(name) in reason.sentence),
        command=reason.command,
        position=None if facts.position is None else facts.position.ahead,
    )


def named_executions(facts: Facts) -> list[str]:
    """Return the ids of the other executions that an explanation may name."""
    execution, lock = facts.execution, facts.lock
    groups = child_ids(facts), upstream_ids(facts), execution.awaited_executions, facts.deadlock
    ids = [execution_id for group in groups for execution_id in group[:RUNS_NAMED_MAX]]
    ids += [end.execution_id for end in awaited_ends(execution.failure_reason)]
    if lock is not None:
        ids += lock.holder_ids[:RUNS_NAMED_MAX]
        if lock.has_room():
            ids.append(execution_of_ticket(lock.first))
    return list(dict.fromkeys(filter(None, (*ids, execution.hook_of, *execution.hook_ids[-1:]))))


def _primary_reason(facts: Facts) -> Reason:
    execution, flow = facts.execution, facts.flow
    if execution.phase is LifecyclePhase.TERMINAL:
        return explain_ended(facts)
    if execution.phase is LifecyclePhase.ACTIVE:
        return explain_active(facts)
    if execution.phase is LifecyclePhase.SUSPENDED:
        return explain_suspended(facts)
    if flow is not None and flow.cancelled_at is not None and cancels(flow, execution):
        return Reason(
            WaitingReason.FLOW_CANCELLED,
            f"About to be cancelled, because its flow was cancelled {facts.when(flow.cancelled_at)}.",
            "Make sure that a worker or a server is running.",
            {"flow_id": flow.flow_id, "cancelled_at": flow.cancelled_at, "reason": flow.cancel_reason},
            command=worker_command(execution),
        )
    blocker = first_blocker(execution)
    return explain_queued(facts) if blocker is None else explain_blocked(facts, blocker)


def _extended(reason: Reason, sentence: str, **details: Detail) -> Reason:
    return replace(
        reason, sentence=f"{reason.sentence} {sentence}".rstrip(), details=reason.details | details
    )


def _with_position(reason: Reason, facts: Facts) -> Reason:
    is_said = "ahead" in reason.details
    return reason if facts.position is None or is_said else _extended(reason, position_sentence(facts))


def _with_pause(reason: Reason, execution: Execution) -> Reason:
    if not is_paused(execution):
        return reason
    is_said = reason.code in (WaitingReason.PAUSED_BY_OPERATOR, WaitingReason.LEASE_LAPSED)
    sentence = "" if is_said else "An operator has paused it, which applies once it is back in its queue."
    return _extended(reason, sentence, paused=True)


def _with_next_try(reason: Reason, facts: Facts, entry: JournalRecord) -> Reason:
    failed, sentence = entry.failed_try, ""
    assert failed is not None
    if reason.code is not WaitingReason.NOT_DUE:
        when = "once the run is unpaused" if is_paused(facts.execution) else facts.soon(entry.wake_at or 0)
        sentence = (
            f"The step {facts.retried_step!r} is tried again {when}. "
            f"Try {failed.number} failed{ending(failed.error)}"
        )
    reason = _extended(
        reason, sentence, step=failed.step, failed_tries=failed.number, next_try_at=entry.wake_at
    )
    return replace(reason, names=(*reason.names, facts.retried_step))


def _with_provider_pause(reason: Reason, facts: Facts) -> Reason:
    if (ends_at := facts.pause_ends_at) is None:
        return reason
    sentence = f"The provider has refused a request, and the pause {PAUSE_NAME!r} ends {facts.soon(ends_at)}."
    return _extended(reason, sentence, pause_ends_at=ends_at)


def _with_left_steps(reason: Reason, facts: Facts) -> Reason:
    names = tuple(dict.fromkeys(step.own_name for step in facts.left_steps))
    reason = _extended(reason, left_steps_words(facts.left_steps), steps_not_undone=names)
    return replace(reason, advice=f"{LEFT_STEPS_ADVICE} {reason.advice}", names=(*reason.names, *names))


def _with_background_failures(reason: Reason, failures: tuple[tuple[str, str], ...]) -> Reason:
    if not failures:
        return reason
    calls = listing([f"{call} raised {error_class}" for call, error_class in failures])
    sentence = f"In the background, {calls}, which the handler never saw."
    return _extended(reason, sentence, background_failures=tuple(call for call, _ in failures))


def _with_drift(reason: Reason, name: str, ordinal: int, count: int) -> Reason:
    message = drift_message(shown_call(name, ordinal), count)
    sentence = "" if message in reason.sentence else f"The run has drifted: {message}."
    return replace(_extended(reason, sentence, drifted_calls=count), names=(*reason.names, name))


def _with_lock(reason: Reason, facts: Facts) -> Reason:
    execution, lock = facts.execution, facts.lock
    assert execution.lock is not None
    holder = execution_of_ticket(lock.holder) if lock is not None and lock.holder else None
    sentence, waiting = "", 0 if lock is None else lock.waiting
    if lock is not None and lock.holding(execution.ticket):
        has_tenant = TENANT_TAG in execution.tags
        queue = f", whose queue has {counted(waiting, 'run')}" if waiting and not has_tenant else ""
        share = f"one of the {lock.fewest_places:,} places of " if lock.fewest_places > 1 else ""
        sentence = f"It holds {share}the lock {lock.name!r}{queue}."
    reason = _extended(reason, sentence, lock=execution.lock.name, lock_holder=holder, lock_waiting=waiting)
    if lock is not None and lock.fewest_places > 1:
        holds_place = lock.holding(execution.ticket) is not None
        reason = _extended(reason, "", lock_places=lock.fewest_places, holds_place=holds_place)
    if facts.deadlock:
        chain = ", which waits for ".join(map(facts.run, facts.deadlock))
        sentence = f"This is a deadlock: the run waits for {chain}, which waits for this run."
        reason = replace(
            _extended(reason, sentence, deadlock=facts.deadlock),
            advice="Cancel one of these runs.",
            command="",
        )
    return replace(reason, names=(*reason.names, execution.lock.name))


def _with_overlap(reason: Reason, execution: Execution) -> Reason:
    use = execution.overlap
    assert use is not None
    policy, summary, sentence = use.policy, str(use.policy.action), ""
    if policy.action is OverlapAction.BATCH:
        summary = f"batch with {use.items} of {policy.size} items"
    elif policy.action is OverlapAction.DEBOUNCE:
        summary = f"debounce of {use.submissions} submission{'s' * (use.submissions > 1)}"
    if reason.code == WaitingReason.NOT_DUE and not execution.lease_epoch:
        if use.items < policy.size:
            sentence = f"It is a {summary}, and starts earlier with {policy.size - use.items} more."
        elif policy.action is OverlapAction.DEBOUNCE:
            sentence = f"It is a {summary}; another one replaces the input and restarts the wait."
    if execution.has_unfit_input and use.items and use.submissions > 1 and not is_terminal(execution):
        advice = (
            f"{reason.advice} The input has the items of {use.submissions} submissions, so keep the right "
            "ones. Under a codec, read it with `ReadRunArgs(execution_id=..., with_input=True)`."
        )
        reason = replace(reason, advice=advice)
    return _extended(reason, sentence, overlap=summary)


def _with_on_end(reason: Reason, execution: Execution) -> Reason:
    rollback = execution.rollback
    assert rollback is not None
    if rollback.is_finished:
        return reason
    progress = f"{rollback.done} of {counted(execution.on_end_count, 'clean-up function')} done"
    advice = reason.advice.replace(", or cancel the run.", ".").replace(", or cancel it.", ".")
    if not is_terminal(execution):
        advice = f"{advice} To skip the rest, cancel the run with --no-rollback.".lstrip()
        reason = _with_forced_cancel(reason, execution)
    elif execution.replay_count < replay_cap(execution):
        advice = "To run the rest, replay the run."
    details = {**reason.details, "rollback_done": rollback.done, "rollback_total": execution.on_end_count}
    sentence = f"The handler has returned: {progress}. {reason.sentence}"
    return replace(reason, sentence=sentence, advice=advice, details=details)


def _with_rollback(reason: Reason, execution: Execution) -> Reason:
    rollback = execution.rollback
    assert rollback is not None
    progress, advice = "", reason.advice
    if execution.compensations:
        progress = f": {rollback.done} of {counted(execution.compensations, 'step')} undone"
    if rollback.left:
        progress += f", {rollback.left} left to its forks or its original"
    if is_terminal(execution):
        sentence = f"{reason.sentence} It was rolled back{progress}."
        if not rollback.is_finished and execution.replay_count < replay_cap(execution):
            advice = "To continue the rollback, replay the run."
    else:
        sentence = f"Rolling back{progress}. The run will then end as {rollback.outcome}. {reason.sentence}"
        if execution.lease is not None and execution.lease.shielded_steps:
            names = sorted({repr(shown_parts(name)[1]) for name in execution.lease.shielded_steps})
            sentence += f" The rollback waits for the shielded step{'s' * (len(names) > 1)} {listing(names)}."
        # An ordinary cancellation does not interrupt a rollback.
        advice = advice.replace(", or cancel the run.", ".").replace(", or cancel it.", ".")
        advice = f"{advice} To end the run without undoing the rest, cancel it with --no-rollback.".lstrip()
        reason = _with_forced_cancel(reason, execution)
    details = {**reason.details, "rollback_done": rollback.done, "rollback_total": execution.compensations}
    return replace(reason, sentence=sentence, advice=advice, details=details)


def _with_forced_cancel(reason: Reason, execution: Execution) -> Reason:
    return replace(reason, command=f"{reason.command}\n{forced_cancel_command(execution)}".lstrip())
