"""Lost calls while executions end and their failure hooks are submitted."""

import pytest

from flowfabric.contracts.executions import CancelExecutionArgs, ReplayExecutionArgs
from flowfabric.contracts.policy import ExecutionPolicy, FailureHook
from tests.campaigns.lost_calls.callers import STORES, created, lost

pytestmark = pytest.mark.exhaustive


async def ending_twice(caller):
    execution_id = await created(caller, policy=ExecutionPolicy(on_failure=FailureHook(kind="hook")))
    await caller.ask(CancelExecutionArgs(execution_id=execution_id, reason="unwanted"))
    await caller.ask(ReplayExecutionArgs(execution_id=execution_id))
    await caller.ask(CancelExecutionArgs(execution_id=execution_id, reason="still unwanted"))


@pytest.mark.slow
@pytest.mark.parametrize("store", STORES)
async def test_a_lost_call_neither_loses_nor_repeats_a_hook(tmp_path, store):
    assert not await lost(store, tmp_path, ending_twice)
