"""The handler context of a running agent, and the branches in which the agent's calls are journalled.

An agent is handler code, so the events of its asyncio tasks are ordered like those of any other task. Those
tasks change between versions of Pydantic AI, so they do not appear in journal names:

- Model requests belong to the branch that runs the agent.
- Each tool call is a branch, named after its turn, the tool, and its index among the response's calls of
  that tool. The first turn's name is omitted.
- Store formats 1 and 2 have no such branches. In executions that were started under those formats, tools
  still run one at a time.
"""

from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, Final

from pydantic_ai import RunContext
from pydantic_ai.messages import ModelResponse

from flowfabric.engine.event_loop import running_loop
from flowfabric.task import Task
from flowfabric.task.integration import Integration, Operation, Turns
from flowfabric.util.blocks import transparent_context
lazy from flowfabric.integrations.pydantic_ai.control import Control

END_SUFFIX: Final = "__end"
"""The suffix of the step that ends an agent's last turn."""


@dataclass(frozen=True, kw_only=True)
class AgentContext:
    """The arguments of a recorded agent run. An agent that is called from a tool inherits them.

    Attributes:
        options: the keyword arguments of ``Agent.run``.
        calling_tools: by their ids, the agent runs that are calling tools and use ``emit_events``.
        tool_call: the agent run id and tool call id of the current tool call branch.
        is_in_step: whether the current code runs inside a step that the agent has started, such as a tool
            call.
        control: the signals that stop and steer the agent. It is None inside such a step.
        operation: inside such a step, the part of the agent's work that a stop interrupts with it.
    """

    task: Task
    reserve_tokens: int | None
    approval: Mapping[str, Any]
    options: Mapping[str, Any]
    calling_tools: dict[str | None, RunContext[Any]] = field(default_factory=dict)
    tool_call: tuple[str | None, str | None] | None = None
    is_in_step: bool = False
    control: Control | None = None
    operation: Operation | None = None

    def in_step(self) -> AgentContext:
        """Return the context for the function of a step that the current code runs."""
        operation = None if self.control is None else self.control.operation
        return replace(self, is_in_step=True, control=None, operation=operation)

    @property
    def has_old_names(self) -> bool:
        """Whether the execution started under store format 1 or 2."""
        return Integration(self.task).has_old_branches

    @property
    def turns(self) -> Turns | None:
        """The agents' turns, or None if concurrent agents may share a branch, so that their turns overlap."""
        run = Integration(self.task)
        return run.turns(_ends_turn, _is_tool_call) if run.is_in_order and not self.has_old_names else None


_context: Final[ContextVar[AgentContext | None]] = ContextVar("flowfabric_agent", default=None)


def find_context() -> AgentContext | None:
    """Return the current agent context, or None outside a recorded agent run.

    The result is also None in another thread's event loop, from which the handler's ``Task`` cannot be used.
    """
    context, loop = _context.get(), running_loop()
    return context if context is not None and loop in (None, Integration(context.task).loop) else None


def current_context() -> AgentContext:
    """Return the current context. The caller must be running inside a recorded agent run."""
    context = _context.get()
    assert context is not None
    return context


@transparent_context
def using(context: AgentContext) -> Generator[None]:
    """Make ``context`` the current agent context for the duration of the block."""
    token = _context.set(context)
    try:
        yield
    finally:
        # The garbage collector may close a coroutine in a different context, where the reset would fail.
        with suppress(ValueError):
            _context.reset(token)


async def stoppable(work: Callable[[], Awaitable[Any]], *, may_skip: bool = False) -> Any:
    """Run a step or a sleep of the agent, which its stop interrupts; see ``Control.step``."""
    control = current_context().control
    return await (work() if control is None else control.step(work, may_skip=may_skip))


def agent_branch(label: str = "") -> AbstractContextManager[None]:
    """Return a context manager that assigns Pydantic AI's asyncio tasks to a branch of the handler.

    It uses the current branch, or a new child branch if ``label`` is given.
    """
    return Integration(current_context().task).framework_branch(_is_agent_loop, label=label)


@transparent_context
def tool_call_branch(ctx: RunContext[Any] | None) -> Generator[bool]:
    """Enter the journal branch of the tool call that ``ctx`` describes. Yield whether the branch is new.

    The branch is named after the call's position in the recorded response. The order in which concurrent
    calls start cannot be used instead, because threads, such as those that run sync hooks, can change it.
    """
    context = current_context()
    position = None if ctx is None or context.has_old_names else _position_of_call(ctx)
    if ctx is None or position is None or context.tool_call == (ctx.run_id, ctx.tool_call_id):
        yield False
        return
    turn = "" if (turns := context.turns) is None else turns.prefix()
    with (
        using(replace(context, tool_call=(ctx.run_id, ctx.tool_call_id))),
        Integration(context.task).framework_branch(_is_agent_loop, segment=f"{turn}tool {position}"),
    ):
        yield True


def _position_of_call(ctx: RunContext[Any]) -> str | None:
    """Return a tool call's name within its model response, such as ``price/1`` for a second ``price`` call.

    Return None if the call is not part of the latest response.
    """
    if ctx.tool_call_id is None:
        return None
    response = next(
        (message for message in reversed(ctx.messages) if isinstance(message, ModelResponse)), None
    )
    names: list[str] = []
    for call in response.tool_calls if response else ():
        if call.tool_call_id == ctx.tool_call_id:
            return f"{call.tool_name}/{names.count(call.tool_name)}"
        names.append(call.tool_name)
    return None


def _ends_turn(step_name: str) -> bool:
    return "__model.request" in step_name or step_name.endswith(END_SUFFIX)


def _is_tool_call(step_name: str) -> bool:
    return ".call_tool" in step_name


def _is_agent_loop(module: str) -> bool:
    """Return whether a module belongs to Pydantic AI's agent loop.

    The modules in ``pydantic_ai.models`` are excluded, because they wait for network I/O and not for other
    tasks.
    """
    is_library = module.partition(".")[0] in ("pydantic_ai", "pydantic_graph")
    return is_library and not module.startswith("pydantic_ai.models.")
