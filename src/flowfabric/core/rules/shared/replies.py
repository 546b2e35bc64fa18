"""The records of requests, and the state of an awaited reply or note. See ``core.rules.replies``."""

from collections.abc import Sequence

import msgspec

from flowfabric.contracts.replies import AwaitedValue, ReplyState, ReplyView
from flowfabric.core.records import Execution, Notes, Reply, key_for
from flowfabric.core.state import is_terminal
lazy from flowfabric.core.work import Work


def open_request(work: Work, execution: Execution, signal_id: str) -> None:
    """Create the record for the reply to a request that has just been accepted."""
    reply = Reply(
        execution_id=execution.execution_id, signal_id=signal_id, generation=execution.mailbox_generation
    )
    work.read_new(Reply, reply.identity)
    work.add(reply)


def answer_request(work: Work, execution: Execution, signal_id: str, answer: ReplyView) -> None:
    """Store the answer to an open request. Any other signal is ignored."""
    reply = work.read(Reply, f"{execution.execution_id}/{signal_id}")
    if reply is not None and reply.answered_at is None:
        reply = work.edit(reply)
        reply.payload, reply.payload_encoding = answer.payload, answer.payload_encoding
        reply.answered_at, reply.is_declined = work.now, answer.state is ReplyState.DECLINED
        reply.waiters_due_at = work.now if execution.has_value_waiters else None
        reply.last_round = execution.restart_count + 1


def reply_view(execution: Execution, reply: Reply | None) -> ReplyView:
    """Return the state of a request."""
    if reply is not None and reply.answered_at is not None:
        return ReplyView(
            state=ReplyState.DECLINED if reply.is_declined else ReplyState.GIVEN,
            payload=reply.payload,
            payload_encoding=reply.payload_encoding,
            decided_at=reply.answered_at,
        )
    if reply is None or reply.generation != execution.mailbox_generation:
        return ReplyView(state=ReplyState.UNANSWERED)
    return _missing(execution)


def note_view(execution: Execution, notes: Notes | None, name: str) -> ReplyView:
    """Return the state of one note."""
    if notes is not None and execution.notes_version:
        values = msgspec.json.decode(notes.document, type=dict[str, msgspec.Raw])
        if name in values:
            return ReplyView(state=ReplyState.GIVEN, payload=bytes(values[name]), payload_encoding="json")
    return _missing(execution)


def _missing(execution: Execution) -> ReplyView:
    state = ReplyState.UNANSWERED if is_terminal(execution) else ReplyState.OPEN
    return ReplyView(state=state, decided_at=execution.completed_at)


def decided_values(work: Work, waiter: Execution, values: Sequence[AwaitedValue]) -> tuple[AwaitedValue, ...]:
    """Return the values that are no longer open. The commit does not check the versions of their records."""
    work.load(*(key_for(Execution, one.execution_id) for one in values), *map(_key_of, values))
    # An unchecked read loads a cached record again, and a rule may only ask for a few loads.
    work.read_all(Execution, [one.execution_id for one in values], unchecked=True)
    work.read_all(Notes, [one.execution_id for one in values if one.signal_id is None], unchecked=True)
    work.read_all(
        Reply, [f"{one.execution_id}/{one.signal_id}" for one in values if one.signal_id], unchecked=True
    )
    return tuple(one for one in values if _is_decided(work, waiter, one))


def _key_of(value: AwaitedValue) -> str:
    if value.signal_id is None:
        return key_for(Notes, value.execution_id)
    return key_for(Reply, f"{value.execution_id}/{value.signal_id}")


def _is_decided(work: Work, waiter: Execution, value: AwaitedValue) -> bool:
    owner = work.read_unchecked(Execution, value.execution_id)
    if owner is None or owner.namespace != waiter.namespace:
        return True
    if value.signal_id is None:
        view = note_view(owner, work.read_unchecked(Notes, value.execution_id), value.note)
    else:
        view = reply_view(owner, work.read_unchecked(Reply, f"{value.execution_id}/{value.signal_id}"))
    return view.state is not ReplyState.OPEN
