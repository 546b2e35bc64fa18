"""Delivery of outbox messages, which apply a command's effects to other records in the same partition.

Invariants:

- A message only identifies the records to check. Delivery acts on their current state, so late or repeated
  delivery is harmless.
- Each commit handles a bounded number of edges or members, and leaves the rest to a follow-up message.
"""

from typing import Final

import msgspec

from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.commands import DeliverMessageArgs, Settled
from flowfabric.core.inline_graphs import spill
from flowfabric.core.records import (
    Execution,
    Flow,
    FlowMember,
    FlowNode,
    FlowProgress,
    Key,
    Message,
    flow_identity,
    key_for,
)
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.branches import EXECUTIONS, HEADROOM, has_headroom, wake
from flowfabric.core.rules.children import cancel_child_batch, follow_child
from flowfabric.core.rules.failure_hooks import submit_failure_hook
from flowfabric.core.rules.flows.graph import get_record, get_records, restart_retention
from flowfabric.core.rules.flows.joins import (
    cancel_if_unneeded,
    count_member,
    counting_keys,
    follow_upstream,
    wait_for,
)
from flowfabric.core.rules.rollback.compensations import report_compensations
from flowfabric.core.rules.waiters import wake_if_any_ended
from flowfabric.core.work import Missing, Work

PER_DELIVERY: Final = 100
"""The maximum number of outgoing edges or flow members handled in one commit."""


def _first_reads(command: DeliverMessageArgs) -> tuple[Key, ...]:
    """Return the keys of the message and of the execution that most messages refer to."""
    return key_for(Message, command.message_id), key_for(Execution, command.message_id.partition("/")[0])


@rule(DeliverMessageArgs, subject=no_subject, reads=_first_reads)
def deliver_message(work: Work, args: DeliverMessageArgs) -> Settled:
    """Apply an outbox message and delete it."""
    message = work.read(Message, args.message_id)
    if message is None:
        return Settled(action="gone")
    work.remove(message)
    if message.about == "cancelled":
        _mark_members(work, message)
    elif message.cancellation is not None:
        if (position := cancel_child_batch(work, message, args.locked)) is not None:
            _queue_remainder(work, message, position)
    elif (member := work.read(Execution, message.execution_id)) is not None:
        if message.ending is not None:
            submit_failure_hook(work, member, message.ending)
        elif message.about == HEADROOM:
            if any(has_headroom(work, member, wanted) for wanted in member.awaited_headroom):
                wake(work, work.edit(member), HEADROOM)
        elif message.about == EXECUTIONS:
            wake_if_any_ended(work, member)
        else:
            report_compensations(work, member)
            follow_child(work, member)
            if message.about == "unneeded":
                cancel_if_unneeded(work, member)
            elif member.flow_id is not None:
                _propagate_to_flow(work, message, member)
    return Settled(action="delivered")


def _propagate_to_flow(work: Work, message: Message, member: Execution) -> None:
    """Count a member's outcome in its flow, and propagate it along the next batch of outgoing edges."""
    identity = flow_identity(member.flow_id)
    try:
        progress = get_record(work, FlowProgress, identity)
    except Missing:
        # It is not known yet whether the graph is stored inside the flow record, so load the records for both
        # cases together.
        work.load(*counting_keys(member))
        raise
    if progress.is_inline:
        flow = get_record(work, Flow, identity)
        if flow.removing_since is not None:
            # The flow is being deleted, and all its members have succeeded. Write no records for deleted
            # members, because those records would never be removed.
            return
        if member.outcome is TerminalOutcome.SUCCESS and not member.replay_count:
            _succeed_inline(work, flow, progress, member.flow_position)
            return
        spill(work, flow, progress)
    if message.position == 0:
        count_member(work, member)
    node = work.read(FlowNode, member.execution_id)
    if node is None:
        return
    end = message.position + PER_DELIVERY
    follow_upstream(work, member, node.outgoing[message.position : end])
    if len(node.outgoing) > end:
        _queue_remainder(work, message, end)


def _succeed_inline(work: Work, flow: Flow, progress: FlowProgress, position: int) -> None:
    """Count a flow member's success, and decrement the dependency count of each downstream member.

    This handles flows whose graph is stored inside the flow record.
    """
    assert flow.graph is not None
    if position in progress.succeeded:
        return
    successors = [
        flow.graph.members[edge.downstream] for edge in flow.graph.edges if edge.upstream == position
    ]
    for child in map(work.edit, get_records(work, Execution, successors)):
        wait_for(work, child, child.unresolved_dependencies - 1)
    progress = work.edit(progress)
    progress.succeeded += (position,)
    progress.outcomes = {TerminalOutcome.SUCCESS.value: len(progress.succeeded)}
    progress.counted_at = work.now
    restart_retention(work, flow)


def _mark_members(work: Work, message: Message) -> None:
    """Mark the next batch of a cancelled flow's members for cancellation."""
    flow = work.read(Flow, message.execution_id)
    if flow is None:
        return
    end = min(message.position + PER_DELIVERY, flow.node_count)
    identities = [f"{flow.identity}/{position}" for position in range(message.position, end)]
    for member in work.read_all(FlowMember, identities):
        # Mark every member, even if the flow counts it as ended: it may have been replayed, with the outbox
        # message about the replay still pending. Do not read the members' executions to find out, because one
        # corrupt record would prevent the other members from being marked.
        if member is not None:
            work.edit(member).cancel_requested_at = work.now
    if end < flow.node_count:
        _queue_remainder(work, message, end)


def _queue_remainder(work: Work, message: Message, position: int) -> None:
    """Queue a follow-up message that continues from ``position``."""
    follow_up = msgspec.structs.replace(message, due_at=work.now, position=position, last_request=None)
    work.read(Message, follow_up.identity)
    work.add(follow_up)
