"""Numbers, times, states and payloads in words. All of it is plain text, which the templates escape."""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import datetime
from typing import Final, NamedTuple, Protocol
from zoneinfo import ZoneInfo

import msgspec

from flowfabric.contracts.counts import CappedCount

PAYLOAD_CHARS_MAX: Final = 16_000
SUMMARY_CHARS_MAX: Final = 160
SPANS: Final = {
    "15m": "15 minutes",
    "1h": "hour",
    "6h": "6 hours",
    "24h": "24 hours",
    "7d": "7 days",
    "30d": "30 days",
}
_UNITS: Final = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s"))
_JSON_TOKEN: Final = re.compile(r'("(?:[^"\\]|\\.)*")|[{}\[\]"]|([:,])\s*')


class Look(NamedTuple):
    """How a state is shown: a word, a shape, and a colour only where somebody should look."""

    word: str
    shape: str
    tone: str = ""


STATES: Final = {
    "failed": Look("failed", "cross", "bad"),
    "expired": Look("expired", "cross", "bad"),
    "suspended": Look("suspended", "bars", "ask"),
    "active": Look("running", "ring", "run"),
    "retrying": Look("retrying", "clock"),
    "waiting": Look("waiting", "ring"),
    "rate_limited": Look("rate limited", "clock"),
    "delayed": Look("delayed", "clock"),
    "waiting_children": Look("waiting for others", "ring"),
    "cancelled": Look("cancelled", "dash"),
    "skipped": Look("skipped", "dash"),
    "completed": Look("completed", "tick"),
}
"""In the order in which they deserve attention."""


class Counted(Protocol):
    """A count that may have stopped early."""

    @property
    def count(self) -> int:
        """At least so many."""

    @property
    def exact(self) -> bool:
        """Whether these are all."""


def look(state: str) -> Look:
    """How the state of an execution, a flow or a bulk action is shown."""
    like = {"running": "active", "open": "active", "done": "completed"}.get(state, state)
    return STATES.get(like) or Look(state.replace("_", " "), "dash")


def total(counts: Iterable[Counted]) -> CappedCount:
    """The sum, which is exact if all of its parts are."""
    parts = list(counts)
    return CappedCount(count=sum(part.count for part in parts), exact=all(part.exact for part in parts))


def number(value: int | Counted, noun: str = "") -> str:
    """A number, and what it counts.

    >>> number(1, "worker"), number(CappedCount(count=10_000, exact=False), "execution")
    ('1 worker', '10,000+ executions')
    """
    text = f"{value:,}" if isinstance(value, int) else f"{value.count:,}{'' if value.exact else '+'}"
    return f"{text} {noun}{'' if text == '1' else 's'}" if noun else text


def amounts(spent: dict[str, int]) -> str:
    """What was spent, in all dimensions."""
    return ", ".join(f"{amount:,} {dimension}" for dimension, amount in spent.items())


def duration(length_ms: int) -> str:
    """A length of time in the largest unit of which it has two.

    >>> duration(90), duration(1_500), duration(90_000), duration(7_300_000)
    ('90 ms', '1.5 s', '90 s', '2 h')
    """
    if length_ms < 1_000:  # noqa: PLR2004 - a second
        return f"{max(0, length_ms)} ms"
    return f"{length_ms / 1_000:.1f} s" if length_ms < 10_000 else _whole_units(length_ms)  # noqa: PLR2004 - ten


def relative(at: int, now: int) -> str:
    """How far an instant is from now. ``page.js`` keeps these words up to date."""
    length = _whole_units(abs(at - now))
    return "now" if length == "0 s" else f"in {length}" if at > now else f"{length} ago"


def wall_time(at: int, zone: str) -> str:
    """An instant as a clock in that zone shows it."""
    return datetime.fromtimestamp(at / 1_000, ZoneInfo(zone)).strftime("%a %d %b %Y, %H:%M:%S %Z")


def span(since: str) -> str:
    """A ``since`` of an address in words."""
    return f"in the last {SPANS[since]}" if since in SPANS else f"since {since}"


def payload(data: bytes, chars_max: int = PAYLOAD_CHARS_MAX) -> str:
    """JSON indented, other text as it is, and of other bytes only their number."""
    try:
        text = data.decode()
        if len(text) <= chars_max:
            text = msgspec.json.format(text)
    except UnicodeDecodeError:
        return f"{len(data):,} bytes of binary data"
    except (msgspec.DecodeError, RecursionError):
        text = data.decode()
    return text if len(text) <= chars_max else f"{text[:chars_max]}\n… {len(data):,} bytes in total"


def summary(preview: str | None) -> str:
    """JSON, which may be cut off anywhere, as one line without its punctuation.

    >>> summary('{"order":7,"to":"a, b","note":"cut of')
    'order 7 · to a, b · note cut of'
    """

    def plain(token: re.Match[str]) -> str:
        try:
            return (
                msgspec.json.decode(token[1], type=str)
                if token[1]
                else {":": " ", ",": " · "}.get(token[2], "")
            )
        except msgspec.DecodeError:
            return token[1]

    text = "" if preview in (None, "null") else _JSON_TOKEN.sub(plain, str(preview)[: 3 * SUMMARY_CHARS_MAX])
    return text if len(text) <= SUMMARY_CHARS_MAX else text[:SUMMARY_CHARS_MAX] + "…"


def remarks(answer: str) -> str:
    """What an answer to an approval says besides yes or no."""
    fields = msgspec.json.decode(answer, type=dict[str, object])
    return " · ".join(
        f"“{value}”" if name == "comment" else f"{name} {value}"
        for name, value in fields.items()
        if name != "approved" and value not in ("", None)
    )


def _whole_units(length_ms: int) -> str:
    size, unit = next((pair for pair in _UNITS if length_ms >= 2 * pair[0]), _UNITS[-1])
    return f"{length_ms // size} {unit}"
