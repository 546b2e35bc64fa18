"""Submissions in a test's transaction, which never commits, so that their runs are never found."""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from flowfabric.errors import ExecutionNotFound


class Uncommitted(NamedTuple):
    """The run ids and idempotency keys that were submitted in one test's transaction."""

    names: set[str]
    is_open: Callable[[], bool]
    advice: str


uncommitted: Final[dict[object, Uncommitted]] = {}
"""The submissions by transaction. Integrations add to it, and only in tests."""


def advice_for(name: str) -> str | None:
    """Return the advice for a run id or a key whose submission is in a test's open transaction."""
    for transaction, submissions in list(uncommitted.items()):
        if not submissions.is_open():
            uncommitted.pop(transaction, None)
        elif name in submissions.names:
            return submissions.advice
    return None


async def explained[T](answer: Awaitable[T]) -> T:
    """Await a command's answer. If its run is missing because of such a transaction, say so."""
    try:
        return await answer
    except ExecutionNotFound as error:
        if advice := advice_for(
            error.details.get("execution_id") or error.details.get("idempotency_key", "")
        ):
            error.message, error.args = advice, (advice,)
        raise
