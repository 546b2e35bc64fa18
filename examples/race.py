"""Two providers are asked at once. The first answer wins, and stays the winner when the handler resumes."""

import asyncio

from flowfabric import FlowFabric, Task, step

ff = FlowFabric()


@step
async def quote(provider: str, seconds: float) -> str:
    print("Asking", provider)
    try:
        await asyncio.sleep(seconds)
    except asyncio.CancelledError:
        print("Cancelled the request to", provider)
        raise
    return provider


@ff.handler
async def choose_carrier(task: Task) -> str:
    winner = await task.race(quote("Tortoise Post", 60), quote("Hare Express", 0.2))
    await task.sleep(0.1)  # the re-run after this sleep gets the same winner from the journal
    return winner


async def main() -> None:
    async with ff, ff.worker():
        run = await ff.submit(choose_carrier)
        print("Shipping with", await run.result())


if __name__ == "__main__":
    asyncio.run(main())
