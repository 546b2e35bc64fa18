"""``follow`` reports each open approval once, with its question and without its secrets."""

import asyncio
import json

from pydantic import BaseModel, Field

from flowfabric import Task
from tests.support.polling import until
from tests.support.simulations import also_served, on_each_store


async def next_approval(updates):
    async for update in updates:
        if update.name == "approval":
            return update
    return None


@on_each_store
async def test_an_approval_follows_the_frames_before_it_and_is_reported_once(ff, sim):
    @ff.handler
    async def refund(task: Task):
        for cents in (5, 7):
            await task.emit("offer", cents)
            await task.wait_for_approval("refund", question=f"Refund {cents}?")

    run, seen = await ff.submit(refund), []
    async for update in run.follow():
        if update.name == "approval":
            await run.approve(update.content["waitpoint_id"], by="ada")
        if update.name in ("frame", "approval"):
            seen.append(update.content.get("question") or update.content["payload"])
    assert seen == [5, "Refund 5?", 7, "Refund 7?"]
    assert await next_approval(run.follow()) is None


@also_served
async def test_a_reader_that_joins_or_resumes_gets_all_open_approvals_and_no_other_wait(ff, sim):
    @ff.handler
    async def refund(task: Task):
        asking = (task.wait_for_approval(name, question=f"{name}?") for name in "ab")
        await task.gather(task.wait_for_signal("paid"), *asking)

    run, cursor = await ff.submit(refund), None
    await sim.settle()
    for _ in range(2):
        updates = run.follow(after=cursor)
        found = [await next_approval(updates) for _ in "ab"]
        assert sorted(one.content["question"] for one in found) == ["a?", "b?"]
        assert (await anext(updates)).content["state"] == "suspended"
        cursor = found[-1].cursor
        await updates.aclose()


async def test_an_approval_is_reported_while_another_branch_keeps_the_run_active(ff):
    seen = []

    @ff.handler
    async def refund(task: Task):
        async def ask():
            await asyncio.sleep(0.02)
            await task.wait_for_approval("refund", question="Refund?")

        await task.race(ask(), task.step("work", until, lambda: bool(seen)))

    async with ff, ff.worker():
        async for update in (await ff.submit(refund)).follow():
            seen += [update.content["question"]] if update.name == "approval" else []
    assert seen == ["Refund?"]


@also_served
async def test_a_browser_gets_a_calls_arguments_and_their_edit_without_secrets(ff, sim):
    class Card(BaseModel):
        pin: str = Field(json_schema_extra={"format": "password"})

    def login(user: str, card: Card, cents: float): ...

    @ff.handler
    async def enter(task: Task):
        arguments = {"user": "ana", "card": Card(pin="hunter2"), "cents": 1.5}
        await task.approve_call(login, arguments, of=["ada", "omar"], quorum=2, editable=True)

    async def next_data():
        async for event in events:
            if "event: approval" in event:
                assert "hunter2" not in event
                return json.loads(event.partition("data: ")[2])
        return None

    run = await ff.submit(enter)
    events = run.follow().as_sse()
    first = await next_data()
    assert (first["arguments"], first["editable"]) == (
        {"user": "ana", "card": {"pin": "***"}, "cents": 1.5},
        True,
    )
    await run.approve("login", by="ada", arguments=first["arguments"] | {"user": "bo"})
    assert '"bo"' in (await next_data())["question"]
    await events.aclose()
