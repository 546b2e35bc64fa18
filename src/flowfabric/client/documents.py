"""The plain JSON form of runs, steps and stored values, which ``/v1/runs`` and the command line share."""

from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from flowfabric.codec import JSON
from flowfabric.contracts.failing import FailingTry
from flowfabric.contracts.runs import RunView
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.steps import RecordedSteps, RunningStep
from flowfabric.core.payloads.payload_marks import ARGUMENTS, without_class_tags
from flowfabric.core.projection import project
from flowfabric.errors import InvalidInput
from flowfabric.handlers import NamedArguments
from flowfabric.util.json_text import exact_text, parse_exact, require_shallow

NO_VALUE: Final = msgspec.Raw(b"null")
"""The default of a request's field for a user's JSON, which is ``Raw`` so that decoding rounds nothing."""


class RunSummary(msgspec.Struct, kw_only=True):
    """A run without its input and result."""

    execution_id: str
    kind: str
    public_state: PublicState
    idempotency_key: str | None
    tenant: str | None
    tags: dict[str, str]
    created_at: int
    completed_at: int | None
    attempts: int
    running_steps: tuple[RunningStep, ...]
    progress_pct: int | None
    progress_message: str | None
    failure_reason: str
    failure_category: str
    cancellation_reason: str
    failing: FailingTry | None
    """The error and the next try, while a step, a compensation or the handler is being retried."""


class RunAnswer(RunSummary, kw_only=True):
    """A run, with its result once it has completed. Reading a run adds its input and its position."""

    duplicate: bool
    """Whether the submission found this run instead of creating it."""
    input: Any = UNSET
    """The input, if it is JSON."""
    input_base64: bytes | UnsetType | None = UNSET
    """The input, if it is not JSON."""
    result: Any
    """The result of a completed run, if the result is JSON."""
    result_base64: bytes | None
    """The result of a completed run, if the result is not JSON."""
    position: int | UnsetType | None = UNSET
    """The estimated number of runs that wait before it, up to 1,000, or null if it waits in no queue.

    If the run has a tenant, only that tenant's runs count.
    """


class ValueAnswer(msgspec.Struct):
    """A reply or a note. With the status 202 it has not come yet."""

    execution_id: str
    signal_id: str | None
    """The id of the request, under which its reply can be read later."""
    value: Any
    """The value, if it is JSON."""
    value_base64: bytes | None
    """The value, if it is not JSON."""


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


def given_json(value: msgspec.Raw, field: str = "input") -> msgspec.Raw | None:
    """Return the JSON of a request's field, compact and with all its digits, or None if it is null.

    Raises:
        InvalidInput: the value has invalid text, is nested too deeply, or has a number beyond the range of
            a float, which most handlers could not decode.
    """
    try:
        require_shallow(bytes(value))
        if msgspec.json.decode(value) is None:
            return None
        return msgspec.Raw(exact_text(parse_exact(value)))
    except (ValueError, RecursionError) as error:
        raise InvalidInput(field=field, rule=f"valid JSON ({error})") from error


def given_call(
    value: msgspec.Raw | bytes | None, arguments: msgspec.Raw
) -> msgspec.Raw | bytes | NamedArguments | None:
    """Return a document's input, or its ``arguments`` if it has those instead.

    Raises:
        InvalidInput: the document has both, or its ``arguments`` are not a JSON object.
    """
    if (named := given_json(arguments, "arguments")) is None:
        return value
    if value is not None:
        raise InvalidInput(field="input", rule="one of input and arguments")
    return NamedArguments(bytes(named))


def json_or_bytes(data: bytes | None, encoding: str | None) -> tuple[Any, bytes | None]:
    """Return a stored value as JSON values and None, or as None and its bytes if it is not valid JSON.

    The values are those of ``parse_exact``.

    >>> json_or_bytes(b"[1]", "json"), json_or_bytes(b"NaN", "json")
    (([1], None), (None, b'NaN'))
    """
    if data is not None and encoding in (None, JSON, ARGUMENTS):
        with suppress(ValueError, msgspec.DecodeError, RecursionError):
            return parse_exact(without_class_tags(data)), None
    return None, data


def run_document(view: RunView, *, with_input: bool = False, duplicate: bool = False) -> RunAnswer:
    """Convert a run's view to plain JSON values."""
    stored_result = view.result if view.public_state is PublicState.COMPLETED else None
    result, result_base64 = json_or_bytes(stored_result, view.result_encoding)
    value, data = json_or_bytes(view.input, view.input_encoding) if with_input else (UNSET, UNSET)
    return project(
        RunAnswer,
        view,
        kind=view.execution_kind,
        attempts=view.total_attempt_count,
        duplicate=duplicate,
        position=UNSET,
        input=value,
        input_base64=data,
        result=result,
        result_base64=result_base64,
    )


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
