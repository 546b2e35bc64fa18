"""What an error says about the next try: a delay, through ``Retry(after=...)`` or a response, or to stop."""

import math
from datetime import datetime, timedelta
from typing import Final

from flowfabric.contracts.limits import BUDGET_HOLD_MS_MAX
from flowfabric.handlers.exceptions import Retry, is_marked_final
from flowfabric.task.journal.failures import leaves
from flowfabric.task.stored_errors.placeholders import inspecting
from flowfabric.util.retry_after import is_permanent, requested_pause_ms

HINT_MS_MAX: Final = 30 * 24 * 3_600_000
"""The longest retry delay that an error may request."""
FREE_MS: Final = 3_600_000
"""For this long after a request's first refusal, a 429 that holds a budget uses no retry."""
BRIEF_PAUSE_MS: Final = 1_000
"""The pause after a 429 that names none."""
QUICK_TRIES: Final = 5
SPACING_MS_MAX: Final = 60_000


def timed_retry(error: BaseException) -> Retry | None:
    """Return the first ``Retry`` with an ``after`` value in an exception or exception group, if any."""
    return next((leaf for leaf in leaves(error) if isinstance(leaf, Retry) and leaf.after is not None), None)


def wait_ms_of(retry: Retry, now: int) -> int:
    """Return the delay that a ``Retry`` requests, in milliseconds."""
    # A subclass may set `after` itself. The plain numbers serve if the journal has changed its type.
    match retry.after:
        case datetime() as moment:
            return bounded(moment.timestamp() * 1_000 - now)
        case timedelta() as span:
            return bounded(span.total_seconds() * 1_000)
        case int() | float() as seconds if not math.isnan(seconds):
            return bounded(seconds * 1_000)
    return bounded(retry.delay_ms or 0 if retry.instant_ms is None else retry.instant_ms - now)


def hint_ms(error: BaseException, now: int) -> int | None:
    """Return the retry delay that an error or its direct cause requests, or None if there is none."""
    if retry := timed_retry(error):
        return wait_ms_of(retry, now)
    with inspecting():
        pauses = [requested_pause_ms(source, now) for source in (error, error.__cause__)]
    return next((bounded(pause_ms) for pause_ms in pauses if pause_ms is not None), None)


def is_permanent_error(error: BaseException) -> bool:
    """Return whether an integration, or the response of an error or its direct cause, rules out a retry."""
    if is_marked_final(error):
        return True
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_permanent_error, error.exceptions))
    with inspecting():
        return not isinstance(error, Retry) and (is_permanent(error) or is_permanent(error.__cause__))


def spaced_ms(pause_ms: float | None, refusals: int) -> int:
    """Return the wait after a 429 that uses no retry, given the number of the request's earlier refusals.

    After ``QUICK_TRIES`` the wait grows, so that an hour of them adds under 70 tries to the journal.
    """
    least_ms = 0 if refusals < QUICK_TRIES else min(BRIEF_PAUSE_MS << refusals - QUICK_TRIES, SPACING_MS_MAX)
    return bounded(max(pause_ms or BRIEF_PAUSE_MS, least_ms))


def leaves_half(resend_at: int, refused_since: int, deadline_at: int | None) -> bool:
    """Return whether a free resend leaves a fallback half of the time since the request's first refusal."""
    return deadline_at is None or resend_at <= (refused_since + deadline_at) // 2


def fits_pause(wait_ms: int, now: int, deadline_at: int | None) -> bool:
    """Return whether a request waits this long after a 429, rather than leave its caller the choice."""
    return wait_ms <= BUDGET_HOLD_MS_MAX and (deadline_at is None or now + wait_ms < deadline_at)


def bounded(wait_ms: float) -> int:
    """Return a requested delay in whole milliseconds, from 0 to ``HINT_MS_MAX``."""
    return round(min(max(wait_ms, 0), HINT_MS_MAX))
