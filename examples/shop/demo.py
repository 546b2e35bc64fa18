"""A web shop whose order and submission commit together, and whose payment webhook arrives early."""

import asyncio
import uuid
from datetime import timedelta

import httpx
from fastapi import FastAPI, HTTPException
from orders import save_order
from pydantic import BaseModel

from flowfabric import FlowFabric, FlowFabricError, Task, step
from flowfabric.integrations.fastapi import error_response, lifespan

ff = FlowFabric()
app = FastAPI(lifespan=lifespan(ff), exception_handlers={FlowFabricError: error_response})


class Payment(BaseModel):
    event_id: str
    order_id: str
    cents: int


@step
async def ship(item: str, cents: int) -> None:
    print(f"Shipped the {item} for {cents} cents")


@ff.handler(signals={"paid": Payment})
async def fulfil(task: Task, item: str) -> None:
    paid = await task.wait_for_signal("paid", payload_type=Payment, timeout=timedelta(days=3))
    await ship(item, paid.payload.cents)


@app.put("/orders/{order_id}")
async def place_order(order_id: str, item: str) -> None:
    async with save_order(ff, fulfil, order_id, item):
        if item == "unicorn":  # a failure just before the commit undoes both the row and the submission
            raise HTTPException(409, "sold out")


@app.post("/webhooks/payment")
async def payment_arrived(payment: Payment) -> None:
    # A real shop checks the provider's signature first.
    run = ff.run(idempotency_key=payment.order_id)
    await run.signal("paid", payment, idempotency_key=payment.event_id)


async def main() -> None:
    client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop")
    orders = {item: uuid.uuid4().hex for item in ("lamp", "unicorn")}
    async with ff, client:
        for item, order_id in orders.items():
            placed = await client.put(f"/orders/{order_id}", params={"item": item})
            payment = {"event_id": "event 1", "order_id": order_id, "cents": 4_900}
            hooks = [(await client.post("/webhooks/payment", json=payment)).status_code for _ in range(2)]
            print(f"{item}: order {placed.status_code}, webhook sent twice {hooks}")

        print("Only now a worker starts")
        async with ff.worker():
            await ff.run(idempotency_key=orders["lamp"]).result()


if __name__ == "__main__":
    asyncio.run(main())
