"""Questions to people: the inbox, and approvals that need the answers of several."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import (
    Amount,
    AttemptIndex,
    DurationMs,
    ExecutionId,
    LeaseFence,
    Name,
    OptionalName,
    Text,
    TimestampMs,
    WaitpointId,
)
from flowfabric.contracts.journal import Ordinal
from flowfabric.contracts.keyring import WaitpointToken
from flowfabric.contracts.limits import APPROVERS_MAX, BRANCH_WAITS_MAX, QUESTIONS_PAGE, QUESTIONS_PAGE_MAX
from flowfabric.contracts.signals import DeliverSignalResult, SignalPayload
from flowfabric.contracts.suspensions import PayloadSchema, UnreadableSignal
from flowfabric.errors import InvalidInput

People: TypeAlias = Annotated[tuple[Name, ...], Meta(max_length=APPROVERS_MAX)]


class ApprovalTerms(Value):
    """Who may answer an approval, how many must agree, and by when. Times count from the question."""

    of: People = ()
    """Empty lets anybody answer who gives a name."""
    quorum: Annotated[int, Meta(ge=1, le=APPROVERS_MAX)] = 1
    timeout_ms: DurationMs | None = None
    escalate_after_ms: DurationMs | None = None
    escalate_to: People = ()
    """Who may answer too, from the escalation on."""


class ApprovalRequested(Outcome, tag="Requested"):
    """The approval takes answers, under the terms that it was first requested with."""

    terms: ApprovalTerms
    question: str
    asked_at: TimestampMs
    now_ms: TimestampMs
    missing: tuple[str, ...]
    """Who is asked by now and has not answered; nobody once it is decided or past its deadline."""
    waitpoint_token: WaitpointToken


class RequestApprovalArgs(Command[ApprovalRequested]):
    """Open an approval, or look at the one that an earlier run of the handler has opened.

    The answer that decides it writes the journal entry that is named here.
    """

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    waitpoint_id: WaitpointId
    name: Name
    question: Text = ""
    terms: ApprovalTerms = ApprovalTerms()
    payload_schema: PayloadSchema = ""
    journal_name: Name
    journal_ordinal: Ordinal = 0
    groups: Annotated[tuple[Name, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    """The races and other groups of branches that it is asked in; it closes when one of them ends."""
    unreadable: Annotated[tuple[UnreadableSignal, ...], Meta(max_length=APPROVERS_MAX)] = ()
    """Answers that the handler could not read. They are put aside, and the approval opens again."""

    def validate(self) -> None:
        """Refuse terms that could never be met, and half an escalation."""
        terms = self.terms
        people = len({*terms.of, *terms.escalate_to})
        if terms.of and terms.quorum > people:
            raise InvalidInput(field="quorum", value=terms.quorum, rule=f"at most the {people} who are asked")
        if (terms.escalate_after_ms is None) == bool(terms.escalate_to):
            raise InvalidInput(
                field="escalate_to", rule="give both escalate_after and escalate_to, or neither"
            )


class AnswerQuestionArgs(Command[DeliverSignalResult]):
    """Answer an open question or approval."""

    execution_id: ExecutionId
    name: Name
    """The name of the question, or the id of its waitpoint."""
    by: OptionalName = ""
    """Who answers; the caller's own name when empty."""
    payload: SignalPayload
    """JSON. For an approval, an object with a boolean ``approved``."""


class AnswerRevoked(Outcome, tag="Revoked"):
    """The person has no more say in the approval."""


class RevokeAnswerArgs(Command[AnswerRevoked]):
    """Take a person out of an open approval, with their answer and their link."""

    execution_id: ExecutionId
    name: Name
    """The name of the approval, or the id of its waitpoint."""
    person: Name
    reason: Text = ""


class AnswerInfo(Value):
    """An answer that counts for an open approval."""

    by: str
    approved: bool
    answered_at: TimestampMs
    payload: str
    """JSON."""


class QuestionInfo(Value):
    """An open question, with what somebody needs to answer it."""

    namespace: str
    execution_id: ExecutionId
    execution_kind: str
    waitpoint_id: WaitpointId
    name: str
    question: str
    choices: dict[str, str]
    """Labels, each with the JSON that choosing it sends."""
    payload_schema: str
    asked_at: TimestampMs
    deadline: TimestampMs | None
    input_preview: str
    """The beginning of the execution's input."""
    quorum: Amount = 0
    """How many must approve; 0 for a question that is no approval."""
    of: tuple[str, ...] = ()
    """Who is asked by now, those of an escalation included."""
    missing: tuple[str, ...] = ()
    revoked: tuple[str, ...] = ()
    answers: tuple[AnswerInfo, ...] = ()


class QuestionsPage(Value):
    """Open questions: the earliest deadline first, then those without one, the oldest first."""

    questions: tuple[QuestionInfo, ...]
    next_cursor: str | None = None


class ListQuestionsArgs(Command[QuestionsPage]):
    """List open questions."""

    of: Name | None = None
    """Only what this person may answer and has not answered yet."""
    execution_id: ExecutionId | None = None
    waitpoint_id: WaitpointId | None = None
    approvals_only: bool = False
    cursor: OptionalName | None = None
    limit: Annotated[int, Meta(ge=1, le=QUESTIONS_PAGE_MAX)] = QUESTIONS_PAGE
