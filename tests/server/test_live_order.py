"""A reader that catches up receives updates in the order in which they happened."""

from functools import partial
from itertools import groupby, pairwise

import pytest
from msgspec.structs import replace

from flowfabric import FlowFabric, Retry, Task
from flowfabric.client import updates
from flowfabric.contracts.events import Family, TailEventsArgs, family_of
from flowfabric.server import ServerOptions, Service
from flowfabric.server.live import sources
from flowfabric.testing import simulate
from tests.server.live import Follower
from tests.support.simulations import everywhere

FRAMES = updates.FRAME_ROWS + 2


def app():
    ff = FlowFabric()

    @ff.handler(retries=1)
    async def talk(task: Task):
        for number in range(FRAMES):
            await task.emit("word", f"{task.attempt}.{number}")
        if not task.attempt:
            raise Retry
        await task.note(phase="done")
        await task.progress(100)

    @ff.handler
    async def quiet():
        pass

    return ff


async def told(ff, path, cursor="start"):
    service = Service(ff.engine, ServerOptions())
    async with Follower(service, path, {"Last-Event-ID": cursor}) as follower:
        messages = await follower.rest()
    service.close()
    # The latest steps are repeated after a reconnect.
    return [message for message in messages if message.name != "step"]


@everywhere
async def test_the_latest_values_follow_the_frames_before_them_from_any_cursor(simulating):
    ff = app()
    async with simulating(ff):
        run = await ff.submit("talk")
        await run.result()
        seen = [update async for update in run.follow()]
        assert [update.content.get("payload", update.name) for update in seen] == [
            *(f"{attempt}.{number}" for attempt in (0, 1) for number in range(FRAMES)),
            *("note", "progress", "state", "ended"),
        ]
        for index in (0, FRAMES - 1, 2 * FRAMES - 1):
            assert [update async for update in run.follow(after=seen[index].cursor)] == seen[index + 1 :]


@everywhere
async def test_notes_and_progress_keep_their_places_among_the_frames(simulating):
    ff = FlowFabric()

    @ff.handler
    async def report(task: Task, calls: list[str]):
        for call in calls:
            await {"note": partial(task.note, page=1), "progress": partial(task.progress, 1)}.get(
                call, partial(task.emit, "word")
            )()

    async with simulating(ff):
        for calls in (
            ["note", "frame", "progress", "frame"],
            [*["frame"] * updates.FRAME_ROWS, "progress", "note", "frame"],
            ["frame", "note", "progress"],
        ):
            run = await ff.submit(report, calls)
            await run.result()
            assert [update.name async for update in run.follow()] == [*calls, "state", "ended"]


async def test_the_active_state_precedes_the_frames_of_its_attempt():
    ff, names = FlowFabric(), []

    @ff.handler
    async def talk(task: Task):
        await task.emit("word", "first")
        await task.step("listen", listen, task.execution_id)

    async def listen(execution_id):
        following = ff.run(execution_id).follow()
        names.extend([(await anext(following)).name for _ in range(2)])
        await following.aclose()

    async with simulate(ff):
        await (await ff.submit(talk)).result()
    assert names == ["state", "frame"]


@pytest.mark.slow
async def test_the_live_route_puts_frames_between_the_events_around_them(monkeypatch):
    monkeypatch.setattr(sources, "PAGE_ROWS", 2)
    ff = app()
    async with simulate(ff):
        run = await ff.submit("talk")
        await run.result()
        path = f"/v1/live/executions/{run.execution_id}?families=lease,completion"
        seen = await told(ff, path)
        attempt = ["acquired", *["frame"] * FRAMES, "released"]
        names = [message.content.get("change", message.name) for message in seen]
        assert [name for name in names if name not in ("renewed", "note", "progress")] == [
            *attempt * 2,
            *("completion", "state", "ended"),
        ]
        for index in range(0, 2 * len(attempt), 3):
            assert await told(ff, path, seen[index].place) == seen[index + 1 :]


async def test_a_flow_ends_after_all_its_events_however_many_others_lie_between(monkeypatch):
    ff = app()
    async with simulate(ff):
        for _ in range(3):
            await (await ff.submit("quiet")).result()
        flow = ff.flow("chain")
        flow.add("quiet", name="second", after=[flow.add("quiet", name="first")])
        run = await ff.submit_flow(flow)
        await run.wait()
        whole = await told(ff, f"/v1/live/flows/{run.flow_id}")
        monkeypatch.setattr(sources, "PAGE_ROWS", 2)
        assert await told(ff, f"/v1/live/flows/{run.flow_id}") == whole
        assert [message.name for message in whole].count("completion") == 2


@everywhere
async def test_a_feed_of_all_families_is_in_commit_order_across_pages(simulating):
    ff = app()
    async with simulating(ff):
        run = await ff.submit("quiet")
        await run.result()
        command = TailEventsArgs(families=frozenset(Family), execution_id=run.execution_id, after="start")
        whole = (await ff.engine.execute(command)).events
        assert [family for family, _ in groupby(map(family_of, whole))] == [
            "execution",
            "lease",
            "completion",
        ]
        for previous, event in pairwise(whole):
            page = await ff.engine.execute(replace(command, after=previous.cursor, limit=1))
            assert page.events == (event,)
