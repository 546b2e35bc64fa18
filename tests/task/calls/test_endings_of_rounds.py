"""The compensations of a run that restarts: at a restart, between two rounds, and after a replay."""

import pytest

from flowfabric import Task
from tests.support.simulations import everywhere


@everywhere
@pytest.mark.parametrize("crashes", [0, 1])
async def test_on_end_can_tell_a_restart_from_the_end(ff, sim, crashes):
    endings, pending = [], [sim.crash] * crashes

    @ff.handler
    async def count(task: Task, number: int = 0) -> None:
        async def record() -> None:
            if pending:
                await pending.pop()()
            endings.append((task.ending.state, task.ending.restarts))

        await task.on_end("record", record)
        return None if number else await task.restart(1)

    await (await ff.submit(count)).result()
    assert endings == [("completed", True), ("completed", False)]
