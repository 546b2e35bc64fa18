"""The commands that submissions become: their ids, their hooks, and what counts as a repetition."""

from dataclasses import make_dataclass

import pytest

from flowfabric import Failure, Task
from flowfabric.client.submissions import Submissions, with_ascending_ids
from flowfabric.contracts.ids import partition_of
from tests.core.harness import new_execution_id
from tests.support.simulations import on

# These numbers collide in a set's hash table, so each set keeps the order of insertion.
ONE_ORDER, OTHER_ORDER = set((0, 8)), set((8, 0))  # noqa: C405


@pytest.fixture
def ff(ff):
    @ff.handler
    async def mail() -> None:
        pass

    return ff


async def test_a_handler_may_choose_the_id_and_learns_of_a_repetition(ff, sim):
    chosen = new_execution_id()

    @ff.handler
    async def order(task: Task) -> list[tuple[str, bool]]:
        runs = [await ff.submit("mail", execution_id=chosen) for _ in range(2)]
        return [(run.execution_id, run.duplicate) for run in runs]

    assert await (await ff.submit(order)).result() == [(chosen, False), (chosen, True)]


@pytest.mark.central
@pytest.mark.parametrize("options", [{"lock": "ada"}, {"quota_key": "ada"}])
async def test_runs_with_one_key_share_a_partition_whoever_submits_them(ff, sim, options):
    @ff.handler
    async def order(task: Task) -> str:
        return (await ff.submit("print", lane="office", **options)).execution_id

    inside = await (await ff.submit(order)).result()
    outside = await ff.submit("print", lane="office", **options)
    assert partition_of(inside) == partition_of(outside.execution_id)


@on("http")
async def test_a_worker_token_submits_a_detached_child_that_may_be_an_existing_run(ff, sim):
    @ff.handler(retries=0)
    async def order(task: Task) -> list[str]:
        options = {"detach": True, "lock": "ada", "overlap": "skip", "delay": 60}
        return [(await task.submit("mail", **options)).execution_id for _ in range(2)]

    first, second = await (await ff.submit(order)).result()
    assert first == second


async def test_the_ids_of_a_list_ascend_across_partitions(sim):
    commands = []
    for partition in (3, 1, 2):
        options = {"execution_id": new_execution_id(partition)}
        commands += await Submissions({}, "shop").creations(sim.engine, "mail", [None], options)
    assert [partition_of(command.execution_id) for command in with_ascending_ids(commands)] == [1, 2, 3]


async def test_the_order_of_a_set_does_not_make_named_arguments_differ(ff, sim):
    @ff.handler
    async def reserve(seats: set[int], note: str = "") -> None:
        pass

    await ff.submit(reserve, {"seats": ONE_ORDER, "note": "aisle"}, idempotency_key="k")
    assert (await ff.submit(reserve, {"seats": OTHER_ORDER, "note": "aisle"}, idempotency_key="k")).duplicate


async def test_a_class_with_a_set_may_gain_an_optional_field_between_repetitions(ff, sim):
    old = make_dataclass("Booking", [("seats", set[int])])
    new = make_dataclass("Booking", [("seats", set[int]), ("note", str, "")])
    await ff.submit("reserve", old(ONE_ORDER), idempotency_key="k")
    assert (await ff.submit("reserve", new(OTHER_ORDER), idempotency_key="k")).duplicate


async def test_a_failure_hook_given_by_name_is_the_registered_handler_with_its_lane(ff, sim):
    @ff.handler(lane="alerts")
    async def alert(failure: Failure) -> None:
        pass

    [command] = await Submissions({"alert": alert}, "shop").creations(
        sim.engine, "mail", [None], {"on_failure": "alert"}
    )
    assert command.policy.on_failure.lane_id == "alerts"
