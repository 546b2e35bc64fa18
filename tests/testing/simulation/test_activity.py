"""The commands of a simulated worker, as crash points and ledgers see them."""

import logging

import pytest

from flowfabric import Task
from flowfabric.contracts import CancelExecutionArgs
from flowfabric.contracts.journal import RecordStepArgs


@pytest.mark.parametrize("has_log", [False, True], ids=["alone", "in a batch"])
async def test_a_refused_command_is_not_reported_as_done(ff, sim, has_log):
    reports = []

    async def lose_the_lease(execution_id):
        if has_log:
            logging.getLogger(__name__).warning("this record is sent with the step")
        await sim.engine.execute(
            CancelExecutionArgs(execution_id=execution_id, reason="enough", rollback=False)
        )

    @ff.handler
    async def work(task: Task):
        await task.step("last", lose_the_lease, task.execution_id)

    sim._activity.on_worker_command = lambda command, is_done: reports.append((type(command), is_done))
    await ff.submit(work)
    await sim.settle()
    assert [is_done for command, is_done in reports if command is RecordStepArgs] == [False]
