"""Hiding the password fields of inputs from callers who may only read or submit.

A password field is one that a handler's declaration marks as such, as Pydantic does for ``SecretStr``.
Arguments that a Celery task's sender has hidden are treated alike, also in the note with its next message.
"""

import json
from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.contracts.base import Command
from flowfabric.contracts.bulk import BulkPreview
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.notes import NotesDocument
from flowfabric.contracts.questions import QuestionsPage
from flowfabric.contracts.reads import (
    DescribeExecutionArgs,
    ExecutionContext,
    GetExecutionNamespaceArgs,
    ListExecutionsResult,
)
from flowfabric.contracts.replies import ReadNoteArgs
from flowfabric.contracts.runs import RunView
from flowfabric.core.payloads.celery_messages import ID_TAG, NOTE, shown_notes
from flowfabric.engine.value_masks import ValueMasks
from flowfabric.util.redaction import MASK
lazy from flowfabric.engine.engine import Engine

_LISTS: Final[dict[type, str]] = {
    BulkPreview: "examples",
    ListExecutionsResult: "executions",
    QuestionsPage: "questions",
}
_INPUTS: Final[dict[type, str]] = {
    RunView: "input",
    ExecutionContext: "input_payload",
    ClaimedWork: "input_payload",
}


async def without_passwords[R](engine: Engine, command: Command[R], outcome: R) -> R:
    """Return an outcome with asterisks in the password fields of the inputs and previews that it contains."""
    masks = ValueMasks(engine)
    found: Any = outcome
    if (field := _INPUTS.get(type(outcome))) and (data := getattr(found, field)):
        namespace = await engine.execute(GetExecutionNamespaceArgs(execution_id=command.execution_id))  # type: ignore[attr-defined]
        if namespace:
            found = replace(found, **{field: await masks.input(data, namespace, found.execution_kind)})
    elif field := _LISTS.get(type(outcome)):
        rows = list(getattr(found, field))
        for index, row in enumerate(rows):
            if row.input_preview:
                preview = await masks.input_text(row.input_preview, row.namespace, row.execution_kind)
                rows[index] = replace(row, input_preview=preview)
        found = replace(found, **{field: tuple(rows)})
    elif isinstance(outcome, NotesDocument) and NOTE.encode() in outcome.document:
        notes = shown_notes(outcome.document, await _tags_of(engine, command))
        found = replace(found, document=notes or b"{}")
    elif isinstance(command, ReadNoteArgs) and command.name == NOTE and found.payload:
        is_task = ID_TAG in await _tags_of(engine, command)
        found = replace(found, payload=json.dumps(MASK).encode() if is_task else found.payload)
    hidden: R = found
    return hidden


async def _tags_of(engine: Engine, command: Any) -> Mapping[str, str]:
    snapshot = await engine.execute(DescribeExecutionArgs(execution_id=command.execution_id))
    return {} if snapshot is None else snapshot.tags
