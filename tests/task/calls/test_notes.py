"""Notes, summaries, and following a run."""

import asyncio

import pytest

from flowfabric import FlowFabric, Retry, SyncTask, Task, errors, sync
from flowfabric.contracts import ListStepsArgs, ReadNotesArgs, SummaryMode
from flowfabric.server import ServerOptions, Service
from flowfabric.testing import crash_at_each_step, simulate
from tests.engine.losses import losing
from tests.server.live import Follower
from tests.support.simulations import exact_instants, on_each_store


async def named(name, updates):
    return [update.content async for update in updates if update.name == name]


@pytest.mark.slow
async def test_a_note_outside_of_steps_is_written_once_despite_a_crash_at_any_point():
    ff = FlowFabric()

    @ff.handler(retries=1)
    async def count(task: Task):
        for _ in range(2):
            await task.note(rounds=task.notes.get("rounds", 0) + 1)
            await task.sleep(1)
        if not task.attempt:
            raise Retry
        return task.notes

    async for crash in crash_at_each_step(ff, count):
        assert crash.result == {"rounds": 2}, crash.place


@on_each_store
async def test_followers_get_the_changed_notes(ff, sim):
    @ff.handler
    async def report(task: Task):
        await task.note(phase="drafting", pages=1, title="Tides")
        await task.sleep(60)
        await task.note(phase=None, pages=2)

    run = await ff.submit(report)
    assert (await named("note", run.follow()))[1:] == [{"phase": None, "pages": 2}]
    assert await named("note", run.follow()) == [await run.notes()] == [{"pages": 2, "title": "Tides"}]


async def test_notes_that_would_be_too_large_together_change_nothing(ff, sim):
    @ff.handler
    async def report(task: Task):
        await task.note(one="x" * 40_000)
        await task.note(two="x" * 40_000)

    run = await ff.submit(report)
    with pytest.raises(errors.RunFailed, match="65536 bytes in all"):
        await run.result()
    assert list(await run.notes()) == ["one"]


@pytest.mark.parametrize(("keep_journal", "found"), [(True, {"done": True}), (False, {})])
async def test_notes_last_as_long_as_the_journal(ff, sim, keep_journal, found):
    @ff.handler
    async def report(task: Task):
        before = task.notes
        await task.note(done=True)
        return before

    run = await ff.submit(report)
    await run.result()
    await run.replay(keep_journal=keep_journal)
    assert await run.result() == found


@pytest.mark.slow
async def test_every_cursor_leads_to_the_later_frames_once_also_across_attempts(ff, sim):
    payloads = ["text", {"a": 1}, b"bytes", b"\xff"]

    @ff.handler(retries=1)
    async def report(task: Task):
        for payload in payloads:
            await task.emit("part", payload)
        raise Retry

    run = await ff.submit(report)
    updates = [update async for update in run.follow()]
    frames = [{"type": "part", "payload": one, "attempt": attempt} for attempt in (0, 1) for one in payloads]
    assert (updates[-1].name, updates[-1].content["state"]) == ("ended", "failed")
    for update in updates:
        if update.name == "frame":
            assert update.content == frames.pop(0)
        assert await named("frame", run.follow(after=update.cursor)) == frames
    assert frames == []


@pytest.mark.slow
async def test_removed_frames_are_an_error_for_a_resuming_follower_but_not_for_a_new_one(ff, sim):
    @ff.handler(max_frames=2)
    async def report(task: Task):
        for number in range(5):
            await task.step("write", task.emit, "part", number)
            await task.sleep(1)

    run = await ff.submit(report)
    first, *_ = [update.cursor async for update in run.follow() if update.name == "frame"]
    assert [frame["payload"] for frame in await named("frame", run.follow())] == [3, 4]
    with pytest.raises(errors.EventsTrimmed):
        await named("frame", run.follow(after=first))
    [text] = [text async for text in run.follow(after=first).as_sse()]
    assert text.startswith('id: end\nevent: error\ndata: {"code":"events_trimmed"')


async def test_the_live_route_tells_of_a_step_while_its_handler_goes_on(ff, sim):
    seen, connected = asyncio.Event(), asyncio.Event()

    @ff.handler
    async def report(task: Task):
        await task.note(phase="drafting")
        await connected.wait()
        await task.step("write/read", int)
        await seen.wait()
        await task.step("check", int)

    run = await ff.submit(report)
    service = Service(sim.engine, ServerOptions())
    async with Follower(service, f"/v1/live/executions/{run.execution_id}") as follower:
        assert (await follower.until("note")).content == {"phase": "drafting"}
        connected.set()
        assert (await follower.until("step")).content["name"] == "write/read"
        seen.set()
        assert [told.content["name"] for told in await follower.rest() if told.name == "step"] == ["check"]


@exact_instants
async def test_steps_are_listed_from_an_instant_on_and_notes_inside_them_take_no_place(ff, sim):
    @ff.handler
    async def report(task: Task):
        for page in (1, 2):
            await task.sleep(60)
            await task.step("write", task.note, page=page)

    run = await ff.submit(report)
    since = (await run.wait()).completed_at
    page = await ff.engine.execute(ListStepsArgs(execution_id=run.execution_id, since=since))
    assert [(step.name, step.ordinal) for step in page.steps] == [("write", 1)]
    assert (await ff.engine.execute(ReadNotesArgs(execution_id=run.execution_id))).document == b'{"page":2}'


def test_a_plain_handler_writes_notes_and_a_rolling_summary():
    ff = sync.FlowFabric()

    @ff.handler
    def report(task: SyncTask):
        task.note(phase="drafting")
        task.emit("totals", {"pages": 1, "title": "Tides"}, mode=SummaryMode())
        task.emit("totals", {"pages": 2}, mode=SummaryMode())
        return task.notes

    with simulate(ff):
        run = ff.submit(report)
        assert "event: ended\n" in list(run.follow().as_sse())[-1]
        assert run.result() == run.notes() == {"phase": "drafting"}
        assert (run.summary(), run.summary(attempt=1)) == ({"pages": 2, "title": "Tides"}, None)


@pytest.mark.slow
async def test_a_follower_gets_a_note_that_changes_from_zero_to_false(ff, sim):
    @ff.handler
    async def report(task: Task):
        for value in (0, False, [1], [True]):
            await task.note(value=value)
            await task.sleep(1)

    notes = await named("note", (await ff.submit(report)).follow())
    assert repr([note["value"] for note in notes]) == "[0, False, [1], [True]]"


@pytest.mark.slow
@pytest.mark.parametrize("attempts", [1, 3, 4])
async def test_a_follower_that_resumes_after_a_restore_gets_every_new_frame(ff, sim, attempts):
    outcomes = [False, False, True, *[False] * (attempts - 1), True]

    @ff.handler(retries=5)
    async def report(task: Task):
        await task.emit("part", len(outcomes))
        if not outcomes.pop(0):
            raise OSError

    run = await ff.submit(report, delay=1)
    async with losing(sim.engine):
        *_, cursor = [update.cursor async for update in run.follow() if update.name == "frame"]
    sim._clock.advance(1_000)
    await run.result()
    frames = await named("frame", run.follow(after=cursor))
    assert [frame["payload"] for frame in frames] == list(range(attempts, 0, -1))


@pytest.mark.parametrize("kept", [{}, {"phase": "paying"}])
async def test_a_follower_that_resumes_gets_all_notes_even_if_none_is_left(ff, sim, kept):
    @ff.handler
    async def pay(task: Task):
        await task.note(warning="declined", **kept)
        await task.sleep(1)
        await task.note(warning=None)

    run = await ff.submit(pay)
    cursor, *_ = [update.cursor async for update in run.follow() if update.name == "note"]
    assert await named("note", run.follow(after=cursor)) == [kept]
