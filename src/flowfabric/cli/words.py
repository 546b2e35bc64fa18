"""Plain words for the engine's codes. Text for people uses them, and ``--json`` keeps the codes."""

from collections.abc import Collection, Mapping
from typing import Final

from flowfabric.contracts.states import state_word
from flowfabric.core.instants import shown_time

_WORDS: Final = {
    "runnable": "waiting",
    "terminal": "ended",
    "success": "completed",
    "attempt_terminal": "attempt ended",
    "ended_success": "completed",
    "failed_terminal": "failed",
    "ended_failure": "failed",
    "ended_cancelled": "cancelled",
    "interrupted_reclaimed": "interrupted",
    "operator_override": "operator",
    "worker_delay": "sleep",
}
_CATEGORIES: Final = {
    "handler_error": "",
    "handler_panic": "crash",
    "journal_mismatch": "journal mismatch",
    "extractor_payload_decode": "undecodable input",
    "budget_exceeded": "budget exceeded",
}
"""The failure categories that workers assign. An ordinary exception is named by its own text."""
_LABELS: Final = {"execution_kind": "handler", "terminal_outcome": "outcome"}
_CODE_FIELDS: Final = ("state", "phase", "outcome", "source", "policy", "reason_code", "blocking_reason")
_TIME_FIELDS: Final = ("_at", "_until", "_at_ms", "until_ms")


def plain(code: str) -> str:
    """Return the words for one of the engine's codes. Never pass a user's text, which would be changed.

    >>> plain("waiting_children"), plain("ended_failure"), plain("eligible_now")
    ('waiting for others', 'failed', 'eligible now')
    """
    return _WORDS.get(code) or state_word(code).replace("_", " ")


def shown_failure(category: str | None, reason: str | None) -> str:
    """Format a failure's reason after its category, which may be a name that the user chose."""
    return " ".join(filter(None, (_CATEGORIES.get(category or "", category), reason)))


def plain_details(details: Mapping[str, object], codes: Collection[str] = ()) -> str:
    """Format the non-empty details of an error or an event. ``codes`` names further fields that hold codes.

    >>> plain_details({"lifecycle_phase": "terminal", "expires_at": "1000", "name": "a_b", "attempt_id": ""})
    'lifecycle phase: ended, expires at: 1970-01-01 00:00:01.000Z, name: a_b'
    """
    parts = []
    for name, value in details.items():
        text = "" if value is None else str(value)
        if name.endswith(_TIME_FIELDS) and text.isdecimal():
            text = shown_time(int(text))
        elif name.endswith(_CODE_FIELDS) or name in codes:
            text = plain(text)
        if text:
            label = _LABELS.get(name) or name.replace("execution", "run").replace("_", " ")
            parts.append(f"{label}: {text}")
    return ", ".join(parts)
