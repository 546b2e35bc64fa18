"""Processing an agent's output in a step, so that output functions, validators and defaults run once.

Otherwise Pydantic AI would process the recorded response again in every re-run. That still happens for
an output that does not survive a round trip through the journal, such as an open file.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from inspect import currentframe, getclosurevars, isroutine
from types import GenericAlias
from typing import Any, Union

from pydantic import ValidationError
from pydantic_ai import ModelRetry, NativeOutput, PromptedOutput, RunContext, TextOutput, ToolOutput
from pydantic_ai.exceptions import ToolRetryError
from pydantic_ai.output import OutputContext
from pydantic_core import PydanticCustomError, to_jsonable_python

from flowfabric.codec import Unencodable, require_result_type
from flowfabric.handlers.exceptions import mark_final
from flowfabric.integrations.pydantic_ai.context import current_context, stoppable, tool_call_branch, using
from flowfabric.integrations.pydantic_ai.error_data import attach, detach
from flowfabric.integrations.pydantic_ai.step_usage import StepUsage
from flowfabric.integrations.pydantic_ai.steps import marking_final_errors
from flowfabric.integrations.pydantic_ai.turns import check_tool
from flowfabric.task.integration import is_recordable, return_type
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")


@dataclass
class _WithUsage[T]:
    """The result of a step that has added to the agent's usage."""

    outputs: T
    usage: dict[str, Any]


def needs_step(ctx: RunContext[Any], output: OutputContext) -> bool:
    """Return whether the agent's output must be processed in a step, because application code is involved.

    Plain text output is the same in every run, so it needs no step.
    """
    if ctx.partial_output or current_context().has_old_names:
        return False
    return bool(output.has_function or output.object_def or getattr(ctx.agent, "_output_validators", ()))


async def process_in_step(
    name: str, ctx: RunContext[Any], output: OutputContext, process: Callable[[], Awaitable[Any]]
) -> Any:
    """Return the recorded output, or process and record the output if there is no record yet."""
    returns = _recorded_type(ctx, output)
    processed: list[Any] = []
    usage = StepUsage(_processing_contexts())

    async def step() -> Any:
        """Return a list containing the output, or an empty list if the output cannot be recorded."""
        before_running()
        inner = current_context().in_step()
        if inner.operation is not None:
            await inner.operation.admit()
        with marking_final_errors(), using(inner), usage.measuring():
            try:
                processed[:] = [await process()]
            except (ModelRetry, ToolRetryError, ValidationError) as error:
                # These errors ask the model to try again, so the step itself must not be retried.
                mark_final(error)
                attach(error, "feedback", _feedback_of(error))
                raise
        if is_recordable(name, processed, returns):
            return _WithUsage(processed, usage.added) if usage.added else processed
        warn(
            log,
            Code.VALUE_NOT_RECORDED,
            f"{name} is a {type(processed[0]).__name__}, which cannot be recorded, so it is computed again "
            "whenever the handler re-runs",
            "Annotate the output function with a return type that can be represented as JSON",
        )
        usage.add(usage.added)  # A re-run adds it by processing the output again.
        return []

    step.__annotations__["return"] = returns | _WithUsage[returns]  # type: ignore[valid-type]
    with tool_call_branch(ctx):
        before_running = check_tool(name, ctx)
        try:
            recorded = await stoppable(partial(current_context().task.step, name, step))
        except Exception as error:
            usage.add_from(error)
            _restore_feedback(error)
            raise
        if isinstance(recorded, _WithUsage):
            usage.add(recorded.usage)
            recorded = recorded.outputs
        outputs = recorded or processed
        return outputs[0] if outputs else await process()


def _feedback_of(error: Exception) -> Any:
    """Return the JSON form of what an error tells the model."""
    content: Any = None
    if isinstance(error, ModelRetry):
        content = error.message
    elif isinstance(error, ToolRetryError):
        content = error.tool_retry.content
    elif isinstance(error, ValidationError):
        content = error.errors(include_url=False, include_context=False)
    with suppress(ValueError):  # such as for bytes that are no text
        return to_jsonable_python(content, serialize_unknown=True)
    return None


def _restore_feedback(error: Exception) -> None:
    """Undo the masking of a stored error's feedback, so that the agent's history is the same in every run.

    Raises:
        ValidationError: the replacement of such an error, which cannot be changed.
    """
    feedback = detach(error, "feedback")
    if feedback is None or feedback == _feedback_of(error):
        return
    if isinstance(error, ModelRetry):
        error.message = feedback
    elif isinstance(error, ToolRetryError):
        error.tool_retry = replace(error.tool_retry, content=feedback)
    elif isinstance(error, ValidationError):
        lines: list[Any] = [
            line | {"type": PydanticCustomError(line["type"], line["msg"]), "loc": tuple(line["loc"])}
            for line in feedback
        ]
        raise ValidationError.from_exception_data(error.title, lines) from error


def _processing_contexts() -> list[object]:
    """Return objects that include the run contexts of the output function and the validators.

    Pydantic AI has no public way to reach them, because it gives a capability only a copy.
    """
    frame = currentframe()
    while frame is not None and frame.f_code.co_name != "run_output_process_hooks":
        frame = frame.f_back
    names = {} if frame is None else frame.f_locals
    captured = getclosurevars(names["do_process"]).nonlocals if "do_process" in names else {}
    return [names.get("run_context"), *captured.values()]


def _recorded_type(ctx: RunContext[Any], output: OutputContext) -> Any:
    """Return the step's result type, which is a list of the output type.

    If the output type cannot be represented as JSON, return ``list[Any]``.
    """
    kind: Any = output.output_type
    if output.has_function or kind is None:
        of_run = current_context().options.get("output_type")
        declared = list(_choices([of_run, getattr(ctx.agent, "output_type", None)]))
        named = [
            choice for choice in declared if isroutine(choice) and choice.__name__ == output.function_name
        ]
        kinds = tuple(
            return_type(choice) if isroutine(choice) else choice for choice in named[:1] or declared
        )
        kind = Union[kinds or Any]  # noqa: UP007 - `|` cannot join a variable number of types
    try:
        require_result_type(returns := GenericAlias(list, kind), "the output")
    except Unencodable:
        return list[Any]
    return returns


def _choices(spec: Any) -> Iterator[Any]:
    """Yield the types and functions in an ``output_type``."""
    match spec:
        case ToolOutput(output=inner) | TextOutput(output_function=inner):
            yield from _choices(inner)
        case NativeOutput(outputs=inner) | PromptedOutput(outputs=inner):
            yield from _choices(inner)
        case Sequence():
            for inner in spec:
                yield from _choices(inner)
        case _ if spec is not None:
            yield spec
