"""Locks with several places."""

import pytest

from flowfabric import Debounce, Every, RunFailed, Task, Template
from flowfabric.audit import audit
from flowfabric.contracts import ListLockQueueArgs, ReadLockArgs
from flowfabric.errors import InvalidInput
from tests.app.clients import explain, stranger
from tests.support.simulations import everywhere

LOCK = "exports/a"
EXPORTS = Template("exports/{customer}")


async def export(task: Task, customer: str = "a") -> None:
    await task.wait_for_signal("go")


async def holders(ff, sim, runs):
    """Return the positions of the runs that hold the lock, and check that exactly these have begun."""
    await sim.advance(5)
    info = await ff.engine.execute(ReadLockArgs(namespace=ff.namespace, lock=LOCK))
    assert {*info.holder_ids} == {run.execution_id for run in runs if await run.state() == "suspended"}
    assert not (await audit(sim.engine)).violations
    return [[run.execution_id for run in runs].index(one) for one in info.holder_ids]


@everywhere
@pytest.mark.parametrize("is_by_name", [False, True])
async def test_three_runs_hold_the_lock_through_their_waits_and_the_rest_enter_in_order(
    ff, simulating, is_by_name
):
    ff.handler(lock=EXPORTS, places=3)(export)
    async with simulating(ff) as sim:
        await sim.advance(1)
        submit = stranger(ff) if is_by_name else ff.submit
        runs = [await submit("export", "a", priority=number) for number in range(7)]
        assert await holders(ff, sim, runs) == [0, 1, 2]
        await runs[1].signal("go")
        assert await holders(ff, sim, runs) == [0, 2, 3]
        await runs[4].cancel()
        await runs[0].cancel()
        await runs[0].replay()
        assert await holders(ff, sim, runs) == [2, 3, 5]
        queue = await ff.engine.execute(ListLockQueueArgs(namespace=ff.namespace, lock=LOCK, limit=1))
        assert [one.execution_id for one in queue.executions] == [
            runs[at].execution_id for at in (2, 3, 5, 6)
        ]
        await runs[2].cancel()
        await runs[3].cancel()
        assert await holders(ff, sim, runs) == [5, 6, 0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("places", "first", "cancelled", "then"),
    [
        ([3, None, 3], [0], 0, [1]),
        ([3, None, 3], [0], 1, [0, 2]),
        ([None, 3, 3, None], [0], 0, [1, 2]),
        ([2, 4, 4, 4], [0, 1], 0, [1, 2, 3]),
        ([4, 4, 2, 4], [0, 1], 0, [1, 2]),
    ],
)
async def test_the_first_waiter_enters_if_it_and_every_holder_allow(
    ff, sim, *, places, first, cancelled, then
):
    handler = ff.handler(lock=LOCK)(export)
    runs = [await ff.submit(handler, places=number) for number in places]
    assert await holders(ff, sim, runs) == first
    await runs[cancelled].cancel()
    assert await holders(ff, sim, runs) == then


@pytest.mark.slow
@everywhere
async def test_the_end_of_a_sole_holder_fills_all_places(ff, sim):
    handler = ff.handler(lock=LOCK, places=90)(export)
    runs = [await ff.submit(handler, places=1), *await ff.submit_many(handler, ["a"] * 92)]
    await runs[0].cancel()
    assert await holders(ff, sim, runs) == [*range(1, 91)]


@pytest.mark.parametrize(
    ("options", "count"), [({}, 3), ({"places": 2}, 2), ({"places": 1}, 1), ({"lock": LOCK}, 3)]
)
async def test_a_lock_that_a_worker_computes_has_its_places(ff, simulating, options, count):
    ff.handler(lock=lambda customer: LOCK, places=3)(export)
    async with simulating(ff) as sim:
        await sim.advance(1)
        runs = [await stranger(ff)("export", "a", **options) for _ in range(4)]
        assert len(await holders(ff, sim, runs)) == count


async def test_children_members_scheduled_runs_and_corrections_share_the_places(ff, simulating):
    handler = ff.handler(lock=EXPORTS, places=5)(export)

    @ff.handler
    async def parent(task: Task) -> None:
        await task.call(handler, "a")

    async with simulating(ff) as sim:
        await ff.submit(parent)
        (flow := ff.flow("exports")).add(handler, "a")
        await ff.submit_flow(flow)
        await (other := await ff.submit(handler, "b")).cancel()
        await other.wait()
        await other.replay(input="a", keep_journal=False)
        await ff.create_schedule("often", Every(60, overlap="allow"), handler, "a")
        await sim.advance(200)
        info = await ff.engine.execute(ReadLockArgs(namespace=ff.namespace, lock=LOCK))
        assert (len(info.holder_ids), info.waiting, info.places) == (5, 1, 5)


@pytest.mark.parametrize(
    "options",
    [
        {"places": 2},
        *({"lock": LOCK, "places": number} for number in (0, 1_001, 1.5, True, "2")),
        *({"lock": LOCK, "places": 2, "overlap": overlap} for overlap in ("skip", "cancel", Debounce(5))),
    ],
)
async def test_places_need_a_lock_and_a_plain_queue(ff, simulating, options):
    with pytest.raises(InvalidInput, match="places"):
        ff.handler(**options)(export)
    ff.handler(export)
    async with simulating(ff) as sim:
        await sim.advance(1)
        for submit in ff.submit, stranger(ff):
            with pytest.raises(InvalidInput, match="places"):
                await submit("export", "a", **options)
        assert not [run async for run in ff.runs()]


@pytest.mark.parametrize("use", [lambda task: task.state(int), lambda task: task.set_state(2)])
async def test_only_a_run_with_one_place_uses_the_state(ff, sim, use):
    @ff.handler(lock=LOCK)
    async def write(task: Task) -> None:
        await task.set_state(1)

    @ff.handler(lock=LOCK, places=2)
    async def share(task: Task) -> None:
        await use(task)

    await ff.submit(write)
    with pytest.raises(RunFailed, match="places=2"):
        await (await ff.submit(share)).result()
    assert await ff.state(LOCK) == 1


async def test_no_holder_may_wait_for_a_run_that_needs_its_lock(ff, sim):
    handler = ff.handler(lock=LOCK, places=2)(export)

    @ff.handler(lock=LOCK, places=2)
    async def wait(task: Task) -> None:
        await (await ff.submit(handler)).result()

    await ff.submit(handler)
    with pytest.raises(RunFailed, match="if all holders waited"):
        await (await ff.submit(wait)).result()


@pytest.mark.parametrize("is_stuck", [False, True])
async def test_a_cycle_is_a_deadlock_only_if_no_holder_can_end(ff, sim, is_stuck):
    handler = ff.handler(export)

    @ff.handler
    async def call(task: Task, lock: str, places: int) -> None:
        await task.sleep(1)
        await task.call(handler, lock=lock, places=places)

    run = await ff.submit(call.bind(LOCK, 2), lock="other")
    await ff.submit(call.bind("other", 1), lock=LOCK, places=2)
    await ff.submit(call.bind("other", 1) if is_stuck else handler, lock=LOCK, places=2)
    await sim.advance(5)
    assert ("deadlock" in (await explain(ff, run)).details) is is_stuck
