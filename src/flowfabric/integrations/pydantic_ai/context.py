"""The handler that an agent runs in, and the branches in which the agent's calls are journalled.

An agent is handler code. Its asyncio tasks pass the gate like any others, but they change with the library's
version, so they appear in no journal name:

- Model requests are in the branch that runs the agent.
- A tool call is a branch, named after the tool and the call's position among that tool's in the response.
- Store formats 1 and 2 have no such branches. In their executions tools run one at a time, as they did.
"""

# ruff: noqa: SLF001 - the integration is a part of the engine

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any, Final

from pydantic_ai import RunContext
from pydantic_ai.messages import ModelResponse

from flowfabric.engine.event_loop import running_loop
from flowfabric.handlers.branches import framework_branch
from flowfabric.task import Task


@dataclass(frozen=True, kw_only=True)
class AgentContext:
    """The arguments of ``run_agent``. An agent that a tool delegates to inherits them.

    Attributes:
        output_type: the one that this call gives the agent, if any.
        tool_call: the ids of the agent run and of the tool call whose branch this code is in.
        is_in_step: whether this code is in a step that the agent of ``run_agent`` has begun.
    """

    task: Task
    reserve_tokens: int | None
    approval: Mapping[str, Any]
    output_type: Any = None
    tool_call: tuple[str | None, str | None] | None = None
    is_in_step: bool = False

    @property
    def has_old_names(self) -> bool:
        """Whether the execution began under store format 1 or 2."""
        return self.task._run.has_old_names


_context: Final[ContextVar[AgentContext | None]] = ContextVar("flowfabric_agent", default=None)


def find_context() -> AgentContext | None:
    """None outside ``run_agent``, and in the event loop of another thread, which cannot call the task."""
    context, loop = _context.get(), running_loop()
    return context if context is not None and loop in (None, context.task._run.loop) else None


def current_context() -> AgentContext:
    """The context of code that only runs below ``run_agent``."""
    context = _context.get()
    assert context is not None
    return context


@contextmanager
def using(context: AgentContext) -> Iterator[None]:
    """Make a context the current one."""
    token = _context.set(context)
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector closes a coroutine in any context
            _context.reset(token)


def agent_branch(label: str = "") -> AbstractContextManager[None]:
    """Let Pydantic AI's tasks share the current branch, or the next one with a label below it."""
    parent = current_context().task._journal.branch()
    return framework_branch(parent, parent.path_below(label) if label else parent.path, _is_agent_loop)


@contextmanager
def tool_call_branch(ctx: RunContext[Any] | None) -> Iterator[bool]:
    """Enter the branch of the model's tool call that ``ctx`` is about. Yields whether there is a new one.

    Threads, as those of plain hooks, may change the order in which concurrent calls begin. They cannot change
    the position in the recorded response.
    """
    context = current_context()
    position = None if ctx is None or context.has_old_names else _position_of_call(ctx)
    if ctx is None or position is None or context.tool_call == (ctx.run_id, ctx.tool_call_id):
        yield False
        return
    parent = context.task._journal.branch()
    with (
        using(replace(context, tool_call=(ctx.run_id, ctx.tool_call_id))),
        framework_branch(parent, f"{parent.path}tool {position} > ", _is_agent_loop),
    ):
        yield True


def _position_of_call(ctx: RunContext[Any]) -> str | None:
    """Such as ``price/1`` for the second call of ``price``; None unless the model has made the call."""
    if ctx.tool_call_id is None:
        return None
    response = next((one for one in reversed(ctx.messages) if isinstance(one, ModelResponse)), None)
    names: list[str] = []
    for call in response.tool_calls if response else ():
        if call.tool_call_id == ctx.tool_call_id:
            return f"{call.tool_name}/{names.count(call.tool_name)}"
        names.append(call.tool_name)
    return None


def _is_agent_loop(module: str) -> bool:
    """Models are left out: the events that they wait at are set by I/O."""
    is_library = module.partition(".")[0] in ("pydantic_ai", "pydantic_graph")
    return is_library and not module.startswith("pydantic_ai.models.")
