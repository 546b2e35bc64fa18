"""Pointers from a suspension to its journal entry, in the form ``journal:<kind>:<ordinal>:<name>``.

The pointer is stored in the suspension's ``continuation_metadata_pointer``. Clients that suspend without a
journal may store any text there, so text in another form is not an error; it is just not a pointer.
"""

import re
import uuid
from typing import Final, NamedTuple

from flowfabric.contracts.journal import JournalKind
from flowfabric.contracts.limits import NAME_CHARS_MAX, U32_MAX

_POINTER: Final = re.compile(
    rf"journal:(?P<kind>wait|sleep):(?P<ordinal>[0-9]{{1,10}}):(?P<name>.{{1,{NAME_CHARS_MAX}}})"
)


class JournalPointer(NamedTuple):
    """The kind and journal key of the entry that a suspension belongs to."""

    kind: JournalKind
    ordinal: int
    name: str


def journal_pointer(kind: JournalKind, ordinal: int, name: str) -> str:
    """Format a journal pointer.

    >>> journal_pointer(JournalKind.WAIT, 0, "approval")
    'journal:wait:0:approval'
    """
    return f"journal:{kind}:{ordinal}:{name}"


def parse_journal_pointer(text: str | None) -> JournalPointer | None:
    """Parse a journal pointer, or return None for any other text. Only waits and sleeps have pointers.

    >>> parse_journal_pointer("journal:wait:2:review:legal")
    JournalPointer(kind=<JournalKind.WAIT: 'wait'>, ordinal=2, name='review:legal')
    >>> parse_journal_pointer("checkpoint-17") is None
    True
    """
    match = _POINTER.fullmatch(text or "")
    if match is None or int(match["ordinal"]) > U32_MAX:
        return None
    return JournalPointer(JournalKind(match["kind"]), int(match["ordinal"]), match["name"])


def first_wait_id(execution_id: str, name: str) -> str:
    """Return the id of the suspension and waitpoint of a handler's first wait for the signal ``name``.

    A predictable id lets the sender of a signal load the wait together with the execution. A wait with any
    other id costs one extra load.
    """
    return str(uuid.uuid5(uuid.NAMESPACE_OID, f"{execution_id}/wait/{name!a}"))
