"""Commands for the questions that handlers ask people, including approvals that need several answers."""

from typing import Annotated, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import (
    TEXT_PATTERN,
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
from flowfabric.contracts.limits import (
    APPROVERS_MAX,
    ARGUMENTS_CHARS_MAX,
    BRANCH_WAITS_MAX,
    QUESTIONS_PAGE,
    QUESTIONS_PAGE_MAX,
)
from flowfabric.contracts.signals import DeliverSignalResult, SignalPayload
from flowfabric.contracts.suspensions import PayloadSchema, UnreadableSignal
from flowfabric.errors import InvalidInput

People: TypeAlias = Annotated[tuple[Name, ...], Meta(max_length=APPROVERS_MAX)]


class ApprovalTerms(Value):
    """The approvers, quorum and time limits of an approval.

    The time limits are measured from the moment when the approval is requested.
    """

    of: People = ()
    """The names of the approvers. If empty, anyone may answer, but must give their name."""
    quorum: Annotated[int, Meta(ge=1, le=APPROVERS_MAX)] = 1
    timeout_ms: DurationMs | None = None
    escalate_after_ms: DurationMs | None = None
    escalate_to: People = ()
    """Additional approvers that may answer once ``escalate_after_ms`` has passed."""


class ApprovalRequested(Outcome, tag="Requested"):
    """The approval is open for answers. If it already existed, it keeps its original terms."""

    terms: ApprovalTerms
    question: str
    asked_at: TimestampMs
    now_ms: TimestampMs
    missing: tuple[str, ...]
    """The approvers who are currently allowed to answer but have not answered yet.

    The list is empty once the approval is decided or overdue.
    """
    waitpoint_token: WaitpointToken
    edited: str = ""
    """The arguments that an approver has put in place of the requested ones, as a JSON object, if any."""


class RequestApprovalArgs(Command[ApprovalRequested]):
    """Open an approval, or return the one that the handler opened before a re-run.

    When an answer decides the approval, the engine records the decision in the journal, under the key
    ``journal_name`` and ``journal_ordinal``.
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
    """The groups of concurrent branches, such as races, that contain the approval.

    The approval is closed when any of these groups ends.
    """
    unreadable: Annotated[tuple[UnreadableSignal, ...], Meta(max_length=APPROVERS_MAX)] = ()
    """Answers that the handler could not decode. They are set aside and the approval reopens."""
    arguments: Annotated[str, Meta(max_length=ARGUMENTS_CHARS_MAX, pattern=TEXT_PATTERN)] = ""
    """The arguments of the call that is to be approved, as a JSON object. An answer may repeat them."""
    editable: bool = False
    """Whether an approval may give other ``arguments``, which voids the earlier approvals."""
    replaces: Annotated[tuple[WaitpointId, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    """The waitpoints at which the same call has asked before. People revoked there stay revoked."""

    def validate(self) -> None:
        """Check that there are enough approvers for the quorum, and that any escalation is fully specified.

        An escalation needs both ``escalate_after_ms`` and ``escalate_to``.
        """
        terms = self.terms
        people = len({*terms.of, *terms.escalate_to})
        if terms.of and terms.quorum > people:
            raise InvalidInput(field="quorum", value=terms.quorum, rule=f"at most the {people} who are asked")
        if (terms.escalate_after_ms is None) == bool(terms.escalate_to):
            raise InvalidInput(
                field="escalate_to",
                rule="give both escalate_after and escalate_to, or neither",
                rule_is="problem",
            )


class AnswerQuestionArgs(Command[DeliverSignalResult]):
    """Answer an open question or approval."""

    execution_id: ExecutionId
    name: Name
    """The name of the question, or the id of its waitpoint."""
    by: OptionalName = ""
    """The name of the person answering. Defaults to the caller's name."""
    payload: SignalPayload
    """The answer as JSON. For an approval, it must be an object with a boolean ``approved``."""


class AnswerRevoked(Outcome, tag="Revoked"):
    """The person is no longer an approver and cannot answer the approval request."""


class RevokeAnswerArgs(Command[AnswerRevoked]):
    """Remove a person from the approvers of an open approval.

    Any answer that the person gave is revoked, and their answer link stops working.
    """

    execution_id: ExecutionId
    name: Name
    """The name of the approval, or the id of its waitpoint."""
    person: Name
    reason: Text = ""


class AnswerInfo(Value):
    """One person's valid answer to an approval that is still open."""

    by: str
    approved: bool
    answered_at: TimestampMs
    payload: str
    """The answer's payload, as JSON."""


class QuestionInfo(Value):
    """An open question or approval, with the information needed to answer it."""

    namespace: str
    execution_id: ExecutionId
    execution_kind: str
    waitpoint_id: WaitpointId
    name: str
    question: str
    """The question's text. Once an approver has edited a call's arguments, it shows the edited ones."""
    choices: dict[str, str]
    """Maps each choice's label to the JSON payload that selecting it sends."""
    payload_schema: str
    asked_at: TimestampMs
    deadline: TimestampMs | None
    input_preview: str
    """The execution's input, truncated."""
    quorum: Amount = 0
    """The number of approvals required, or 0 if the question is not an approval."""
    of: tuple[str, ...] = ()
    """The people currently asked to answer, including any added by escalation."""
    missing: tuple[str, ...] = ()
    revoked: tuple[str, ...] = ()
    answers: tuple[AnswerInfo, ...] = ()
    arguments: str = ""
    """The current arguments of the call that is to be approved, as a JSON object."""
    editable: bool = False


class QuestionsPage(Value):
    """A page of open questions, earliest deadline first. Those without a deadline come last, oldest first."""

    questions: tuple[QuestionInfo, ...]
    next_cursor: str | None = None
    substitute: WaitpointId | None = None
    """The run's only open question, if ``instead_of`` is given and the run has had no wait of that name."""


class ListQuestionsArgs(Command[QuestionsPage]):
    """List open questions."""

    of: Name | None = None
    """A person's name. If set, only the questions that still await this person's answer are returned.

    With ``waitpoint_id`` or ``instead_of``, so are those that the person may answer again.
    """
    execution_id: ExecutionId | None = None
    waitpoint_id: WaitpointId | None = None
    approvals_only: bool = False
    cursor: OptionalName | None = None
    limit: Annotated[int, Meta(ge=1, le=QUESTIONS_PAGE_MAX)] = QUESTIONS_PAGE
    instead_of: Name | None = None
    """With ``execution_id``, the name for which to find a ``substitute``."""
