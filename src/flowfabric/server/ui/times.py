"""Template filters for points in time, which are written in UTC and marked for ``static/zone.js``.

That script rewrites each marked time in the browser's zone if the reader asks for it. It also rewrites every
``title`` attribute that consists of the result of the filter ``utc``, which is plain text.

With local times, a date typed into a filter is the start of that day in the reader's zone, but a date in an
address still means UTC. A chart's bar still covers an hour or a day of UTC, and a schedule keeps its own
zone.
"""

import re
from typing import Final

from markupsafe import Markup

from flowfabric.core.instants import shown_time

STYLES: Final = {
    "exact": "{date} {clock}Z",
    "second": "{date} {clock:.8} UTC",
    "minute": "{date} {clock:.5} UTC",
    "log": "{date} {clock} UTC",
    "log-today": "{clock} UTC",
    # For a time whose zone is set apart from it.
    "bare": "{date} {clock:.8}",
    "zone": "UTC",
}
"""The ways to write a time. ``zone.js`` has the same list."""
_TIMED_PHRASE: Final = re.compile(
    r"(delayed until |since: |until: |changed after: )(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d\.\d{3})Z", re.ASCII
)


def zoned(at: int, style: str = "second") -> Markup:
    """Return a ``time`` element for a timestamp.

    >>> str(zoned(90_000, "minute"))
    '<time datetime="1970-01-01T00:01:30.000Z" data-style="minute">1970-01-01 00:01 UTC</time>'
    """
    text = shown_time(at)
    date, clock = text.removesuffix("Z").split()
    return _element(date, clock, style) if text.endswith("Z") else Markup.escape(text)


def zoned_phrase(phrase: str) -> str:
    """Mark the time in one of the engine's phrases, such as "delayed until …". Other text is unchanged."""
    found = _TIMED_PHRASE.fullmatch(phrase)
    return phrase if found is None else found[1] + _element(found[2], found[3], "exact")


def _element(date: str, clock: str, style: str) -> Markup:
    text = STYLES[style].format(date=date, clock=clock)
    return Markup('<time datetime="{}T{}Z" data-style="{}">{}</time>').format(date, clock, style, text)
