"""The plain JSON form of stored values and steps, which ``/v1/runs`` and the command line share."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec

from flowfabric.codec import JSON
from flowfabric.core.payload_marks import ARGUMENTS, without_class_tags

if TYPE_CHECKING:
    from flowfabric.contracts.steps import RecordedSteps


class StepDocument(msgspec.Struct):
    """A step that has returned."""

    number: int
    """The step's position in the order in which the steps were recorded, starting at 1."""
    name: str
    branch: str
    """The path of the branches and steps that contain the step, or an empty string."""
    started_at: int | None
    duration_ms: int | None
    result: Any
    """The step's result, if it is JSON."""
    result_base64: bytes | None
    """The step's result, if it is not JSON."""


class StepList(msgspec.Struct):
    """A page of a run's steps."""

    steps: list[StepDocument]
    next_cursor: str | None


def json_or_bytes(data: bytes | None, encoding: str | None) -> tuple[Any, bytes | None]:
    """Return a stored value as JSON values and None, or as None and its bytes if it is not valid JSON.

    >>> json_or_bytes(b"[1]", "json"), json_or_bytes(b"NaN", "json")
    (([1], None), (None, b'NaN'))
    """
    if data is not None and encoding in (None, JSON, ARGUMENTS):
        with suppress(ValueError, msgspec.DecodeError, RecursionError):
            return msgspec.json.decode(without_class_tags(data)), None
    return None, data


def step_list(page: RecordedSteps) -> StepList:
    """Convert a page of steps to plain JSON values."""
    steps = [
        StepDocument(
            step.number,
            step.name,
            step.branch,
            step.started_at,
            step.duration_ms,
            *json_or_bytes(step.result, step.result_encoding),
        )
        for step in page.steps
    ]
    return StepList(steps, page.next_cursor)
