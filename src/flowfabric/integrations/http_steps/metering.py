"""Reporting the token usage of a 2xx response to the meter.

Fetching a stored answer counts no tokens, unless it is that of a batch or a background request; Vertex AI's
batches report none. A GET of anything else counts its reported usage only if the client has ``reserve``.
An answer without usage counts an estimate, or its reservation if that is more. An error has no estimate.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from flowfabric.integrations.http_steps.formats import Answer
from flowfabric.task.integration import REQUESTS, Integration, PaidCall

Usage = Callable[[], Mapping[str, int] | None]

SAFE_METHODS: Final = ("GET", "HEAD", "OPTIONS")
_REMEDY: Final = "Give http_client a reserve=."


def reservation_for(run: Integration, request: Any, reserve: dict[str, int]) -> dict[str, int]:
    """Return the amounts to reserve for a request. Fetching an answer that was paid for is only a request."""
    is_fetch = request.method in SAFE_METHODS and any(map(run.has_counted, request.url.path.split("/")[-2:]))
    return {name: 0 if is_fetch and name != REQUESTS else amount for name, amount in reserve.items()}


def count_answer(paid: PaidCall, request: Any, answer: Answer, usage: Usage | None) -> None:
    """Count a response. Fetching a stored answer adds only the usage that has not counted yet.

    Args:
        paid: the request's meter.
        request: the request.
        answer: what the body says about itself.
        usage: the client's own way to read the amounts, which replaces the tokens of ``answer``.
    """
    names_answer = f"/{answer.answer_id}/" in f"{request.url.path.replace(':', '/')}/"
    is_fetch = answer.answer_id is not None and (request.method in SAFE_METHODS or names_answer)
    if is_fetch or (answer.tokens == 0 and request.method not in SAFE_METHODS):
        paid.was_free()

    if answer.is_pending:
        is_known = True  # A later fetch reports the usage.
    elif usage is not None:
        is_known = paid.count(usage)
    elif (tokens := answer.tokens) is not None or (
        # A client that reserves takes every request for paid, so a stated usage replaces the reservation.
        paid.reserves_tokens and (tokens := answer.stated_tokens) is not None
    ):
        counted = {"tokens": tokens}
        is_known = paid.count(lambda: counted)
    else:
        is_known = False
        if at_least := max(answer.partial_tokens, 0 if is_fetch else answer.estimated_tokens):
            paid.cost_at_least(tokens=at_least)
    if answer.is_paid and not (is_known or is_fetch):
        paid.lacks_usage(_REMEDY)

    is_deferred = answer.is_pending or answer.is_background
    if answer.answer_id is not None and (is_fetch or is_deferred):
        paid.count_once(answer.answer_id, is_fetch=is_fetch, may_be_new=is_deferred)
