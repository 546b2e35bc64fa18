"""The step keys of executions that are created again after a restore."""

import asyncio

import pytest

from flowfabric import Batch, Debounce, Every, Fatal, FlowFabric, Task
from flowfabric.codec import Encrypt
from flowfabric.testing import simulate
from tests.engine.losses import losing
from tests.support.simulations import START


@pytest.fixture(params=[None, Encrypt({"one": bytes(32)})], ids=["plain", "encrypted"])
def ff(request):
    return FlowFabric("memory://", codec=request.param)


@pytest.fixture
def charges(ff):
    """The step keys that the handler ``charge`` has used, with its input."""
    charges = []

    @ff.handler
    async def charge(task: Task, what: object = None) -> None:
        await task.step("charge", lambda: charges.append((task.step_key, what)))

    return charges


async def twice(sim, charges, meanwhile=lambda: None):
    """Let a minute pass, restore the store, and let a minute pass again. Return the charges of each."""
    async with losing(sim.engine):
        await sim.advance(60)
    first = set(charges)
    assert len(dict(first)) == len(charges)
    charges.clear()
    meanwhile()
    await sim.advance(60)
    return first, set(charges)


async def test_everything_that_a_restored_run_starts_has_the_same_step_keys(ff, sim, charges):
    @ff.handler
    async def hook(task: Task, failure: dict) -> None:
        await task.call("charge", "hook")

    @ff.handler(on_failure=hook)
    async def child(task: Task) -> None:
        await task.call("charge", "same")
        await task.call("charge", "same")
        await task.map("charge", ["same", "same"])
        await task.submit("charge", "same", detach=True)
        await ff.submit_many("charge", ["same", "same"])
        await ff.submit("charge", "same", idempotency_key="key")
        for key in (None, "key"):
            flow = ff.flow("both")
            flow.add("charge", "same")
            flow.add("charge", "same")
            await ff.submit_flow(flow, idempotency_key=key)
        raise Fatal("for the hook")

    @ff.handler
    async def parent(task: Task) -> None:
        await task.call(child)

    await ff.submit(parent, delay=1)
    first, second = await twice(sim, charges)
    assert (len(first), first) == (13, second)


@pytest.mark.slow
async def test_children_keep_their_step_keys_if_they_are_created_in_another_order(ff, sim, charges):
    pauses = [1, 2]

    @ff.handler
    async def parent(task: Task) -> None:
        async def branch(number):
            await task.sleep(pauses[number])
            await task.call("charge", number)

        await asyncio.gather(branch(0), branch(1))

    await ff.submit(parent, delay=1)
    first, second = await twice(sim, charges, pauses.reverse)
    assert (len(first), first) == (2, second)


async def test_a_child_with_another_input_has_other_step_keys(ff, sim, charges):
    unpaid = ["a", "b"]

    @ff.handler
    async def parent(task: Task) -> None:
        await task.call("charge", await task.step("next", unpaid.pop))

    await ff.submit(parent, delay=1)
    first, second = await twice(sim, charges)
    assert len(dict(first | second)) == 2


async def test_a_fresh_replay_gives_its_children_other_step_keys(ff, sim, charges):
    @ff.handler
    async def parent(task: Task) -> None:
        await task.call("charge", "same")
        await ff.submit("charge", "same")
        raise Fatal("to be replayed")

    run = await ff.submit(parent)
    await sim.advance(1)
    await run.replay(keep_journal=False)
    await sim.advance(1)
    assert len(dict(charges)) == 4


async def test_a_scheduled_run_has_the_same_step_keys(ff, sim, charges):
    await ff.create_schedule("billing", Every(50, catch_up="all"), "charge", "same")
    first, second = await twice(sim, charges)
    assert first
    assert first < second


async def test_separate_stores_with_the_same_schedule_share_no_step_keys(ff, charges):
    for _ in range(2):
        async with simulate(ff, now=START) as sim:
            await ff.create_schedule("billing", Every(60), "charge", "same")
            await sim.advance(150)
    assert len(dict(charges)) == len(charges) == 4


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [Debounce(1), Batch(5, within=1)], ids=["debounce", "batch"])
async def test_only_a_run_that_can_be_merged_into_has_new_step_keys(ff, sim, charges, overlap):
    @ff.handler(lock="a", overlap=overlap)
    async def push(task: Task, items: list[str]) -> None:
        await task.call("charge", items[0])

    @ff.handler
    async def parent(task: Task) -> None:
        await task.call(push, ["attached"])
        await task.submit(push, ["merged"], detach=True)

    await ff.submit(parent, delay=1)
    first, second = await twice(sim, charges)
    assert len(first) == 2
    assert [what for _, what in first & second] == ["attached"]


@pytest.mark.slow
@pytest.mark.parametrize(("later", "shared"), [([8, 0], 6), ([0, 16], 0)], ids=["reordered", "other"])
async def test_step_keys_depend_on_the_items_of_a_set_and_not_on_their_order(ff, sim, charges, later, shared):
    sets = [set(later), {0} | {8}]
    assert list(sets[0]) != list(sets[1])

    @ff.handler
    async def order(task: Task, items: set[int], note: str = "") -> None:
        await task.call("charge")

    @ff.handler
    async def parent(task: Task) -> None:
        await task.call(order.bind(sets[-1], "note"))
        await task.map(order, [sets[-1]])
        await task.submit(order, sets[-1], detach=True)
        await ff.submit(order, sets[-1])
        await ff.submit("order", sets[-1], idempotency_key="key")
        flow = ff.flow("one")
        flow.add(order, sets[-1])
        await ff.submit_flow(flow)

    await ff.submit(parent, delay=1)
    first, second = await twice(sim, charges, sets.pop)
    assert (len(first), len(second), len(first & second)) == (6, 6, shared)
