"""Helpers for the tests of mistakes that hold a run back."""

from contextlib import AsyncExitStack, asynccontextmanager

from tests.support.editions import earlier_workers


async def ending(sim, ff, run, seconds=600):
    """Let time pass, and return the reason for which the run is held back, or else its state."""
    await sim.settle()
    await sim.advance(seconds)
    await sim.settle()
    held = [one async for one in ff.runs(held_back=True) if one.execution_id == run.execution_id]
    return (await run.explain()).sentence if held else str(await run.state())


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
