"""A run does not end over a signal that it has accepted without saying so."""

import logging
from contextlib import suppress

import pytest

from flowfabric import Fatal, SignalTimeout, Task
from flowfabric.contracts.events import ListEventsArgs
from flowfabric.contracts.explaining import ExplainExecutionArgs
from tests.support.simulations import on


async def reported(ff, run):
    """What the events and the explanation say about unread signals."""
    events = (await ff.engine.execute(ListEventsArgs(execution_id=run.execution_id))).events
    why = await ff.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
    told = [event.data for event in events if getattr(event, "name", "") == "signals_unread"]
    return told, why.details.get("unread_signals")


def warnings(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno == logging.WARNING]


@on("memory", "http")
@pytest.mark.parametrize("end", ["completed", "failed", "cancelled"])
async def test_signals_that_no_wait_has_taken_are_reported_at_the_end(ff, sim, caplog, end):
    @ff.handler
    async def collect(task: Task) -> None:
        await task.wait_for_signal("item")
        await task.sleep(60)
        if end == "failed":
            raise Fatal("no")

    run = await ff.submit(collect)
    for name in ("item", "item", "note", "item"):
        await run.signal(name)
    await sim.settle()
    if end == "cancelled":
        await run.cancel()
    assert (await run.wait()).public_state == end
    assert await reported(ff, run) == ([{"count": 3, "names": "item, note"}], ("item", "note"))
    logged = [
        (
            f"{run.execution_id} has completed without reading the signals that it accepted: item, note. "
            "If they matter, send them to another run. [signals_unread]"
        )
    ]
    assert warnings(caplog) == (logged if end == "completed" else [])


async def test_an_answer_to_a_waitpoint_that_is_never_awaited_is_reported(ff, sim):
    @ff.handler
    async def handler(task: Task) -> None:
        await task.create_waitpoint("paid")
        await task.sleep(60)

    run = await ff.submit(handler)
    await sim.settle()
    await run.signal("paid")
    await run.result()
    assert (await reported(ff, run))[1] == ("paid",)


@pytest.mark.parametrize("how", ["alone", "in branches", "approved", "approval timed out"])
async def test_a_signal_that_was_read_is_not_reported(ff, sim, caplog, how):
    @ff.handler
    async def handler(task: Task) -> None:
        if how == "alone":
            await task.wait_for_signal("a")
        elif how == "in branches":
            await task.gather(task.wait_for_signal("a"), task.sleep(60))
        else:
            with suppress(SignalTimeout):
                await task.wait_for_approval(of=["ada", "bo"], quorum=2, timeout=60)

    run = await ff.submit(handler)
    await sim.settle()
    await (run.approve(by="ada") if how.startswith("approv") else run.signal("a"))
    if how == "approved":
        await run.approve(by="bo")
    await run.result()
    assert (await reported(ff, run), warnings(caplog)) == (([], None), [])
