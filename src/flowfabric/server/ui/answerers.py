"""In whose name a reader may answer a question, so that its card offers no answer that would fail."""

from typing import NamedTuple

from flowfabric.contracts.questions import QuestionInfo
from flowfabric.server.auth import ANYONE, Principal
from flowfabric.server.permissions import may_answer_for_others


class Answerers(NamedTuple):
    """How a card identifies the person who answers."""

    others: tuple[str, ...] = ()
    """The approvers among whom an operator must choose."""
    asks_name: bool = False
    is_name_optional: bool = False


def answerers(question: QuestionInfo, principal: Principal) -> Answerers | None:
    """Return the ways in which a principal with the role ``signal`` may answer, or None if there is none."""
    people = tuple(person for person in question.of if person not in question.revoked)
    if question.of and principal.name not in people:
        return Answerers(others=people) if people and may_answer_for_others(principal) else None
    if principal == ANYONE and question.quorum and not question.of:
        # Several anonymous answers would count as those of one person.
        return Answerers(asks_name=True, is_name_optional=question.quorum == 1)
    return None if principal.name in question.revoked else Answerers()
