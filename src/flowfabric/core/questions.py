"""Determines which people may answer a question at a given time.

Escalations and deadlines are computed from the current time, so they need no timer to take effect.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.states import WaitpointState
from flowfabric.core.records import DiscardedVote, Question, Waitpoint
from flowfabric.util.json_text import exact_text, parse_exact

DISCARDED_MAX: Final = 100
"""The number of discarded votes that a question keeps. Earlier ones remain among the run's signals."""
REASON_CHARS_MAX: Final = 300


def is_approval(waitpoint: Waitpoint) -> bool:
    """Return whether the waitpoint is an approval, which counts votes instead of evaluating a condition."""
    return waitpoint.question is not None and waitpoint.question.terms is not None


def open_question(waitpoint: Waitpoint) -> Question | None:
    """Return the waitpoint's question if it is still unanswered.

    Return None if the waitpoint has no question, is closed, or has already buffered an answer.
    """
    question = waitpoint.question
    if question is None or waitpoint.state == WaitpointState.CLOSED:
        return None
    return None if any(signal.signal_name == question.name for signal in waitpoint.buffered) else question


def is_overdue(question: Question, now: int) -> bool:
    """Return whether the question's deadline has passed."""
    return question.deadline is not None and question.deadline <= now


def people_asked(question: Question, now: int) -> tuple[str, ...]:
    """Return the named approvers at time ``now``, in order, including any added by escalation."""
    terms = question.terms
    if terms is None:
        return ()
    is_escalated = terms.escalate_after_ms is not None and question.asked_at + terms.escalate_after_ms <= now
    return tuple(dict.fromkeys((*terms.of, *terms.escalate_to) if is_escalated else terms.of))


def is_for_anybody(question: Question) -> bool:
    """Return whether anyone may answer the question, rather than only named people."""
    return question.terms is None or not question.terms.of


def may_answer(question: Question, person: str, now: int) -> bool:
    """Return whether an answer from this person would count."""
    if not person.strip() or person in question.revoked:
        return False
    return is_for_anybody(question) or person in people_asked(question, now)


def waits_for(question: Question, person: str, now: int) -> bool:
    """Return whether this person may answer and has not yet done so."""
    return may_answer(question, person, now) and all(vote.by != person for vote in question.votes)


def people_missing(question: Question, now: int) -> tuple[str, ...]:
    """Return the named approvers who have not yet answered."""
    return tuple(person for person in people_asked(question, now) if waits_for(question, person, now))


def is_decided(question: Question) -> bool:
    """Return whether the approval has been refused or has reached its quorum."""
    assert question.terms is not None
    return len(question.votes) >= question.terms.quorum or not all(vote.approved for vote in question.votes)


def without_votes(question: Question, cause: str, reasons: Mapping[str, str]) -> Question:
    """Return the question without the votes of the people in ``reasons``, which it keeps as discarded."""
    discarded = [
        DiscardedVote(vote, cause, reasons[vote.by][:REASON_CHARS_MAX])
        for vote in question.votes
        if vote.by in reasons
    ]
    return replace(
        question,
        votes=tuple(vote for vote in question.votes if vote.by not in reasons),
        discarded=(*question.discarded, *discarded)[-DISCARDED_MAX:],
    )


def refusal_schema(schema: str) -> str:
    """Return the schema of an approval's answer as it applies to a refusal, which needs no other field."""
    with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):
        root = parse_exact(schema)
        top = root["$defs"][root["$ref"].rpartition("/")[2]] if "$ref" in root else root
        del top["required"]
        return exact_text(root)
    return schema


def is_same_json(first: str | bytes, second: str | bytes) -> bool:
    """Return whether two JSON texts have the same value. All digits count, and ``true`` is not ``1``.

    >>> is_same_json('{"a": [1]}', '{"a":[1.0]}'), is_same_json("[true]", "[1]")
    (True, False)

    Raises:
        ValueError, RecursionError: a text is not JSON.
    """
    try:
        return _is_same(json.loads(first, parse_float=Decimal), json.loads(second, parse_float=Decimal))
    except ArithmeticError:  # An exponent is too large even for a Decimal.
        return first == second


def _is_same(first: object, second: object) -> bool:
    if isinstance(first, dict) and isinstance(second, dict):
        return first.keys() == second.keys() and all(_is_same(first[key], second[key]) for key in first)
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(_is_same, first, second, strict=True))
    return first == second and isinstance(first, bool) is isinstance(second, bool)
