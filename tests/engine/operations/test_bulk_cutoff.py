"""An action on a filter touches only the executions that already matched when it was asked about."""

import pytest

from flowfabric import contracts as c
from flowfabric.client.bulk import complete_bulk
from flowfabric.contracts import BulkAct, PublicState
from flowfabric.contracts import ExecutionFilter as Filter
from flowfabric.stores.memory import MemoryStore
from tests.kit.harness import NAMESPACE, Bed

BULK_ID = "0b0b0b0b-0000-4000-8000-000000000001"
BACKOFF_MS = 1_000
RETRIED = c.ExecutionPolicy(
    retry_policy=c.RetryPolicy(max_retries=5, backoff=c.FixedBackoff(delay_ms=BACKOFF_MS))
)


@pytest.fixture
async def bed():
    async with Bed(MemoryStore()) as bed:
        yield bed
        await bed.check()


def ask(bed):
    bed.clock.now_ms += 2
    return bed.clock.now_ms - 1


async def cancel(bed, as_of, only_ids=None, act=BulkAct.CANCEL, **conditions):
    """Return the number of changed executions, and the number that the preview has left out."""
    request = c.StartBulkArgs(
        bulk_id=BULK_ID,
        namespace=NAMESPACE,
        act=act,
        filter=Filter(**conditions),
        as_of=as_of,
        only_ids=only_ids,
    )
    preview = await bed.execute(request.preview())
    result = await complete_bulk(bed.engine, request)
    assert result.done == preview.count
    return result.done, preview.later_left_out


async def fail_again(bed, execution_id, error):
    await bed.advance(BACKOFF_MS)
    await bed.fail(await bed.claim(execution_id), failure_reason=error)


async def test_an_execution_that_has_entered_the_state_since_is_left_alone(bed):
    hung, healthy = await bed.start(), await bed.create()
    as_of = ask(bed)
    await bed.claim(healthy)
    assert await cancel(bed, as_of, state=PublicState.ACTIVE) == (1, 1)
    assert await bed.state(hung.execution_id) is PublicState.CANCELLED
    assert await bed.state(healthy) is PublicState.ACTIVE


async def test_a_filter_without_a_state_follows_its_executions_but_takes_no_later_replay(bed):
    early, late = await bed.start(), await bed.start()
    for claim in (early, late):
        await bed.fail(claim)
    await bed.execute(c.ReplayExecutionArgs(execution_id=early.execution_id))
    fresh = await bed.create()
    as_of = ask(bed)
    await bed.execute(c.ReplayExecutionArgs(execution_id=late.execution_id))
    for one in (early.execution_id, fresh):
        await bed.claim(one)
    assert await cancel(bed, as_of, open=True) == (2, 1)
    assert await bed.state(late.execution_id) is PublicState.WAITING


@pytest.mark.parametrize("conditions", [{"failing": True}, {"retrying": True}, {"reason": "503"}], ids=str)
async def test_an_execution_that_goes_on_failing_is_taken_and_one_that_begins_is_not(bed, conditions):
    early, late = await bed.start(policy=RETRIED), await bed.start(policy=RETRIED)
    await bed.fail(early, failure_reason="HTTP 503")
    as_of = ask(bed)
    await bed.fail(late, failure_reason="HTTP 503")
    for _ in range(2):
        await fail_again(bed, early.execution_id, "HTTP 503")
    assert await cancel(bed, as_of, **conditions) == (1, 1)
    assert await bed.state(early.execution_id) is PublicState.CANCELLED


@pytest.mark.parametrize("by", ["reason", "reason_id"])
async def test_an_execution_whose_error_has_changed_since_is_left_alone(bed, by):
    early, late = await bed.start(policy=RETRIED), await bed.start(policy=RETRIED)
    await bed.fail(early, failure_reason="HTTP 402")
    [group] = await bed.execute(c.ListFailureReasonsArgs(failing=True))
    await bed.fail(late, failure_reason="HTTP 503")
    as_of = ask(bed)
    for _ in range(2):
        await fail_again(bed, late.execution_id, "HTTP 402")
    value = {"reason": "402", "reason_id": group.reason_id}[by]
    assert await cancel(bed, as_of, failing=True, **{by: value}) == (1, 1)
    assert await bed.state(early.execution_id) is PublicState.CANCELLED


@pytest.mark.parametrize("conditions", [{"failing": True}, {"state": PublicState.DELAYED}], ids=str)
async def test_run_now_ends_no_delay_that_has_begun_since(bed, conditions):
    early, late = await bed.start(policy=RETRIED), await bed.start(policy=RETRIED)
    await bed.fail(early)
    as_of = ask(bed)
    await bed.fail(late)
    assert await cancel(bed, as_of, act=BulkAct.RUN_NOW, **conditions) == (1, 1)
    assert await bed.state(late.execution_id) is PublicState.DELAYED


async def test_an_execution_that_was_paused_since_stays_paused(bed):
    early, late = await bed.create(), await bed.create()
    await bed.execute(c.PauseExecutionArgs(execution_id=early))
    as_of = ask(bed)
    await bed.execute(c.PauseExecutionArgs(execution_id=late))
    preview = c.PreviewBulkArgs(act=BulkAct.UNPAUSE, filter=Filter(), as_of=as_of, with_ids=True)
    assert (await bed.execute(preview)).execution_ids == (early,)


async def test_the_listed_executions_are_taken_although_they_have_left_their_state_and_returned(bed):
    listed, other = await bed.start(policy=RETRIED), await bed.start(policy=RETRIED)
    await bed.fail(listed)
    as_of, ids = ask(bed), (listed.execution_id,)
    await fail_again(bed, listed.execution_id, "again")
    await bed.fail(other)
    wanted = c.PreviewBulkArgs(
        act=BulkAct.RUN_NOW, filter=Filter(state=PublicState.DELAYED), as_of=as_of, only_ids=ids
    )
    assert (await bed.execute(wanted)).count == 1
    assert await cancel(bed, as_of, ids, state=PublicState.DELAYED) == (1, 1)
    assert await bed.state(listed.execution_id) is PublicState.CANCELLED
