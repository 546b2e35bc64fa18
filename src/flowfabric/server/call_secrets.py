"""Hiding the secrets of calls that people approve, in questions, answers and journals."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.base import Command
from flowfabric.contracts.history import ListSignalsPage
from flowfabric.contracts.journal import JournalEntry, JournalPage
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.questions import QuestionsPage
from flowfabric.contracts.signals import ObservedSignals
from flowfabric.contracts.steps import RecordedStep, RecordedSteps
from flowfabric.core import indexes
from flowfabric.core.call_secrets import (
    masked_answer,
    masked_result,
    masked_text,
    secret_names,
    without_call_secrets,
)
from flowfabric.core.journal.roles import Role, role_of
from flowfabric.core.records import Execution, Waitpoint
from flowfabric.engine.operations.lists import load_all, load_one, members
lazy from flowfabric.engine.engine import Engine

WAITPOINTS_MAX: Final = 100
"""The number of a run's latest waitpoints that are searched for the names of secrets."""
_PARTS: Final[dict[type, tuple[str, ...]]] = {
    ClaimedWork: ("journal", "wait_entry"),
    JournalPage: ("entries",),
    ListSignalsPage: ("signals",),
    ObservedSignals: ("signals",),
    RecordedSteps: ("steps",),
}
"""The outcomes with one run's journal entries, steps or signals, and the fields that have them."""
_WITH_ARGUMENTS: Final = (Role.QUESTION, Role.ARGUMENTS)


async def with_calls_masked[R](engine: Engine, command: Command[R], outcome: R) -> R:
    """Return an outcome with asterisks for the secrets of the calls that it shows."""
    found: Any = outcome
    if isinstance(outcome, QuestionsPage):
        found = replace(outcome, questions=tuple(map(without_call_secrets, outcome.questions)))
    parts = {field: part for field in _PARTS.get(type(outcome), ()) if (part := getattr(found, field))}
    if any(map(_may_show_a_call, parts.values())):
        names = await _names_in_run(engine, command.execution_id)  # type: ignore[attr-defined]
        found = replace(found, **{field: _masked(part, names) for field, part in parts.items() if names})
    masked: R = found
    return masked


def _may_show_a_call(part: Any) -> bool:
    if isinstance(part, Sequence):
        return any(map(_may_show_a_call, part))
    if isinstance(part, JournalEntry):
        return role_of(part) in (*_WITH_ARGUMENTS, Role.STEP) or _may_show_a_call(part.signals)
    return isinstance(part, RecordedStep) or b'"arguments"' in (part.payload or b"")


async def _names_in_run(engine: Engine, execution_id: str) -> frozenset[str]:
    store = engine.store
    execution = await load_one(store, Execution, execution_id)
    names = frozenset(execution.secret_arguments if execution else ())
    # Releases up to 0.3.0 kept the names only in the waitpoints' schemas.
    rows = await store.read_index(indexes.WAITPOINTS, execution_id, limit=WAITPOINTS_MAX, descending=True)
    waitpoints = await load_all(store, Waitpoint, (f"{execution_id}/{one}" for one in members(rows)))
    calls = (one for one in waitpoints if one.question is not None and one.question.arguments)
    return names.union(*(secret_names(one.payload_schema) for one in calls))


def _masked(part: Any, names: frozenset[str]) -> Any:
    """Mask a journal entry, a step, a signal, or a tuple of them."""
    if isinstance(part, Sequence):
        return tuple(_masked(item, names) for item in part)
    if isinstance(part, RecordedStep):
        return replace(part, result=masked_result(part.result, names))
    if not isinstance(part, JournalEntry):
        return replace(part, payload=part.payload and masked_answer(part.payload, names))
    if (role := role_of(part)) in (*_WITH_ARGUMENTS, Role.STEP):
        # A worker written in another language may record any bytes.
        with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
            data, encoding = msgspec.msgpack.decode(part.value or b"", type=tuple[bytes, str])
            if (shown := _masked_value(data, role, names)) != data:
                return replace(part, value=msgspec.msgpack.encode((shown, encoding)))
    if (signals := _masked(part.signals, names)) == part.signals:
        return part
    return replace(part, signals=signals, value=msgspec.msgpack.encode(signals))  # A wait has them twice.


def _masked_value(data: bytes, role: Role, names: frozenset[str]) -> bytes:
    if role is Role.STEP:
        return masked_result(data, names)
    if role is Role.ARGUMENTS:
        return masked_text(data.decode(), names).encode()
    stored = msgspec.json.decode(data)
    return data if (shown := _masked_texts(stored, names)) == stored else msgspec.json.encode(shown)


def _masked_texts(value: Any, names: frozenset[str]) -> Any:
    if isinstance(value, dict):
        return {key: _masked_texts(item, names) for key, item in value.items()}
    if isinstance(value, list):
        return [_masked_texts(item, names) for item in value]
    return masked_text(value, names) if isinstance(value, str) else value
