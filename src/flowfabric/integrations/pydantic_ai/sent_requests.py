"""Counting the requests of a model's call, and holding its budgets after a 429.

An ``http_client`` inside the call sees each request itself. Without one, Pydantic AI's errors and its list of
failed attempts are the only record, and an SDK's own retries show only if the last one fails too.

The model calls of ``FileUnderstanding``, ``ImageGeneration`` and ``XSearch`` count too, as do the tokens of
Anthropic's advisor tool and of responses that a ``FallbackModel`` rejects. An MCP server's sampling requests
do not count, and ``ImageGeneration`` reports no usage if it calls an image model directly.
"""

from collections.abc import Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any

from pydantic_ai.exceptions import (
    FallbackExceptionGroup,
    ModelConnectionError,
    ModelHTTPError,
    ModelQuotaExceededError,
    ModelRateLimitError,
    UsageLimitExceeded,
    UserError,
)

from flowfabric.task.calls.backoff import hint_ms, is_permanent_error
from flowfabric.util.retry_after import TOO_LARGE
lazy from flowfabric.task.integration import PaidCall


async def count_answer(paid: PaidCall, failed_attempts: Sequence[dict[str, Any]]) -> None:
    """Count the request that was answered, and those that a ``FallbackModel`` has made before it."""
    paid.has_sent(1 + len(failed_attempts))
    # An attempt has its error only as text.
    refused = [one for one in failed_attempts if ": status_code: 429," in (one.get("error") or "")]
    pauses_ms = [(attempt.get("retry_after") or 0) * 1_000 for attempt in refused]
    if pauses_ms and not paid.has_inner_requests:
        signs = ModelQuotaExceededError.__name__, TOO_LARGE  # That text has the class and the message.
        is_permanent = all(any(sign in attempt["error"] for sign in signs) for attempt in refused)
        await paid.hold_budgets(max(pauses_ms), is_permanent=is_permanent)


async def count_failure(paid: PaidCall, error: BaseException) -> None:
    """Count the requests of a call that has raised an exception."""
    failures = error.exceptions if isinstance(error, FallbackExceptionGroup) else (error,)
    paid.has_sent(sum(1 + _sdk_retries(failure) for failure in failures if not is_unsent(failure)))
    refusals = [failure for failure in failures if _is_too_many(failure)]
    # An HTTP client has held the budgets when the response arrived, and has sent the request again.
    if not refusals or paid.has_inner_requests:
        return
    now = await paid.now()
    pause_ms = max(hint_ms(refusal, now) or 0 for refusal in refusals)
    is_permanent = all(
        isinstance(one, ModelQuotaExceededError) or is_permanent_error(one) for one in refusals
    )
    if await paid.hold_budgets(pause_ms, is_permanent=is_permanent) and not is_permanent:
        paid.try_again_after(pause_ms)


def is_unsent(error: BaseException) -> bool:
    """Return whether an error means that the request has never left."""
    if isinstance(error, ModelConnectionError):
        return error.phase in ("pool", "connect")
    return isinstance(error, (UserError, UsageLimitExceeded, ConnectionRefusedError))


def _is_too_many(error: BaseException) -> bool:
    has_status = isinstance(error, ModelHTTPError) and error.status_code == HTTPStatus.TOO_MANY_REQUESTS
    return has_status or isinstance(error, ModelRateLimitError)


def _sdk_retries(error: BaseException) -> int:
    """Return how often an SDK such as OpenAI's or Anthropic's had sent the failed request before."""
    cause: Any = error.__cause__
    with suppress(Exception):  # The cause is a third party's exception, or None.
        return max(int(cause.request.headers["x-stainless-retry-count"]), 0)
    return 0
