"""A failed attempt with leftovers is rehearsed once, with no visible effect beyond one more re-run."""

import asyncio
import logging

import pytest

from flowfabric import Depends, FlowFabric, Task
from flowfabric.worker.runs import runner
from tests.support.clocks import LIMIT_S, skip_time
from tests.task.matching.retries.programs import Errors, act, clock, crash_once, once_each, save, work, world


@pytest.fixture
def rehearsed(monkeypatch):
    """The index of the attempt that each rehearsal has repeated."""
    attempts, rehearse = [], runner.rehearse

    def counting(rehearsal, *arguments, **options):
        attempts.append(rehearsal.attempt.attempt_index)
        return rehearse(rehearsal, *arguments, **options)

    monkeypatch.setattr(runner, "rehearse", counting)
    return attempts


async def alerting(task, *call):
    try:
        await task.step("job", *call or (act, "job"))
    except ConnectionError as error:
        await task.step("alert", act, "alert", str(error))
        raise


@pytest.mark.slow
@pytest.mark.parametrize("failures", [2, 1, 3])
async def test_each_failed_attempt_is_rehearsed_once_however_often_its_retry_waits(
    finish, did, rehearsed, failures
):
    async def job(task: Task):
        try:
            await task.step("job", act, "job")
            for _ in range(3):
                await task.sleep(60)
        finally:
            await task.step("release", act, "release", clock())

    await finish(job, *["job"] * failures)
    assert rehearsed == list(range(failures))
    assert did == ["release", "job"]


@pytest.mark.parametrize("crashing", ["job", "after"])
async def test_a_crash_in_the_retry_causes_no_second_rehearsal(finish, did, rehearsed, crashing):
    async def act_or_crash(effect):
        if world.failures and effect == crashing:
            await crash_once()
        act(effect)

    async def job(task: Task):
        try:
            await task.step("job", act_or_crash, "job")
            await task.step("after", act_or_crash, "after")
        finally:
            await task.step("release", act, "release", clock())

    await finish(job, "job")
    assert world.tries["crash"] == 2
    assert rehearsed == [0]
    assert did == ["release", "job", "after"]


async def test_an_attempt_without_leftovers_is_not_rehearsed(finish, rehearsed):
    attempts = []

    async def job(task: Task):
        attempts.append(task.attempt)
        await task.step("before", act, "before")
        await task.step("job", act, "job")

    await finish(job, "job", "job")
    assert (attempts, rehearsed) == ([0, 1, 2], [])


def track_errors():
    try:
        yield
    except Exception:
        act("tracked")
        raise


class TestWithErrorTracker:
    @pytest.fixture
    def ff(self):
        return FlowFabric("memory://", dependencies=[Depends(track_errors)])

    async def test_the_apps_dependency_sees_a_failure_once(self, finish, did):
        async def job(task: Task):
            await alerting(task)
            for _ in range(2):
                await task.sleep(60)
                await task.step("poll", act, "poll")

        await finish(job, "job")
        assert did == ["alert", "tracked", "job", "poll", "poll"]


async def test_a_provider_that_cleans_up_after_a_failure_keeps_the_retrys_files(sim, finish, did):
    files = []

    async def folder():
        try:
            yield files
        except Exception:
            act("clear")
            files.clear()
            raise

    def download(target):
        act("job")
        target.append("video")

    async def job(task: Task, target: list = Depends(folder)):
        await alerting(task, download, target)
        await task.wait_for_approval(question="Publish?")
        await task.step("publish", save, target)

    sim.answers["approval"] = True
    await finish(job, "job")
    assert did == ["alert", "clear", "job", "save video"]


async def test_an_error_is_logged_and_stored_once(finish, caplog):
    async def job(task: Task):
        try:
            await task.step("job", act, "job")
        except ConnectionError:
            logging.getLogger("shop").exception("shipping failed")
            await task.step("status", act, "failed")
            raise
        await task.sleep(60)
        await task.step("status", act, "done")

    run = await finish(job, "job")
    assert caplog.messages.count("shipping failed") == 1
    assert sum(one.message.startswith("shipping failed") for one in await run.logs()) == 1


async def test_the_frames_notes_and_tags_of_a_failure_are_not_written_again(finish):
    async def job(task: Task):
        try:
            await task.step("job", act, "job")
        except ConnectionError as error:
            await task.emit("error", str(error))
            await task.note(phase="failed")
            await task.set_tags({"phase": "failed"})
            await task.progress(0, "failed")
            await task.step("alert", act, "alert", str(error))
            raise
        await task.note(phase="done")
        await task.set_tags({"phase": "done"})
        await task.sleep(60)
        await task.emit("done")

    run = await finish(job, "job")
    assert [one.content["type"] async for one in run.follow() if one.name == "frame"] == ["error", "done"]
    assert (await run.notes())["phase"] == (await run.view()).tags["phase"] == "done"


@pytest.mark.realtime
async def test_a_rehearsal_does_not_count_towards_the_attempts_timeout(finish, did, rehearsed):
    async def model():
        if world.failures:
            skip_time(LIMIT_S + 1)  # The timeout has room for this once, but not twice.
            await asyncio.sleep(0.05)

    async def job(task: Task, _model: None = Depends(model)):
        await alerting(task)

    await finish(job, "job", retries=1, timeout=2 * LIMIT_S)
    assert (did, rehearsed) == (["alert", "job"], [0])


@pytest.mark.realtime
async def test_the_rehearsal_of_a_timed_out_attempt_returns_its_connection(finish, did):
    async def connection():
        act("open")
        try:
            yield
        finally:
            await asyncio.sleep(0)
            act("close")

    async def hang_at_first():
        if "failed" not in world.did:
            skip_time()
            await asyncio.Event().wait()
        act("job")

    async def job(task: Task, _connection: None = Depends(connection)):
        state = {"status": "failed"}
        try:
            await task.step("job", hang_at_first)
            state["status"] = "done"
        finally:
            await task.step("save", lambda: act(state["status"]))

    await finish(job, timeout=LIMIT_S)
    assert did == ["open", "failed", "close", "open", "close", "open", "job", "done", "close"]


@pytest.mark.slow
async def test_a_resident_handler_closes_every_session_and_repeats_no_step(finish, did):
    sessions = []

    async def session():
        sessions.append("open")
        try:
            yield
        finally:
            sessions.pop()

    async def job(task: Task, _session: None = Depends(session)):
        with Errors() as errors:
            for item in range(40):
                with errors.collect():
                    await alerting(task, work, item)
                await task.sleep(1)

    await finish(job, "work 20", resident=True)
    assert sorted(did) == ["alert", *once_each("work", items=range(40))]
    assert sessions == []


async def test_a_provider_that_fails_in_the_rehearsal_leaves_it_to_the_next_attempt(finish, did, rehearsed):
    def database():
        if world.failures == 1:
            act("connect")

    async def job(task: Task, _database: None = Depends(database)):
        done = []
        try:
            for item in "abc":
                await task.step("work", work, item)
                done.append(item)
        finally:
            await task.step("checkpoint", lambda: save(done))

    await finish(job, "work b", "connect")
    assert did == ["work a", "save a", "work b", "work c", "save abc"]
    assert rehearsed == [0, 0]


async def test_a_cleanup_that_the_end_of_a_rehearsal_causes_gets_no_other_calls_result(finish):
    results = []

    async def job(task: Task):
        async def beside(has_failed):
            try:
                await has_failed.wait()
                await task.now()
                await task.step("echo", str, "sent")
            finally:
                results.append(await task.step("echo", str, "closed"))

        async def fail(has_failed):
            try:
                await task.step("job", act, "job")
            finally:
                has_failed.set()
                await task.step("release", act, "release")

        has_failed = asyncio.Event()
        for error in filter(
            None, await asyncio.gather(fail(has_failed), beside(has_failed), return_exceptions=True)
        ):
            raise error

    await finish(job, "job")
    assert set(results) == {"closed"}


@pytest.mark.realtime
async def test_a_rehearsal_that_hangs_is_stopped_and_the_retry_runs(finish, did, monkeypatch):
    monkeypatch.setattr("flowfabric.worker.runs.rehearsal.REHEARSAL_S", LIMIT_S)

    async def job(task: Task):
        world.tries["runs"] += 1
        if world.tries["runs"] == 2:
            try:
                skip_time()
                await asyncio.Event().wait()
            finally:
                act("stopped")
        await alerting(task)

    await finish(job, "job")
    assert did == ["alert", "stopped", "job"]


async def test_a_rehearsal_repeats_no_submission(ff, finish, did, rehearsed):
    @ff.handler
    async def page():
        act("page")

    async def job(task: Task):
        await ff.submit(page)
        await alerting(task)

    await finish(job, "job")
    assert (sorted(did), rehearsed) == (["alert", "job", "page"], [0])
