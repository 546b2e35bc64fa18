"""The reason of a run that has failed because a run that it awaited, usually a child, did not complete.

The stored reason is the text of the uncaught ``RunFailed`` or its like, which quotes the other run's reason.
That quotation is used instead of the other run's record, which may have been replayed or deleted since.
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from flowfabric.contracts.ids import parse_execution_id
from flowfabric.errors import InvalidInput

_RUN_ENDED: Final = re.compile(
    r"(?:flowfabric\.errors\.)?Run(?P<outcome>Failed|Cancelled|Expired|Skipped): [^()]*"
    r"\(execution_id='(?P<id>\{fp:\d+\}:[0-9a-f-]{36})'"
    # A long reason is cut, and then lacks its closing quote.
    r"""(?:, reason=(?:'(?P<single>(?:[^'\\]|\\.)*+)|"(?P<double>(?:[^"\\]|\\.)*+)))?"""
)
_ESCAPE: Final = re.compile(r"""\\(?:[\\'"nrt])""")
_ESCAPED: Final = {"n": "\n", "r": "\r", "t": "\t"}
_VERBS: Final = {
    "Failed": "failed",
    "Cancelled": "was cancelled",
    "Expired": "expired",
    "Skipped": "was skipped",
}


class AwaitedEnd(NamedTuple):
    """The end of an awaited run. ``verb`` is in the past tense."""

    execution_id: str
    verb: str
    reason: str


def awaited_ends(reason: str) -> list[AwaitedEnd]:
    """Return the ends that a reason quotes: the awaited run's, that of the run which it awaited, etc."""
    ends = []
    while match := _RUN_ENDED.match(reason):
        try:
            execution_id = parse_execution_id(match["id"])
        except InvalidInput:  # A handler may raise any text.
            break
        quoted = match["single"] or match["double"] or ""
        reason = _ESCAPE.sub(lambda escape: _ESCAPED.get(escape[0][1], escape[0][1]), quoted)
        ends.append(AwaitedEnd(execution_id, _VERBS[match["outcome"]], reason))
    return ends


def with_first_cause(reason: str, words: Callable[[str], str] = str) -> str:
    """Return the end that a reason quotes last, or a reason that quotes none. ``words`` rewords its cause."""
    if not (ends := awaited_ends(reason)):
        return reason
    end = ends[-1]
    return f"an awaited run {end.verb}" + (f": {words(end.reason)}" if end.reason else "")
