"""A trip whose last booking fails, so the earlier ones are cancelled in reverse order."""

import asyncio
import logging

from flowfabric import Fatal, FlowFabric, RunFailed, Task

ff = FlowFabric()


async def book(service: str, city: str) -> str:
    if service == "flight":
        raise Fatal(f"no seats to {city}")
    print("Booked the", service)
    return f"{service} in {city}"


async def cancel(booking: str) -> None:
    print("Cancelled the", booking)


@ff.handler
async def book_trip(task: Task, city: str) -> None:
    patient = task.with_options(retries=3, shield=True)
    for service in ("hotel", "car", "flight"):
        booking = await patient.step(f"book {service}", book, service, city)
        await task.on_rollback(f"cancel {service}", cancel, booking)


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
