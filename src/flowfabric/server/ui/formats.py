"""Template filters for numbers, times, states and payloads. They return plain text, which Jinja escapes."""

import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, Protocol

import msgspec

from flowfabric.contracts.counts import CappedCount
from flowfabric.contracts.schedules import ScheduleTiming
from flowfabric.core.instants import moment_of, shown_duration
from flowfabric.core.payloads.coded_payloads import describe
from flowfabric.util.json_text import exact_text, indented, parse_exact

PAYLOAD_CHARS_MAX: Final = 16_000
SUMMARY_CHARS_MAX: Final = 160
SENTENCE_ENDS: Final = (".", "?", "!", "…", "\u3002", "\uff1f", "\uff01")
SPANS: Final = {
    "15m": "15 minutes",
    "1h": "hour",
    "6h": "6 hours",
    "24h": "24 hours",
    "7d": "7 days",
    "30d": "30 days",
}
_FIELD_WORDS: Final = {"kind": "handler", "executions": "runs", "open": "unfinished"}
_JSON_TOKEN: Final = re.compile(r'("(?:[^"\\]|\\.)*")|([:,])\s*|(\[\]|\{\})|[{}\[\]"]')
_JSON_START: Final = re.compile(r'\s*(?:["{\[]|null\Z)')
_UUID: Final = "[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_MENTION: Final = re.compile(rf"(\{{fp:\d+\}}:{_UUID})|(?<=flow )({_UUID})")


class Look(NamedTuple):
    """How a state is displayed: a label, an icon, and a colour only if the state needs attention."""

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
"""The display style of each state, most urgent first."""


class Counted(Protocol):
    """A count that may have been capped."""

    @property
    def count(self) -> int:
        """The count, which is only a lower bound unless ``exact`` is true."""

    @property
    def exact(self) -> bool:
        """Whether the count is complete."""


def look(state: str) -> Look:
    """Return the display style for the state or outcome of a run, a flow or a bulk action."""
    if state == "held_back":  # It is not in STATES, which also lists the values of the state filter.
        return Look("held back", "alert", "ask")
    like = {"running": "active", "open": "active", "done": "completed", "success": "completed"}
    return STATES.get(like.get(state, state)) or Look(state.replace("_", " "), "dash")


def field_word(name: str) -> str:
    """Return the words that people read for a field of a filter or of the operator log."""
    return _FIELD_WORDS.get(name, name.replace("_", " "))


def total(counts: Iterable[Counted]) -> CappedCount:
    """Return the sum of the counts. The sum is marked as exact only if every count is exact."""
    parts = list(counts)
    return CappedCount(count=sum(part.count for part in parts), exact=all(part.exact for part in parts))


def number(value: int | Counted, noun: str = "") -> str:
    """Format a count with thousands separators and an optional pluralised noun.

    >>> number(1, "worker"), number(CappedCount(count=10_000, exact=False), "run")
    ('1 worker', '10,000+ runs')
    """
    text = f"{value:,}" if isinstance(value, int) else f"{value.count:,}{'' if value.exact else '+'}"
    return f"{text} {noun}{'' if text == '1' else 's'}" if noun else text


def amounts(spent: dict[str, int]) -> str:
    """Format the amount spent in each dimension, separated by commas."""
    return ", ".join(f"{amount:,} {dimension}" for dimension, amount in spent.items())


def stressed(sentence: str, names: Sequence[str]) -> list[tuple[str, str]]:
    """Split an explanation into texts, each with the quoted name that follows it, without the quotes.

    A name that ends a sentence with its own punctuation gets no full stop.

    >>> stressed("Waiting for 'Ship it?'. Answer it.", ["Ship it?"])
    [('Waiting for ', 'Ship it?'), (' Answer it.', '')]
    """
    quoted = {repr(name): name for name in sorted(names, key=len, reverse=True)}
    parts = re.split(f"({'|'.join(map(re.escape, quoted))})", sentence) if quoted else [sentence]
    for index in range(1, len(parts), 2):
        if quoted[parts[index]].rstrip().endswith(SENTENCE_ENDS):
            parts[index + 1] = parts[index + 1].removeprefix(".")
    return list(zip(parts[::2], [*map(quoted.__getitem__, parts[1::2]), ""], strict=True))


def relative(at: int, now: int) -> str:
    """Format a time relative to ``now``. ``page.js`` uses the same wording when it refreshes the text."""
    length = shown_duration(abs(at - now), 1)
    return "now" if length.endswith("ms") else f"in {length}" if at > now else f"{length} ago"


def wall_time(at: int, zone: str) -> str:
    """Format a timestamp as local time in the given time zone."""
    moment = moment_of(at / 1_000, ScheduleTiming(tz=zone).zone)
    return moment.strftime("%a %d %b %Y, %H:%M:%S %Z")


def day(at: int) -> str:
    """Format the date in UTC."""
    return f"{moment_of(at // 1_000):%Y-%m-%d}"


def percent(rate: float) -> str:
    """Format a fraction as a percentage. Only 0 and 1 are shown as 0 % and 100 %.

    >>> percent(0), percent(0.0001), percent(0.125), percent(0.9999), percent(1)
    ('0 %', '0.1 %', '12.5 %', '99.9 %', '100 %')
    """
    return f"{min(99.9, max(0.1, round(100 * rate, 1))) if 0 < rate < 1 else 100 * rate:g} %"


def mentions(message: str) -> list[tuple[str, str | None, str | None]]:
    """Split an error message into texts, each with the execution id or the flow id that follows it."""
    parts = [*_MENTION.split(message), None, None]
    return [(parts[index] or "", parts[index + 1], parts[index + 2]) for index in range(0, len(parts), 3)]


def span(since: str) -> str:
    """Format a ``since`` query parameter, for example as "in the last 6 hours"."""
    return f"in the last {SPANS[since]}" if since in SPANS else f"since {since}"


def payload(data: bytes, chars_max: int = PAYLOAD_CHARS_MAX) -> str:
    """Format a payload: JSON is indented, other text is unchanged, and binary data shows only its size."""
    if (description := describe(data)) is not None:
        return description
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return f"{len(data):,} bytes of binary data"
    if len(text) <= chars_max:
        text = indented(text)
    return text if len(text) <= chars_max else f"{text[:chars_max]}\n… {len(data):,} bytes in total"


def summary(preview: str | None) -> str:
    """Format possibly truncated JSON as one line without JSON punctuation. Empty containers stay.

    Other text, such as the description of a coded payload, keeps its punctuation.

    >>> summary('{"order":7,"to":"a, b","note":"cut of')
    'order 7 · to a, b · note cut of'
    """
    if preview is not None and not _JSON_START.match(preview):
        return preview if len(preview) <= SUMMARY_CHARS_MAX else preview[:SUMMARY_CHARS_MAX] + "…"

    def plain(token: re.Match[str]) -> str:
        try:
            return (
                msgspec.json.decode(token[1], type=str)
                if token[1]
                else {":": " ", ",": " · "}.get(token[2], token[3] or "")
            )
        except msgspec.DecodeError:
            return token[1]

    text = "" if preview in (None, "null") else _JSON_TOKEN.sub(plain, str(preview)[: 3 * SUMMARY_CHARS_MAX])
    return text if len(text) <= SUMMARY_CHARS_MAX else text[:SUMMARY_CHARS_MAX] + "…"


def remarks(answer: str) -> str:
    """Format the fields of an approval's answer, other than ``approved``."""
    fields = {
        name: value if isinstance(value, str) else exact_text(value)
        for name, value in parse_exact(answer).items()
        if name != "approved" and value not in ("", None)
    }
    return " · ".join(
        f"“{value}”" if name == "comment" else f"{name} {value}" for name, value in fields.items()
    )
