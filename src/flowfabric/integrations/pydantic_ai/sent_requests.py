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
    UsageLimitExceeded,
    UserError,
)

lazy from flowfabric.task.integration import PaidCall


async def count_answer(paid: PaidCall, failed_attempts: Sequence[dict[str, Any]]) -> None:
    """Count the request that was answered, and those that a ``FallbackModel`` has made before it."""
    paid.has_sent(1 + len(failed_attempts))
    # An attempt has its error only as text.
    refused = (one for one in failed_attempts if ": status_code: 429," in (one.get("error") or ""))
    await _hold(paid, [attempt.get("retry_after") for attempt in refused])


async def count_failure(paid: PaidCall, error: BaseException) -> None:
    """Count the requests of a call that has raised an exception."""
    failures = error.exceptions if isinstance(error, FallbackExceptionGroup) else (error,)
    paid.has_sent(sum(1 + _sdk_retries(failure) for failure in failures if not is_unsent(failure)))
    refusals = (failure for failure in failures if isinstance(failure, ModelHTTPError))
    await _hold(
        paid, [one.retry_after for one in refusals if one.status_code == HTTPStatus.TOO_MANY_REQUESTS]
    )


def is_unsent(error: BaseException) -> bool:
    """Return whether an error means that the request has never left."""
    if isinstance(error, ModelConnectionError):
        return error.phase in ("pool", "connect")
    return isinstance(error, (UserError, UsageLimitExceeded, ConnectionRefusedError))


async def _hold(paid: PaidCall, delays_s: list[float | None]) -> None:
    # An HTTP client has held the budgets when the response arrived, which may have been in an earlier run.
    if (delay_s := max(filter(None, delays_s), default=0)) and not paid.has_inner_requests:
        await paid.hold_budgets(str(delay_s))


def _sdk_retries(error: BaseException) -> int:
    """Return how often an SDK such as OpenAI's or Anthropic's had sent the failed request before."""
    cause: Any = error.__cause__
    with suppress(Exception):  # The cause is a third party's exception, or None.
        return max(int(cause.request.headers["x-stainless-retry-count"]), 0)
    return 0
