"""Recording an agent that a handler runs between steps with its own methods, such as ``run_stream``.

Every such method ends in ``run`` or ``iter``. A capability's hooks come too late to name the run's asyncio
tasks, or to move it to the worker's event loop, so the agent's instance gets wrappers of these two.
"""

import functools
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import asynccontextmanager
from typing import Any

from pydantic_ai.agent import AbstractAgent
from pydantic_ai.durable_exec import replay_scope

from flowfabric.handlers.exceptions import mark_final
from flowfabric.integrations.pydantic_ai.context import AgentContext, agent_branch, find_context, using
from flowfabric.integrations.pydantic_ai.steps import marking_final_errors
from flowfabric.reruns.branches import is_inside_step
from flowfabric.task.integration import Integration, running_task
from flowfabric.util.blocks import transparent_context


@transparent_context
def recording_agent(context: AgentContext) -> Generator[None]:
    """Record the calls of the agents that run in the block."""
    Integration(context.task).note_varying_result()  # A re-run gives the messages new ids and times.
    with using(context), agent_branch(), replay_scope(), marking_final_errors():
        yield


def record_direct_runs(agent: AbstractAgent[Any, Any], is_durable: Callable[[], bool]) -> None:
    """Make an agent use the task of the handler that runs it, as long as it has the capability."""
    kind = type(agent)

    def context_for(options: dict[str, Any], *, is_stream: bool) -> AgentContext | None:
        # A step that runs again may have other prompts, to which recorded answers would not belong.
        if is_inside_step() or find_context() is not None:
            return None
        if (task := running_task()) is None or not is_durable():
            return None
        run = Integration(task)
        if not run.is_in_order or (is_stream and not run.is_in_loop):
            error = TypeError(
                f"The agent {agent.name!r} cannot be recorded here, so a re-run would repeat its tool calls. "
                "Use agent.run or agent.run_sync in the handler's own thread, or run the agent in a step."
            )
            mark_final(error)
            raise error
        return AgentContext(task=task, reserve_tokens=None, approval={}, options=options)

    @functools.wraps(agent.run)
    async def run(*arguments: Any, **options: Any) -> Any:
        if (context := context_for(options, is_stream=False)) is None:
            return await kind.run(agent, *arguments, **options)

        async def recorded() -> Any:
            with recording_agent(context):
                return await kind.run(agent, *arguments, **options)

        handler = Integration(context.task)
        return await recorded() if handler.is_in_loop else handler.block_on(recorded())

    @functools.wraps(agent.iter)
    def iterate(*arguments: Any, **options: Any) -> Any:
        block = kind.iter(agent, *arguments, **options)
        context = context_for(options, is_stream=True)
        return block if context is None else _recorded_block(context, block)

    if "run" not in vars(agent):
        vars(agent).update(run=run, iter=iterate)


@asynccontextmanager
async def _recorded_block(context: AgentContext, block: Any) -> AsyncGenerator[Any]:
    with recording_agent(context):
        async with block as agent_run:
            yield agent_run
