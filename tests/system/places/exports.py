"""A handler with several places. It writes to the soak's ledger for as long as it has one."""

import asyncio

from flowfabric import FlowFabric, Task, Template
from tests.campaigns.soak import ledger

PLACES = 3
LOOK_S, SLEEP_S, CLEANUP_S = 0.05, 0.3, 0.3


def release_file(customer, number):
    """Return the file whose existence lets an export end."""
    return ledger.run_folder() / f"release-{customer}-{number}"


async def export(task: Task, customer: str, number: int, sleeps: bool) -> None:
    """Keep a place until released: in one long step, or in sleeps, during which no worker has the run."""

    def record():
        ledger.write("inside", customer=customer, number=number)

    async def work() -> bool:
        record()
        try:
            while True:
                await asyncio.sleep(LOOK_S)
                record()
                if (is_released := release_file(customer, number).exists()) or sleeps:
                    return is_released
        except asyncio.CancelledError:
            await asyncio.sleep(CLEANUP_S)  # A successor that starts before this ends is one too many.
            record()
            raise

    while not await task.step("work", work):
        await task.sleep(SLEEP_S)


def register(app):
    return app.handler(lock=Template("exports/{customer}"), places=PLACES)(export)


ff = FlowFabric()
register(ff)
