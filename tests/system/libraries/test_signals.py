"""The tasks and threads that a library starts inside a step do not change how the handler waits."""

import pytest

from flowfabric import SyncTask, Task
from tests.system.libraries.cases import new_key, off_the_loop

pytestmark = [pytest.mark.subprocess, pytest.mark.server, pytest.mark.slow]


async def test_each_signal_after_a_step_arrives(ff, sim, case, style):
    keys = [new_key(), new_key()]

    async def book(task: Task) -> list[int]:
        payloads = []
        for key in keys:
            await off_the_loop(task, case).step("book", case.step, key, False)
            payloads.append((await task.wait_for_signal("next")).payload)
        return payloads

    def book_plainly(task: SyncTask) -> list[int]:
        payloads = []
        for key in keys:
            task.step("book", case.step, key, False)
            payloads.append(task.wait_for_signal("next").payload)
        return payloads

    run = await ff.submit(ff.handler(book if style == "async" else book_plainly))
    for payload in (1, 2):
        assert await sim.waits(run) == ["next"]
        await run.signal("next", payload)
    assert await sim.waits(run) == []
    assert await run.result(timeout=60) == [1, 2]
    assert [case.effects(key) for key in keys] == [1, 1]
