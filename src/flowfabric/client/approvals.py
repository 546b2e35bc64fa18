"""The public types of approvals: requests, answers and decisions."""

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import msgspec

from flowfabric.contracts.questions import ListQuestionsArgs, QuestionInfo, QuestionsPage
from flowfabric.core.instants import moment_of
from flowfabric.util.json_text import parse_exact


class Approval(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The default payload of a person's answer, used unless the approval sets another ``payload_type``."""

    approved: bool
    comment: str = ""


class Answer(msgspec.Struct, frozen=True):
    """One person's answer to an approval.

    In a ``Decision``, the payload is an instance of the approval's ``payload_type``. In an ``OpenApproval``
    it is a dict.
    """

    by: str
    payload: Any


class Decision(msgspec.Struct, frozen=True):
    """The outcome of an approval, which is truthy if the request was approved.

    It includes each person's last answer, in the order in which the answers arrived.
    """

    approved: bool
    answers: list[Answer]

    def __bool__(self) -> bool:
        return self.approved


class ApprovalRequest(msgspec.Struct, frozen=True):
    """A request for one person's answer, as passed to an approval's ``notify`` callback."""

    person: str
    question: str
    link: str
    """A secret, single-use link with which this person can answer. Empty unless ``FF_PUBLIC_URL`` is set."""
    reminder: int
    """The number of the reminder: 0 for the first request, then 1, 2 and so on."""

    def __repr__(self) -> str:
        return f"<ApprovalRequest to {self.person!r}: {self.question!r}, reminder {self.reminder}>"


class OpenApproval(msgspec.Struct, frozen=True, kw_only=True):
    """An approval that is waiting for answers."""

    execution_id: str
    kind: str
    name: str
    waitpoint_id: str
    """The approval's unique id. Use it instead of ``name`` if several approvals may have the same name."""
    question: str
    of: list[str]
    """The people who have been asked so far, including people added by an escalation."""
    quorum: int
    answers: list[Answer]
    missing: list[str]
    """The people who were asked and may still answer, but have not answered yet."""
    asked_at: datetime
    deadline: datetime | None
    schema: dict[str, Any]
    """The JSON Schema of an answer, from which a form can be built."""
    arguments: dict[str, Any] | None = None
    """For ``Task.approve_call``, the call's current arguments as JSON values."""
    editable: bool = False
    """Whether an approver may give other ``arguments``."""


def open_approval(info: QuestionInfo, *, is_exact: bool = False) -> OpenApproval:
    """Convert a stored approval request to an ``OpenApproval``, decoding its timestamps and JSON.

    With ``is_exact``, the answers and the arguments are results of ``parse_exact``.
    """
    return OpenApproval(
        execution_id=info.execution_id,
        kind=info.execution_kind,
        name=info.name,
        waitpoint_id=info.waitpoint_id,
        question=info.question,
        of=list(info.of),
        quorum=info.quorum,
        answers=[Answer(answer.by, _parsed(answer.payload, is_exact=is_exact)) for answer in info.answers],
        missing=list(info.missing),
        asked_at=_instant(info.asked_at),
        deadline=None if info.deadline is None else _instant(info.deadline),
        schema=_parsed(info.payload_schema),
        arguments=_parsed(info.arguments, is_exact=is_exact) if info.arguments else None,
        editable=info.editable,
    )


async def open_approvals(
    execute: Callable[[ListQuestionsArgs], Awaitable[QuestionsPage]],
    of: str | None,
    *,
    is_exact: bool = False,
) -> AsyncIterator[OpenApproval]:
    """Yield the open approvals, fetching them page by page.

    If ``of`` is a person's name, yield only the approvals that await that person's answer.
    """
    cursor = None
    while True:
        page = await execute(ListQuestionsArgs(of=of, approvals_only=True, cursor=cursor))
        for info in page.questions:
            yield open_approval(info, is_exact=is_exact)
        if (cursor := page.next_cursor) is None:
            return


def _parsed(text: str, *, is_exact: bool = False) -> Any:
    """Parse JSON, or return ``{}`` if it is invalid, so that one bad entry cannot break the whole list."""
    if is_exact:
        # Arguments may contain NaN. Those come from Python, so their floats survive the parser below.
        with suppress(ValueError, RecursionError):
            return parse_exact(text)
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return {}


def _instant(at_ms: int) -> datetime:
    try:
        return moment_of(at_ms / 1_000)
    except OverflowError, ValueError:
        return datetime.max.replace(tzinfo=UTC)
