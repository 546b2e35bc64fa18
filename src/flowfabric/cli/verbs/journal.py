"""The journal table of ``flowfabric show``, with entries indented under their branch or step."""

from collections.abc import Sequence
from typing import Final

from flowfabric.contracts.journal import JournalEntry
from flowfabric.core.instants import shown_time
from flowfabric.core.journal.roles import CALLS, Role, is_plumbing_step, parts_of, role_of, unescape

JOURNAL_HEADERS: Final = ["RECORDED", "KIND", "NAME", "#", "DETAIL"]
INDENT: Final = "  "
_HANDLERS_ROLES: Final = CALLS | {Role.TRY, Role.PROCESS, Role.FAILURE, Role.UNDO}


def is_handlers_entry(entry: JournalEntry) -> bool:
    """Return whether an entry is a handler's call, or its try or outcome, and not the engine's own."""
    return role_of(entry) in _HANDLERS_ROLES and not is_plumbing_step(entry)


def journal_rows(entries: Sequence[JournalEntry]) -> list[list[str]]:
    """Return the table rows for an execution's journal entries.

    The entries of a branch are listed together, starting at the position of the branch's first entry.
    """
    first_seen: dict[tuple[str, ...], int] = {}
    ordered = []
    for index, entry in enumerate(entries):
        *path, name = map(unescape, parts_of(entry.full_name or entry.name))
        order = [first_seen.setdefault(tuple(path[: depth + 1]), index) for depth in range(len(path))]
        ordered.append(([*order, index], path, name, entry))
    rows = []
    for order, path, name, entry in sorted(ordered, key=lambda item: item[0]):
        rows += [
            ["", "", INDENT * depth + part, "", ""]
            for depth, part in enumerate(path)
            if order[depth] == order[-1]
        ]
        role = role_of(entry)
        kind = role if role in (Role.TRY, Role.PROCESS) else entry.kind
        rows.append(
            [
                shown_time(entry.recorded_at),
                kind,
                INDENT * len(path) + name,
                str(entry.ordinal),
                _detail(entry),
            ]
        )
    return rows


def _detail(entry: JournalEntry) -> str:
    if entry.process:
        return str(entry.process)
    if failed := entry.failed_try:
        then = "no more tries" if failed.is_last else f"next at {shown_time(entry.wake_at)}"
        return f"{then}; {failed.error}"
    if entry.wake_at is not None:
        return f"until {shown_time(entry.wake_at)}"
    if entry.timed_out:
        return "timed out"
    # A failure is recorded only when the handler goes on, which may be long after the step has ended.
    if entry.started_at is None or role_of(entry) is Role.FAILURE:
        return ""
    return f"took {(entry.recorded_at - entry.started_at) / 1_000:g} s"
