"""Whether and when a refused request is sent again.

The decision depends on the clock, the run's deadline and its budgets. So the request's step makes it, and
stores it with its failure, where a re-run finds it.
"""

import zlib
from http import HTTPStatus
from typing import Any, Final

import msgspec

from flowfabric.task.calls.backoff import FREE_MS, QUICK_TRIES, bounded, fits_pause, leaves_half, spaced_ms
from flowfabric.util.retry_after import is_permanent, requested_pause_ms, retry_after_ms

RESENT_STATUSES: Final = (429, 503)
RESENDS_MAX: Final = QUICK_TRIES
_ATTRIBUTE: Final = "flowfabric_resend"


class Resend(msgspec.Struct, frozen=True):
    """The decision about one refusal.

    Attributes:
        refused_at: the time of the refusal.
        wait_ms: the wait before the request is sent again, or None if the caller gets the response.
        is_free: whether the resend does not count towards ``RESENDS_MAX``.
        stops_sdk: whether an SDK must not retry either. It would wait on the worker, and then start the
            resends again.
    """

    refused_at: int
    wait_ms: int | None = None
    is_free: bool = False
    stops_sdk: bool = False

    def attach_to(self, error: Exception) -> None:
        """Store the decision in a step's exception."""
        vars(error)[_ATTRIBUTE] = zlib.compress(msgspec.msgpack.encode(self))


def resend_in(error: Exception) -> Resend | None:
    """Return the decision in a live or rebuilt exception, if it has one."""
    packed = vars(error).get(_ATTRIBUTE)
    return msgspec.msgpack.decode(zlib.decompress(packed), type=Resend) if type(packed) is bytes else None


def decide(
    response: Any, earlier: list[Resend], now: int, deadline_at: int | None, *, has_held: bool
) -> Resend:
    """Decide about a response with one of ``RESENT_STATUSES``, given the request's earlier resends."""
    if is_permanent(response):
        return Resend(now, stops_sdk=True)
    pause_ms = requested_pause_ms(response, now)
    since, wait_ms = earlier[0].refused_at if earlier else now, spaced_ms(pause_ms, len(earlier))
    is_late = has_held and not leaves_half(now + wait_ms, since, deadline_at)
    is_free = has_held and now - since < FREE_MS and not is_late
    if not is_free:
        # Near the deadline the free resends count too, or five more would use up the other half.
        if pause_ms is None or _is_exhausted(earlier) or (is_late and len(earlier) >= RESENDS_MAX):
            return Resend(now, stops_sdk=has_held or pause_ms is not None)
        wait_ms = bounded(pause_ms)
    if response.status_code == HTTPStatus.TOO_MANY_REQUESTS:
        fits = fits_pause(wait_ms, now, deadline_at)
    else:  # A server that is down for maintenance is worth any wait that the run has time for.
        fits = deadline_at is None or now + wait_ms < deadline_at
    return Resend(now, wait_ms, is_free) if fits else Resend(now, stops_sdk=True)


def decide_as_recorded(response: Any, earlier: list[Resend], now: int) -> Resend:
    """Repeat the decision of a release up to 0.3.0, which stored none and followed any ``Retry-After``."""
    if (pause_ms := retry_after_ms(response.headers["retry-after"], now)) is None:
        return Resend(now)
    return Resend(now, stops_sdk=True) if _is_exhausted(earlier) else Resend(now, bounded(pause_ms))


def _is_exhausted(earlier: list[Resend]) -> bool:
    return sum(not resend.is_free for resend in earlier) >= RESENDS_MAX
