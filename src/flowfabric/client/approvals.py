"""Approvals as programs see them: what is asked, what is answered, and what is decided."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import msgspec

from flowfabric.contracts.questions import ListQuestionsArgs

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from flowfabric.contracts.questions import QuestionInfo, QuestionsPage


class Approval(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a person answers, unless ``payload_type`` asks for something else."""

    approved: bool
    comment: str = ""


class Answer(msgspec.Struct, frozen=True):
    """Who said what. In a ``Decision`` the payload has its ``payload_type``; in the inbox it is a dict."""

    by: str
    payload: Any


class Decision(msgspec.Struct, frozen=True):
    """How an approval ended, with each person's last answer in order of arrival. It is true if approved."""

    approved: bool
    answers: list[Answer]

    def __bool__(self) -> bool:
        return self.approved


class ApprovalRequest(msgspec.Struct, frozen=True):
    """What ``notify`` passes on to one person."""

    person: str
    question: str
    link: str
    """A secret that answers once, in this person's name. Empty unless ``FF_PUBLIC_URL`` is set."""
    reminder: int
    """0 when the person is first asked, then 1, 2 and so on."""

    def __repr__(self) -> str:
        return f"<ApprovalRequest to {self.person!r}: {self.question!r}, reminder {self.reminder}>"


class OpenApproval(msgspec.Struct, frozen=True, kw_only=True):
    """An approval that waits for answers."""

    execution_id: str
    kind: str
    name: str
    waitpoint_id: str
    """Stands in for the name, to answer this very question and no other of that name."""
    question: str
    of: list[str]
    """Who is asked by now, those of an escalation included."""
    quorum: int
    answers: list[Answer]
    missing: list[str]
    """Those of ``of`` who may answer and have not done so."""
    asked_at: datetime
    deadline: datetime | None
    schema: dict[str, Any]
    """The JSON Schema of an answer, to build a form from."""


def open_approval(info: QuestionInfo) -> OpenApproval:
    """An entry of the inbox, with its instants and its JSON decoded."""
    return OpenApproval(
        execution_id=info.execution_id,
        kind=info.execution_kind,
        name=info.name,
        waitpoint_id=info.waitpoint_id,
        question=info.question,
        of=list(info.of),
        quorum=info.quorum,
        answers=[Answer(answer.by, _parsed(answer.payload)) for answer in info.answers],
        missing=list(info.missing),
        asked_at=_instant(info.asked_at),
        deadline=None if info.deadline is None else _instant(info.deadline),
        schema=_parsed(info.payload_schema),
    )


async def open_approvals(
    execute: Callable[[ListQuestionsArgs], Awaitable[QuestionsPage]], of: str | None
) -> AsyncIterator[OpenApproval]:
    """All open approvals, or those that wait for one person, page by page."""
    cursor = None
    while True:
        page = await execute(ListQuestionsArgs(of=of, approvals_only=True, cursor=cursor))
        for info in page.questions:
            yield open_approval(info)
        if (cursor := page.next_cursor) is None:
            return


def _parsed(text: str) -> Any:
    """One entry that another client has written badly must not close the inbox for everybody."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return {}


def _instant(at_ms: int) -> datetime:
    try:
        return datetime.fromtimestamp(at_ms / 1_000, UTC)
    except (OverflowError, ValueError):
        return datetime.max.replace(tzinfo=UTC)
