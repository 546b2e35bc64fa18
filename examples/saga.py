"""A trip whose last booking fails, so the earlier ones are cancelled in reverse order."""

import asyncio
import logging

from flowfabric import Fatal, FlowFabric, RunFailed, Task, step

ff = FlowFabric()


async def cancel(booking: str, service: str, city: str) -> None:  # gets the result, then the arguments
    print("Cancelled the", booking)


@step(retries=3, undo=cancel)
async def book(service: str, city: str) -> str:
    if service == "flight":
        raise Fatal(f"no seats to {city}")  # fails without retries
    print("Booked the", service)
    return f"{service} in {city}"


@ff.handler
async def book_trip(task: Task, city: str) -> None:
    for service in ("hotel", "car", "flight"):
        await book(service, city)


async def main() -> None:
    async with ff, ff.worker():
        run = await ff.submit(book_trip, "Lisbon")
        try:
            await run.result()
        except RunFailed:
            print("No trip:", (await run.view()).failure_reason)


if __name__ == "__main__":
    logging.disable(logging.ERROR)  # the failure is intended
    asyncio.run(main())
