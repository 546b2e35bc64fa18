"""Reading the requested pause and permanent errors from a server's refusal.

A refusal is a response, or an exception that has one. Both come from third-party code, so any error in
reading them is ignored. A body counts only if it has been read.
"""

import math
from contextlib import suppress
from datetime import UTC
from typing import Any, Final
lazy import json
lazy from email.utils import parsedate_to_datetime

SHOULD_RETRY: Final = "x-should-retry"
RETRY_LATER: Final = "flowfabric-retry-later"
"""The header beside an ``x-should-retry: false`` that we have added to stop only an SDK's own retries."""
TOO_LARGE: Final = "Request too large for "
"""The start of OpenAI's message for a request above the rate limit itself. Its code is that of any 429."""

_QUOTA_CODES: Final = (
    "insufficient_quota",
    "billing_hard_limit_reached",
    "credit_balance_exhausted",
    "organization_spend_limit_exceeded",
    "organization_usage_limit_exceeded",
    "project_spend_limit_exceeded",
    "usage_limit_reached",
    "billing_error",
    "enforced_spend_limit_reached",
)
"""The codes with which OpenAI and Anthropic say that an account's quota or credit is exhausted."""


def requested_pause_ms(refusal: Any, now_ms: float) -> float | None:
    """Return the pause that a refusal asks for, or None if it names none.

    The sources are ``retry-after-ms``, ``Retry-After``, Gemini's ``RetryInfo`` and Pydantic AI's
    ``retry_after``, in this order.
    """
    headers = _headers_of(refusal)
    with suppress(KeyError, ValueError):
        if 0 <= (pause_ms := float(headers["retry-after-ms"])) < math.inf:
            return pause_ms
    texts = [headers.get("retry-after", "")]
    texts += [str(info.get("retryDelay")).removesuffix("s") for info in _details_of(refusal, "RetryInfo")]
    if any(cls.__module__.startswith("pydantic_ai.") for cls in type(refusal).__mro__):
        texts.append(str(getattr(refusal, "retry_after", None)))
    return next((pause for text in texts if (pause := retry_after_ms(text, now_ms)) is not None), None)


def is_permanent(refusal: Any) -> bool:
    """Return whether a refusal reports an exhausted quota or too large a request, or forbids a retry."""
    headers = _headers_of(refusal)
    if headers.get(SHOULD_RETRY) == "false" and RETRY_LATER not in headers:
        return True
    error = _error_of(refusal)
    if str(error.get("message")).startswith(TOO_LARGE):
        return True
    codes = error.get("code"), error.get("type"), _as_object(error.get("details")).get("error_code")
    # Gemini reports the quotas of a minute and of a day alike, apart from their ids.
    return any(code in _QUOTA_CODES for code in codes) or any(
        "PerDay" in str(violation.get("quotaId"))
        for failure in _details_of(refusal, "QuotaFailure")
        for violation in _objects_in(failure.get("violations"))
    )


def retry_after_ms(text: str, now_ms: float) -> float | None:
    """Return the delay that seconds or an HTTP date stand for, or None for any other text."""
    with suppress(ValueError):
        return seconds * 1_000 if 0 <= (seconds := float(text)) < math.inf else None
    with suppress(ValueError, OverflowError):
        moment = parsedate_to_datetime(text)
        return max(0, moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1_000 - now_ms)
    return None


def _response_of(refusal: Any) -> Any:
    return refusal.response if isinstance(refusal, BaseException) else refusal  # type: ignore[attr-defined]


def _headers_of(refusal: Any) -> dict[str, str]:
    with suppress(Exception):
        return {name.lower(): str(value) for name, value in _response_of(refusal).headers.items()}
    return {}


def _error_of(refusal: Any) -> dict[str, Any]:
    """Return the member ``error`` of a refusal's JSON body."""
    with suppress(Exception):
        # The public `content` of a response may read from the network. With aiohttp, whose responses keep
        # their body elsewhere, Google's SDK has it in the exception's `details`.
        content = vars(_response_of(refusal)).get("_content")
        body = json.loads(content) if type(content) is bytes else vars(refusal).get("details")
        return _as_object(_as_object(body[0] if type(body) is list else body).get("error"))
    return {}


def _details_of(refusal: Any, kind: str) -> list[dict[str, Any]]:
    """Return the details of one kind in the error of a Google API."""
    details = _objects_in(_error_of(refusal).get("details"))
    return [detail for detail in details if str(detail.get("@type")).endswith(f"google.rpc.{kind}")]


def _as_object(value: Any) -> dict[str, Any]:
    return value if type(value) is dict else {}


def _objects_in(value: Any) -> list[dict[str, Any]]:
    return [_as_object(member) for member in value] if type(value) is list else []
