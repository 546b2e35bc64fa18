"""Steps that call real libraries have one effect, and every run of the handler sees the same outcome."""

import asyncio
import subprocess
import traceback
from functools import partial

import pytest

from flowfabric import SyncTask, Task
from flowfabric.contracts.journal import ReadJournalArgs
from tests.system.libraries.cases import SECRET, Receipt, new_key, off_the_loop

pytestmark = [pytest.mark.subprocess, pytest.mark.server, pytest.mark.slow]


async def finish(ff, handler):
    run = await ff.submit(ff.handler(handler))
    await run.result(timeout=60)
    return run


async def test_a_value_survives_a_crash_and_a_wait_and_its_effect_happens_once(ff, case, style, crash_once):
    key, seen = new_key(), []

    async def book(task: Task) -> None:
        seen.append(await off_the_loop(task, case).step("book", case.step, key, False))
        await task.step("crash", crash_once)
        await task.sleep(3_600)

    def book_plainly(task: SyncTask) -> None:
        seen.append(task.step("book", case.step, key, False))
        task.step("crash", crash_once)
        task.sleep(3_600)

    await finish(ff, book if style == "async" else book_plainly)
    assert seen == [Receipt.of(key)] * 3
    assert case.effects(key) == 1


async def test_a_caught_error_is_the_same_after_a_crash_and_a_wait(ff, case, style, crash_once, caplog):
    key, seen, raised = new_key(), [], []

    def look_at(error):
        raised.append(error)
        seen.append((type(error), str(error), type(error.__cause__), case.read(error)))

    async def book(task: Task) -> None:
        try:
            await off_the_loop(task, case).step("book", case.step, key, True)
        except case.error as error:
            look_at(error)
        await task.step("crash", crash_once)
        await task.sleep(3_600)

    def book_plainly(task: SyncTask) -> None:
        try:
            task.step("book", case.step, key, True)
        except case.error as error:
            look_at(error)
        task.step("crash", crash_once)
        task.sleep(3_600)

    run = await finish(ff, book if style == "async" else book_plainly)
    assert seen == [(*seen[0][:3], case.expected)] * 3
    ran = [case.step.__name__ in "".join(traceback.format_tb(error.__traceback__)) for error in raised]
    assert ran == [True, False, False]
    journal = repr(await ff.engine.execute(ReadJournalArgs(execution_id=run.execution_id)))
    assert type(raised[0]).__name__ in journal
    assert SECRET not in journal
    assert "stored without" not in caplog.text


async def test_concurrent_steps_keep_their_own_results(ff, sim, case, style):
    keys, seen = [new_key(delay_ms) for delay_ms in (30, 15, 0)], []

    async def book(task: Task) -> None:
        steps = (off_the_loop(task, case).step("book", case.step, key, False) for key in keys)
        seen.append(await asyncio.gather(*steps))
        await task.sleep(3_600)

    def book_plainly(task: SyncTask) -> None:
        seen.append(task.gather(*(partial(task.step, "book", case.step, key, False) for key in keys)))
        task.sleep(3_600)

    await finish(ff, book if style == "async" else book_plainly)
    assert seen == [[Receipt.of(key) for key in keys]] * 2
    assert [case.effects(key) for key in keys] == [1, 1, 1]


async def test_an_error_from_another_process_is_the_same_after_a_wait(ff, sim):
    seen = []

    def book(task: SyncTask) -> None:
        try:
            task.with_options(process=True).step(
                "book", subprocess.check_output, ["sh", "-c", "echo no; exit 3"]
            )
        except subprocess.CalledProcessError as error:
            seen.append((error.returncode, error.output, str(error), str(error.__cause__)))
        task.sleep(3_600)

    await finish(ff, book)
    assert seen == [(3, b"no\n", *seen[0][2:])] * 2
    assert "in check_output" in seen[0][3]
