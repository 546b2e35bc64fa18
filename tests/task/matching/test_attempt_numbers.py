"""Reading ``task.attempt`` excuses a skipped step only until that attempt has reached all recorded steps."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import FlowFabric, SyncTask
from flowfabric.contracts import ReadJournalArgs
from tests.support.dry_runs import dry_run
from tests.task.matching.drifting import app_with, fail, use, why


def shop(name, **options):
    ff = FlowFabric("memory://")

    @ff.handler(retries=1, backoff=1, **options)
    def job(task: SyncTask) -> None:
        attempt = task.attempt
        task.step(name, use)
        task.step("reserve", use if attempt else fail)
        task.sleep(60)

    return ff


@pytest.mark.parametrize("options", [{"strict": True}, {"version": 1}], ids=str)
async def test_a_renamed_step_is_held_back_although_the_attempt_was_read(simulating, options):
    async with simulating(ff := shop("charge", **options)) as sim:
        run = await ff.submit("job")
        await sim.advance(10)
        await sim.deploy(new := shop("pay", **options))
        assert (await dry_run(sim.engine, new.handlers, "default", run.execution_id)).held_back
        await sim.advance(60)
        assert "'pay' would run, but 'charge' was recorded" in await why(sim, run)


async def test_a_journal_of_format_5_gets_no_new_role(simulating, monkeypatch):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 5)
    async with simulating(ff := shop("charge")) as sim:
        run = await ff.submit("job")
        await run.result()
        page = await sim.engine.execute(ReadJournalArgs(execution_id=run.execution_id, with_order=True))
        assert "caught_up" not in {entry.role for entry in page.entries}


async def steps(task, names):
    for name in names:
        await (task.sleep(1) if name == "-" else task.step(name, use))


async def timed_out_wait(task):
    if task.attempt:
        with suppress(TimeoutError):
            await asyncio.wait_for(task.wait_for_signal("never"), 1)
    await steps(task, "a")


async def by_notes(task):
    await steps(task, "a" if task.attempt < 2 or not task.notes else "b")
    if task.attempt == 2:
        await task.note(seen=True)


CORRECT = {
    "a fallback": lambda task: steps(task, "abc"[task.attempt]),
    "a step before": lambda task: steps(task, "b" * task.attempt + "a"),
    "a pause before": lambda task: steps(task, "-" * task.attempt + "a"),
    "another order": lambda task: steps(task, "b-a" if task.attempt else "ab"),
    "a late fallback": lambda task: steps(task, "aab"[task.attempt] + "-"),
    "branches": lambda task: task.gather(steps(task, "-b" * task.attempt + "a"), steps(task, "c")),
    "a longer winner": lambda task: task.race(steps(task, "a" + "b" * task.attempt), task.sleep(999)),
    "drift": lambda task: task.step("a", use, task.attempt),
    "task.resumed": lambda task: steps(task, "b" if task.attempt and task.resumed else "a"),
    "task.notes": by_notes,
    "a cancelled wait": timed_out_wait,
}


@pytest.mark.slow
@pytest.mark.parametrize("program", CORRECT)
async def test_a_handler_may_take_another_path_in_each_attempt(simulating, program):
    async def body(task):
        await CORRECT[program](task)
        await task.step("flaky", use if task.attempt == 2 else fail)

    async with simulating(ff := app_with(body, strict=True, handler={"retries": 2, "backoff": 1})) as sim:
        run = await ff.submit("job")
        await sim.advance(150)
        assert await run.state() == "completed", await why(sim, run)
