"""Telling a handler's steps from the other entries of its journal."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from flowfabric.contracts.journal import JournalKind
from flowfabric.core.order import is_order_entry

if TYPE_CHECKING:
    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.core.records import JournalRecord

_NAME: Final = re.compile(r"(?:(?P<branch>.*(?:\[\d+\]|/\d+)) > )?(?P<own>.*)", re.DOTALL)
_CALL_OF_ANOTHER_RUN: Final = "ff."
_BOOKKEEPING: Final = re.compile(r"(?:note|set_tags|usage|waitpoint|on_rollback) .*|.*\[\d+\] [a-z ]+")


def branch_and_name(journal_name: str) -> tuple[str, str]:
    """Split a journal name into the path of its branch and the name that the handler gave.

    >>> branch_and_name("map[0]/3 > fetch"), branch_and_name("a > b")
    (('map[0]/3', 'fetch'), ('', 'a > b'))
    """
    parts = _NAME.fullmatch(journal_name)
    assert parts is not None
    return parts["branch"] or "", parts["own"]


def is_step(entry: JournalEntry | JournalRecord, *, has_start_times: bool = True) -> bool:
    """Return whether a journal entry is the result of a step's function.

    Args:
        entry: the entry.
        has_start_times: False for a journal of an earlier release, whose steps may lack a start time.
    """
    if entry.kind != JournalKind.STEP:
        return False
    _, name = branch_and_name(entry.name)
    if entry.started_at is not None:
        return not name.startswith(_CALL_OF_ANOTHER_RUN)
    return not (has_start_times or is_order_entry(entry.name) or _BOOKKEEPING.fullmatch(name))
