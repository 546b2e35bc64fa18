"""Masking the diagnostic fields of commands and outcomes. Inputs, results and other values stay as they are.

A command is masked before it is decided, whoever has sent it. An outcome is masked for readers too, because
an earlier release may have stored it, and because the names of steps are stored unchanged.
"""

from collections.abc import Iterator
from functools import cache
from typing import Any, Final, get_args

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.predicates import hints_of
from flowfabric.core.journal.roles import Role, role_of
lazy from flowfabric.util.redaction import mask

STORED: Final = frozenset({
    "admission_summary", "blocking_detail", "error", "failure_reason", "failure_traceback", "if_waived",
    "message", "progress_message", "reason", "reason_detail",
})  # fmt: skip
"""The names of the fields that hold diagnostic text in commands."""
SHOWN: Final = STORED | {
    "branch", "cancel_reason", "cancellation_reason", "cause", "detail", "failure_category", "failure_step",
    "full_name", "pause_reason", "sentence", "step", "stored_cancel_reason", "would_change_it",
    "Cost.steps", "ExecCoreFields.fields", "Explanation.details", "FailureReason.text", "HistoryEvent.data",
    "Explanation.names", "JournalEntry.name", "RecordedStep.name", "RunningStep.name", "StepInfo.name",
    "steps_not_undone",
}  # fmt: skip
"""The names of the fields that hold diagnostic text or the names of steps in outcomes."""

WITHOUT_DIAGNOSTICS: Final[set[type]] = set()
"""The command types that were found to need no masking. Looking here first saves most commands a call."""


def masked_command[T](command: T) -> T:
    """Return a valid command with the secrets in its diagnostic fields masked."""
    kind: Any = type(command)
    if not _plan(kind, STORED):
        WITHOUT_DIAGNOSTICS.add(kind)
    masked: T = _masked(command, STORED)
    return masked


def masked_outcome[T](outcome: T) -> T:
    """Return an outcome with the secrets in its diagnostic fields and step names masked."""
    masked: T = _masked(outcome, SHOWN)
    return masked


def _masked(value: Any, names: frozenset[str]) -> Any:
    if type(value) in (tuple, list):
        return type(value)(_masked(item, names) for item in value)
    if not isinstance(value, msgspec.Struct):
        return value
    changes = {}
    for field, is_text in _plan(type(value), names):
        if not (before := getattr(value, field)):
            continue
        after = _masked_texts(before) if is_text else _masked(before, names)
        if after != before:
            # The mask may be longer than a secret, and a stored field has a limit.
            changes[field] = after[: _limit(type(value), field)] if type(after) is str else after
    if isinstance(value, JournalEntry) and (role := role_of(value)) in (
        Role.FAILURE,
        Role.FATAL_ERROR,
        Role.TRY,
        Role.ORDER,
        Role.DRIFT,
        Role.LEFTOVERS,
        Role.ENDING,
    ):
        changes["value"] = _masked_entry(value.value, role)
    return replace(value, **changes) if changes else value


def _masked_texts(value: Any) -> Any:
    if type(value) is dict:
        return {_masked_texts(key): _masked_texts(item) for key, item in value.items()}
    if type(value) in (tuple, list):
        return type(value)(map(_masked_texts, value))
    return mask(value) if type(value) is str else value


def _masked_entry(value: bytes | None, role: Role) -> bytes | None:
    """Mask a stored exception, or a list of step names. A value encoded by a codec is unchanged."""
    try:
        stored = msgspec.msgpack.decode(value or b"")
        content = msgspec.json.decode(stored[0]) if role is not Role.ORDER else stored
        if role is Role.LEFTOVERS:  # Its value is a string of JSON.
            content = msgspec.json.decode(content)
        if (masked := _masked_texts(content)) == content:
            return value
        if role is Role.LEFTOVERS:
            masked = msgspec.json.encode(masked).decode()
        return msgspec.msgpack.encode(
            (msgspec.json.encode(masked), stored[1]) if role is not Role.ORDER else masked
        )
    except msgspec.DecodeError, UnicodeError, LookupError, TypeError, RecursionError:
        # A worker written in another language may record any bytes.
        return value


@cache
def _plan(kind: type[msgspec.Struct], names: frozenset[str]) -> tuple[tuple[str, bool], ...]:
    """Return the fields that need a visit, each with whether it is text rather than a part that has some."""
    return tuple(
        (field, _is_text(kind, field, names))
        for field, hint in hints_of(kind).items()
        if _is_text(kind, field, names)
        or any(_is_text(part, name, names) for part in _parts(hint, set()) for name in part.__struct_fields__)
    )


def _is_text(kind: type, field: str, names: frozenset[str]) -> bool:
    # A filter's reason is a search term.
    return kind is not ExecutionFilter and (field in names or f"{kind.__name__}.{field}" in names)


def _parts(hint: Any, seen: set[type]) -> Iterator[type[msgspec.Struct]]:
    """Yield the struct types that a value of this type may contain, at any depth."""
    for part in _structs_in(hint):
        if part not in seen:
            seen.add(part)
            yield part
            for inner in _structs_in_fields(part):
                yield from _parts(inner, seen)


def _structs_in(hint: Any) -> list[type[msgspec.Struct]]:
    if isinstance(hint, msgspec.StructMeta) and issubclass(hint, msgspec.Struct):
        return [hint]
    return [struct for part in get_args(hint) for struct in _structs_in(part)]


@cache
def _structs_in_fields(kind: type[msgspec.Struct]) -> list[type[msgspec.Struct]]:
    return [struct for hint in hints_of(kind).values() for struct in _structs_in(hint)]


def _limit(kind: type[msgspec.Struct], field: str) -> int | None:
    hints = [hints_of(kind)[field]]
    for hint in hints:
        if isinstance(hint, msgspec.Meta):
            return hint.max_length
        hints += get_args(hint)
    return None
