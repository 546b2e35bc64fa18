"""A payment that two different people must approve."""

import asyncio
from datetime import timedelta

from flowfabric import ApprovalRequest, FlowFabric, Task
from flowfabric.errors import Unauthorized

ff = FlowFabric()


async def mail(request: ApprovalRequest) -> None:
    print(f"To {request.person}: {request.question} {request.link}")  # links need FF_PUBLIC_URL


@ff.handler
async def pay(task: Task, euros: int) -> str:
    decision = await task.wait_for_approval(
        question=f"Pay {euros} euros?",
        of=["ada", "bob", "cleo"],
        quorum=2,
        notify=mail,
        remind_every=timedelta(days=1),
        timeout=timedelta(days=7),
    )
    people = " and ".join(answer.by for answer in decision.answers)
    return f"Paid, approved by {people}" if decision.approved else "Refused"


async def main() -> None:
    async with ff, ff.worker():
        run = await ff.submit(pay, 12_000)
        while await run.state() in ("waiting", "active"):
            await asyncio.sleep(0.05)

        await run.approve(by="ada")
        await run.approve(by="ada")
        print("Ada has approved twice, and the payment is still", await run.state())
        try:
            await run.approve(by="dan")
        except Unauthorized:
            print("Dan was not asked")
        await run.approve(by="cleo")
        print(await run.result())


if __name__ == "__main__":
    asyncio.run(main())
