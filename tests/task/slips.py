"""Helpers for the tests of mistakes that hold a run back."""

from contextlib import AsyncExitStack, asynccontextmanager
from unittest import mock

from flowfabric.contracts import HoldBackExecutionArgs
from flowfabric.core.registry import RULES
from tests.support.editions import earlier_workers


async def ending(sim, ff, run, seconds=600):
    """Let time pass, and return the reason if the run is held back at any moment, or else its state."""
    rule = RULES[HoldBackExecutionArgs]
    with mock.patch.object(rule, "decide", wraps=rule.decide) as hold_back:
        await sim.settle()
        await sim.advance(seconds)
        await sim.settle()
    if run.execution_id in [one.execution_id async for one in ff.runs(held_back=True)]:
        return (await run.explain()).sentence
    commands = [call.args[1] for call in hold_back.call_args_list]
    lapsed = [command.reason for command in commands if command.execution_id == run.execution_id]
    return f"held back for a while: {lapsed[0]}" if lapsed else str(await run.state())


@asynccontextmanager
async def upgraded(simulating, ff, handler, *arguments):
    """Let a worker of the first edition begin a run, and yield the run with the upgraded simulation."""
    async with AsyncExitStack() as exits:
        with earlier_workers():
            sim = await exits.enter_async_context(simulating(ff))
            run = await ff.submit(handler, *arguments)
            await sim.settle()
        await sim.crash()
        yield sim, run
