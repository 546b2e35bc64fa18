"""Inside a step, progress is stored while the step goes on, and before all that follows it."""

import asyncio
import itertools
import time

import pytest

from flowfabric import SyncTask, Task, errors
from flowfabric.contracts.executions import UpdateProgressArgs
from flowfabric.task.leases import progress
from tests.support.polling import until
from tests.worker.fixtures import app  # noqa: F401 - a fixture
from tests.worker.stage import ended, working


@pytest.fixture
def sent(app, monkeypatch):  # noqa: F811
    """The names of the commands, or the messages of the reports, that reach the engine."""
    commands, execute = [], app.engine.execute

    async def note(command, **options):
        is_report = isinstance(command, UpdateProgressArgs)
        commands.append(command.progress_message if is_report else type(command).__name__)
        return await execute(command, **options)

    monkeypatch.setattr(app.engine, "execute", note)
    monkeypatch.setattr(progress, "INTERVAL_S", 600)
    return commands


async def shown(run):
    view = await run.view()
    return view.progress_pct, view.progress_message


@pytest.mark.parametrize(("is_sync", "fails"), [(False, False), (True, False), (False, True)])
async def test_the_latest_report_replaces_the_others_and_precedes_the_steps_end(app, sent, is_sync, fails):  # noqa: F811
    async def read(task: Task) -> None:
        async def rows():
            await task.progress(1, "first")
            await until(lambda: "first" in sent)
            for row in range(100):
                await task.progress(row, f"row {row}")
            await task.progress(100)
            assert not fails

        await task.step("rows", rows)

    def read_sync(task: SyncTask) -> None:
        task.step("rows", lambda: [task.progress(row + 1, f"row {row}") for row in range(100)])

    async with working(app):
        await ended(run := await app.submit(app.handler(read_sync if is_sync else read)))
    end = "FailExecutionArgs" if fails else "RecordStepArgs"
    assert len([one for one in sent if one.startswith(("row", "first"))]) == 2
    assert (sent.index("row 99") < sent.index(end), await shown(run)) == (True, (100, "row 99"))


async def test_a_frame_does_not_overtake_a_report(app, sent):  # noqa: F811
    @app.handler
    async def handler(task: Task) -> None:
        async def work():
            for word in "ab":
                await task.progress(message=word)
                await task.emit("word", word)

        await task.step("work", work)

    async with working(app):
        await ended(await app.submit(handler))
    assert [one for one in sent if one in ("a", "b", "AppendFrameArgs")] == [
        "a",
        "AppendFrameArgs",
        "b",
        "AppendFrameArgs",
    ]


@pytest.mark.realtime
async def test_the_last_report_is_stored_while_the_step_still_runs(app):  # noqa: F811
    may_end = asyncio.Event()

    @app.handler
    async def handler(task: Task) -> None:
        async def work():
            for row in range(50):
                await task.progress(row, f"row {row}")
            await may_end.wait()

        await task.step("work", work)

    async def is_stored():
        return await shown(run) == (49, "row 49")

    async with working(app):
        run = await app.submit(handler)
        await until(is_stored)
        may_end.set()
        await ended(run)


async def test_a_wrong_report_is_refused_where_it_is_made(app):  # noqa: F811
    @app.handler
    async def handler(task: Task) -> None:
        async def work():
            with pytest.raises(errors.InvalidInput, match="progress_pct"):
                await task.progress(101)

        await task.step("work", work)

    async with working(app):
        assert (await ended(await app.submit(handler))).public_state == "completed"


@pytest.mark.realtime
async def test_a_cancellation_stops_a_sync_step_that_reports(app):  # noqa: F811
    did = []

    @app.handler
    def handler(task: SyncTask) -> None:
        def work():
            try:
                for row in itertools.count():
                    task.progress(message=str(row))
                    did[:] = ["working"]
            finally:
                did.append("stopped")

        task.step("work", work)

    async with working(app, lease_ttl_ms=600_000):
        run = await app.submit(handler)
        await until(lambda: did)
        await run.cancel()
        await until(lambda: "stopped" in did)


@pytest.mark.realtime
async def test_the_report_of_a_phase_is_stored_before_the_phase_blocks_the_loop(app, monkeypatch):  # noqa: F811
    stored, seen, execute = [None], [], app.engine.execute

    async def note(command, **options):
        result = await execute(command, **options)
        stored.append(getattr(command, "progress_message", stored[-1]))
        return result

    monkeypatch.setattr(app.engine, "execute", note)
    monkeypatch.setattr(progress, "WAIT_S", 60)

    @app.handler
    async def handler(task: Task) -> None:
        async def work():
            for phase in ("load", "join", "save"):
                await task.progress(message=phase)
                seen.append(stored[-1])
                time.sleep(progress.INTERVAL_S)  # noqa: ASYNC251

        await task.step("work", work)

    async with working(app):
        await ended(await app.submit(handler))
    assert seen == ["load", "join", "save"]
