"""The words for an execution's position in a queue."""

from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.explain.facts import Facts, counted


def behind_words(facts: Facts) -> str:
    """Return a phrase such as "behind 3 other runs", or an empty string if no execution is ahead."""
    position = facts.position
    if position is None or not position.ahead:
        return ""
    runs = counted(position.ahead, "other run")
    return f"behind {'' if position.is_all else 'at least '}{runs}{tenant_words(facts)}"


def tenant_words(facts: Facts) -> str:
    """Return the words that restrict a position to the execution's tenant, if it has one."""
    return " of its tenant" if TENANT_TAG in facts.execution.tags else ""


def position_sentence(facts: Facts) -> str:
    """Return the sentence that gives an execution's position and names its queue."""
    assert facts.position is not None
    place = behind_words(facts) or f"the first run{tenant_words(facts)}"
    return f"In the {facts.position.line}'s queue, it is {place}."
