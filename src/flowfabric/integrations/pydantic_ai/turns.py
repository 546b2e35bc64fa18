"""Keeping each tool call in its turn, so that changed tools neither run old calls nor swap their results."""

import functools
from collections.abc import Awaitable, Callable
from typing import Any, Final

from pydantic_ai import RunContext

from flowfabric.integrations.pydantic_ai.context import END_SUFFIX, current_context
from flowfabric.task.integration import Integration

_TURN: Final = "flowfabric_turn"
"""The key of the turn's number in the recorded result of the step that begins the turn."""


async def turn_step(name: str, function: Callable[[], Awaitable[dict[str, Any]]]) -> dict[str, Any]:
    """Run a step that ends the current turn and begins the next one, such as a model request."""
    context = current_context()
    if (turns := context.turns) is None:
        return await context.task.step(name, function)
    turns.end_turn(name)
    next_number, is_old = turns.numbering(), Integration(context.task).has_old_journal

    @functools.wraps(function)
    async def step() -> dict[str, Any]:
        result = await function()
        return result if is_old else {**result, _TURN: next_number()}

    recorded: dict[str, Any] = await context.task.step(name, step)
    turns.begin_turn(recorded.pop(_TURN, 0))
    return recorded


async def record_end(agent_name: str) -> None:
    """Record that an agent's last turn is finished, since no request follows it."""
    if not Integration(current_context().task).has_old_journal:
        await turn_step(agent_name + END_SUFFIX, _nothing)


def check_tool(name: str, ctx: RunContext[Any] | None) -> Callable[[], None]:
    """Check the step of the tool call that ``ctx`` describes; see ``Turns.check_tool``."""
    has_branch = ctx is not None and current_context().tool_call == (ctx.run_id, ctx.tool_call_id)
    turns = current_context().turns if has_branch else None
    return (lambda: None) if turns is None else turns.check_tool(name)


async def _nothing() -> dict[str, Any]:
    return {}
