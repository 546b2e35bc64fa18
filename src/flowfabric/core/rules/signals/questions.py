"""Answering an open question by name, and revoking a person's right to answer an approval."""

from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.questions import AnswerQuestionArgs, AnswerRevoked, RevokeAnswerArgs
from flowfabric.contracts.signals import DeliverSignalResult, SignalDuplicate
from flowfabric.core.questions import is_for_anybody, without_votes
from flowfabric.core.records import Execution, Question, Waitpoint
from flowfabric.core.registry import rule
from flowfabric.core.rules.shared.fencing import not_active
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.signals.approvals import is_approving
from flowfabric.core.rules.signals.deliver import (
    APPROVAL_CATEGORY,
    Incoming,
    minted_signal_id,
    receive,
    received_before,
)
from flowfabric.core.rules.suspensions.waitpoints import find_question
from flowfabric.core.state import is_terminal
lazy from flowfabric.core.work import Work

ANSWER_SOURCE: Final = "person"
REVOKED_MAX: Final = 256


@rule(AnswerQuestionArgs)
def answer_question(work: Work, args: AnswerQuestionArgs) -> DeliverSignalResult:
    """Deliver a person's answer. Unlike a signal, an answer is never buffered for a later question.

    Raises:
        ExecutionNotFound, ExecutionNotActive: the execution does not exist or has ended.
        WaitpointNotFound, WaitpointClosed: no such question is open, or its deadline has passed.
        Unauthorized: the person is not among the approvers, or has been revoked.
        InvalidInput: the payload does not match the schema, or several open questions have this name.
    """
    execution, by = work.execution(args.execution_id), args.by or work.envelope.actor
    incoming = Incoming(
        signal_id=answer_id(args.execution_id, work.envelope.request_id, by),
        request_digest=work.envelope.request_digest,
        signal_name=args.name,
        signal_category=APPROVAL_CATEGORY,
        source_type=ANSWER_SOURCE,
        source_identity=by,
        payload=args.payload,
        payload_encoding="json",
    )
    # Check for a duplicate before looking up the question. By the time a request is retried, a later question
    # with the same name may be open.
    if (earlier := received_before(work, args.execution_id, "", incoming)) is not None:
        return SignalDuplicate(existing_signal_id=earlier)
    waitpoint, question = _require_question(work, execution, args.name, by, work.now)
    outcome = receive(work, execution, waitpoint, replace(incoming, signal_name=question.name))
    log_action(
        work,
        "answered",
        execution=execution,
        waitpoint_id=waitpoint.waitpoint_id,
        question=question.name,
        source_identity=by,
        verdict=None if question.terms is None else "approved" if is_approving(args.payload) else "refused",
    )
    return outcome


def answer_id(execution_id: str, request_id: str, person: str) -> str:
    """Return the id of the signal that an answer with this request id becomes."""
    return minted_signal_id(execution_id, f"{request_id}/{person}")


@rule(RevokeAnswerArgs, idempotent=False)
def revoke_answer(work: Work, args: RevokeAnswerArgs) -> AnswerRevoked:
    """Discard a person's vote and reject their later answers, including answers sent through a link.

    Raises:
        ExecutionNotFound, ExecutionNotActive, WaitpointNotFound: see ``answer_question``.
        InvalidInput: the question is not an approval, or the person is not one of its approvers.
        LimitExceeded: too many people have been revoked from this approval.
    """
    execution = work.execution(args.execution_id)
    # A revocation also concerns the approvals that will escalate to the person.
    waitpoint, question = _require_question(work, execution, args.name, args.person, SAFE_INTEGER_MAX)
    if question.terms is None:
        raise errors.InvalidInput(field="name", value=repr(args.name), rule="the name of an approval")
    people = (*question.terms.of, *question.terms.escalate_to)
    if args.person not in people and not is_for_anybody(question):
        raise errors.InvalidInput(
            field="person", value=repr(args.person), rule=f"one of: {', '.join(people)}"
        )
    if args.person in question.revoked:
        return AnswerRevoked()
    if len(question.revoked) >= REVOKED_MAX:
        raise errors.LimitExceeded(revoked=REVOKED_MAX)
    question = without_votes(question, "revoked", {args.person: ""})
    # Every vote since an edit has given the edited arguments, so the edit lasts as long as one of them does.
    work.edit(waitpoint).question = replace(
        question,
        revoked=(*question.revoked, args.person),
        edited=question.edited if question.votes else "",
    )
    work.edit(execution).last_mutation_at = work.now
    log_action(
        work,
        "answer_revoked",
        execution=execution,
        waitpoint_id=waitpoint.waitpoint_id,
        question=question.name,
        person=args.person,
        reason=args.reason,
    )
    return AnswerRevoked()


def _require_question(
    work: Work, execution: Execution, name: str, person: str, at: int
) -> tuple[Waitpoint, Question]:
    if is_terminal(execution):
        raise not_active(execution)
    waitpoint = find_question(work, execution, name, person, at)
    if waitpoint is None or waitpoint.question is None:
        raise errors.WaitpointNotFound(
            f"There is no open question named {name!r}. It has another name, is already decided or has not "
            "been asked yet. Run `flowfabric approvals` to list the open questions.",
            execution_id=execution.execution_id,
        )
    return waitpoint, waitpoint.question
