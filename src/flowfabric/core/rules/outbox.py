"""Delivering outbox messages: the effects of one command on other records of its partition.

The rules this module keeps:

- A message says where to look, never what to do: it acts on what is true when it is delivered. So
  delivering twice, or late, does no harm.
- One commit sees to a bounded number of edges or members, and leaves the rest to the next one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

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
    Message,
    flow_identity,
    key_for,
)
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.branches import EXECUTIONS, HEADROOM, has_headroom, wake
from flowfabric.core.rules.children import cancel_some_children, follow_child
from flowfabric.core.rules.flows.graph import stored, stored_all
from flowfabric.core.rules.flows.joins import (
    cancel_if_unneeded,
    count_member,
    counting_keys,
    follow_upstream,
    wait_for,
)
from flowfabric.core.rules.rollback.children import report_compensations
from flowfabric.core.rules.waiters import wake_if_any_ended
from flowfabric.core.work import Missing

if TYPE_CHECKING:
    from flowfabric.core.records import Key
    from flowfabric.core.work import Work

PER_DELIVERY: Final = 100
"""How many outgoing edges, or members, one commit sees to."""


def _first_reads(command: DeliverMessageArgs) -> tuple[Key, ...]:
    """The message, and the execution that most of them are about."""
    return key_for(Message, command.message_id), key_for(Execution, command.message_id.partition("/")[0])


@rule(DeliverMessageArgs, subject=no_subject, reads=_first_reads)
def deliver_message(work: Work, args: DeliverMessageArgs) -> Settled:
    """Act on a message, and remove it."""
    message = work.read(Message, args.message_id)
    if message is None:
        return Settled(action="gone")
    work.remove(message)
    if message.about == "cancelled":
        _mark_members(work, message)
    elif message.cancellation is not None:
        if (position := cancel_some_children(work, message)) is not None:
            _go_on(work, message, position)
    elif (member := work.read(Execution, message.execution_id)) is not None:
        if message.about == HEADROOM:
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
                _pass_on(work, message, member)
    return Settled(action="delivered")


def _pass_on(work: Work, message: Message, member: Execution) -> None:
    """Count the member in its flow, and let some of its outgoing edges follow it."""
    identity = flow_identity(member.flow_id)
    try:
        progress = stored(work, FlowProgress, identity)
    except Missing:  # one load for both forms of the graph
        work.load(key_for(Flow, identity), *counting_keys(member))
        raise
    if progress.is_inline:
        flow = stored(work, Flow, identity)
        if flow.removing_since is not None:
            return  # all had succeeded, and records of members that are gone would stay for ever
        if member.outcome is TerminalOutcome.SUCCESS and not member.replay_count:
            _succeed_inline(work, flow, progress, member.flow_position)
            return
        spill(work, flow, progress)
    if message.position == 0:
        count_member(work, member)
    node = work.read(FlowNode, member.execution_id)
    if node is None:
        return
    behind = message.position + PER_DELIVERY
    follow_upstream(work, member, node.outgoing[message.position : behind])
    if len(node.outgoing) > behind:
        _go_on(work, message, behind)


def _succeed_inline(work: Work, flow: Flow, progress: FlowProgress, position: int) -> None:
    """Count a success in an inline graph, and let each successor wait for one less."""
    assert flow.graph is not None
    if position in progress.succeeded:
        return
    successors = [
        flow.graph.members[edge.downstream] for edge in flow.graph.edges if edge.upstream == position
    ]
    for child in map(work.edit, stored_all(work, Execution, successors)):
        wait_for(work, child, child.unresolved_dependencies - 1)
    progress = work.edit(progress)
    progress.succeeded += (position,)
    progress.outcomes = {TerminalOutcome.SUCCESS.value: len(progress.succeeded)}
    progress.counted_at = work.now


def _mark_members(work: Work, message: Message) -> None:
    """Put some members of a cancelled flow on the list of those to cancel."""
    flow = work.read(Flow, message.execution_id)
    if flow is None:
        return
    behind = min(message.position + PER_DELIVERY, flow.node_count)
    places = [f"{flow.identity}/{position}" for position in range(message.position, behind)]
    for member in work.read_all(FlowMember, places):
        # Those that are counted as ended too: the news that one runs again may be on its way. And
        # no execution is read here, because a damaged one would keep the others from the list.
        if member is not None:
            work.edit(member).cancel_requested_at = work.now
    if behind < flow.node_count:
        _go_on(work, message, behind)


def _go_on(work: Work, message: Message, position: int) -> None:
    """Leave the rest to another message."""
    following = msgspec.structs.replace(message, due_at=work.now, position=position, last_request=None)
    work.read(Message, following.identity)
    work.add(following)
