"""Signals that a handler declares, and runs that are named by their keys."""

import inspect

import msgspec
import pytest

from flowfabric import FlowFabric, Run, Task, errors
from flowfabric.contracts import CreateExecutionArgs, ExecutionPolicy, SignalAccepted, SignalDuplicate
from flowfabric.core.rules.submissions import request_digest
from tests.support.simulations import everywhere


class Payment(msgspec.Struct):
    cents: int


@pytest.fixture
def ff():
    ff = FlowFabric()

    @ff.handler(signals={"paid": Payment})
    async def order(task: Task):
        await task.sleep(60)
        await task.wait_for_signal("packed")
        return [(await task.wait_for_signal("paid", payload_type=Payment)).payload.cents for _ in range(2)]

    return ff


async def test_a_declared_type_is_checked_before_any_worker_has_seen_the_work(ff, sim):
    run = await ff.submit("order", delay=60)
    with pytest.raises(errors.InvalidInput, match=r"\$\.cents: expected int, got str"):
        await run.signal("paid", {"cents": "three"}, idempotency_key="first")
    await run.signal("paid", {"cents": 3}, idempotency_key="first")
    await run.signal("paid", {"cents": 4})
    sim.answers["packed"] = None
    assert await run.result() == [3, 4]
    assert isinstance(await run.signal("paid", {"cents": 3}, idempotency_key="first"), SignalDuplicate)


async def test_a_name_that_is_not_declared_is_taken_only_while_it_is_waited_for(ff, sim):
    run = await ff.submit("order")
    with pytest.raises(errors.InvalidInput, match="waited for: 'paid'"):
        await run.signal("packed")
    await sim.advance(60)
    with pytest.raises(errors.InvalidInput, match="'packed', 'paid'"):
        await run.signal("payed")
    assert isinstance(await run.signal("packed"), SignalAccepted)


@everywhere
async def test_a_run_by_key_is_found_from_its_submission_on(ff, sim):
    by_key = ff.run(idempotency_key="order 7")
    with pytest.raises(errors.ExecutionNotFound, match="order 7"):
        await by_key.signal("paid", {"cents": 3})
    run = await ff.submit("order", idempotency_key="order 7")
    await by_key.signal("paid", {"cents": 3})
    assert by_key.execution_id == run.execution_id


async def test_every_call_of_a_run_looks_its_key_up(ff, sim):
    run = ff.run(idempotency_key="order 7")
    for name, method in inspect.getmembers(Run, inspect.iscoroutinefunction):
        _, *parameters = inspect.signature(method).parameters.values()
        required = {
            one.name: "x" for one in parameters if one.default is one.empty and one.kind != one.VAR_KEYWORD
        }
        if not name.startswith("_"):
            with pytest.raises(errors.ExecutionNotFound):
                await method(run, **required)


async def test_a_key_finds_its_run_after_a_deployment_has_changed_the_declaration(ff, sim):
    await ff.submit("order", idempotency_key="order 7", delay=60)
    newer = FlowFabric()
    newer.handler(name="order")(lambda: None)
    await sim.deploy(newer)
    assert (await newer.submit("order", idempotency_key="order 7")).duplicate


def test_the_digest_that_stored_keys_are_bound_to_does_not_change_with_new_fields_of_policies():
    names = dict.fromkeys(("execution_id", "namespace", "lane_id", "execution_kind", "creator_identity"), "x")
    request = CreateExecutionArgs(
        **names, input_payload=b"", priority=0, policy=ExecutionPolicy(budget_ids=("team",))
    )
    assert request_digest(request).hex() == "46a29f38398655c81a437904f08d4ee3c5067cd7ed265b3a7fe247c92fc5592f"
