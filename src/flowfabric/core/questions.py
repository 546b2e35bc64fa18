"""Who has a say in a question at a given instant. Escalations and deadlines need no timer to take effect."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric.contracts.states import WaitpointState

if TYPE_CHECKING:
    from flowfabric.core.records import Question, Waitpoint


def is_approval(waitpoint: Waitpoint) -> bool:
    """Whether the waitpoint counts the answers of people, instead of passing signals to a condition."""
    return waitpoint.question is not None and waitpoint.question.terms is not None


def open_question(waitpoint: Waitpoint) -> Question | None:
    """What the waitpoint asks, unless it is closed or already holds the answer for its handler."""
    question = waitpoint.question
    if question is None or waitpoint.state == WaitpointState.CLOSED:
        return None
    return None if any(signal.signal_name == question.name for signal in waitpoint.buffered) else question


def is_overdue(question: Question, now: int) -> bool:
    """Whether its deadline has passed."""
    return question.deadline is not None and question.deadline <= now


def people_asked(question: Question, now: int) -> tuple[str, ...]:
    """Who is asked by name, in the order in which they were named."""
    terms = question.terms
    if terms is None:
        return ()
    is_escalated = terms.escalate_after_ms is not None and question.asked_at + terms.escalate_after_ms <= now
    return tuple(dict.fromkeys((*terms.of, *terms.escalate_to) if is_escalated else terms.of))


def is_for_anybody(question: Question) -> bool:
    """Whether people may answer who are not asked by name."""
    return question.terms is None or not question.terms.of


def may_answer(question: Question, person: str, now: int) -> bool:
    """Whether an answer of this person would count."""
    if not person.strip() or person in question.revoked:
        return False
    return is_for_anybody(question) or person in people_asked(question, now)


def waits_for(question: Question, person: str, now: int) -> bool:
    """Whether this person may answer and has not done so."""
    return may_answer(question, person, now) and all(vote.by != person for vote in question.votes)


def people_missing(question: Question, now: int) -> tuple[str, ...]:
    """Who is asked by name and has not answered."""
    return tuple(person for person in people_asked(question, now) if waits_for(question, person, now))


def is_decided(question: Question) -> bool:
    """Whether somebody has refused the approval, or enough people have approved."""
    assert question.terms is not None
    return len(question.votes) >= question.terms.quorum or not all(vote.approved for vote in question.votes)


def in_words(question: Question, now: int) -> str:
    """What is waited for, as a part of a sentence."""
    text = f" ({question.text})" if question.text else ""
    if question.terms is None:
        return f"an answer to {question.name!r}{text}"
    missing = ", ".join(people_missing(question, now))
    count = f"{len(question.votes)} of {question.terms.quorum} given"
    return f"the approval {question.name!r}{text}: {count}" + (
        f", no answer from {missing}" if missing else ""
    )
