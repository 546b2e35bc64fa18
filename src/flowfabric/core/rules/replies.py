"""Replies: a request is a signal, and its first answer is stored under that signal's id."""

from flowfabric.contracts.journal import FORMAT_5
from flowfabric.contracts.replies import ReadReplyArgs, ReplyState, ReplyView, ReplyWritten, WriteReplyArgs
from flowfabric.core.journal.roles import Role
from flowfabric.core.records import Key, Reply, key_for
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.journal import journal_once
from flowfabric.core.rules.shared.fencing import fenced
from flowfabric.core.rules.shared.replies import answer_request, reply_view
lazy from flowfabric.core.work import Work


def _reads(args: WriteReplyArgs | ReadReplyArgs) -> tuple[Key, ...]:
    return execution_subject(args), key_for(Reply, f"{args.execution_id}/{args.signal_id}")


@rule(WriteReplyArgs, subject=no_subject, reads=_reads)
def write_reply(work: Work, args: WriteReplyArgs) -> ReplyWritten:
    """Store a reply, or the reason for declining, together with its journal entry.

    Raises:
        ExecutionNotActive, LeaseRevoked, StaleLease: see ``fenced``.
    """
    execution = work.execution(args.execution_id)
    fenced(work, execution, args.fence, attempt_index=args.attempt_index, serves_step=True)
    if args.journal_name is not None:
        journal_key, value = (args.journal_name, args.journal_ordinal), (b"null", "json")
        journal_once(work, execution, journal_key, value, Role.REPLY, follows_state=args.follows_state)
    if execution.worker_format < FORMAT_5:
        work.edit(execution).needs_format_5 = True
    state = ReplyState.DECLINED if args.is_declined else ReplyState.GIVEN
    answer = ReplyView(state=state, payload=args.payload, payload_encoding=args.payload_encoding)
    answer_request(work, execution, args.signal_id, answer)
    return ReplyWritten()


@rule(ReadReplyArgs, subject=no_subject, reads=_reads, query=True)
def read_reply(work: Work, args: ReadReplyArgs) -> ReplyView:
    """Return the state of a request, with its reply if it has one."""
    execution = work.execution(args.execution_id)
    return reply_view(execution, work.read(Reply, f"{args.execution_id}/{args.signal_id}"))
