"""Long lists keep the order of their lock.

``tests/campaigns/submissions`` compares short ones with a model.
"""

import pytest
from msgspec.structs import replace

from flowfabric import Debounce, Task, errors
from flowfabric.client.submissions import Submissions
from tests.support.simulations import everywhere

pytestmark = pytest.mark.slow


@everywhere
async def test_a_list_by_name_keeps_its_order_across_batches_shards_keys_and_refusals(ff, sim):
    seen = []

    @ff.handler(lock="account")
    async def book(number: int) -> None:
        seen.append(number)

    await sim.settle()
    commands = await Submissions({}, ff.namespace).creations(ff.engine, "book", range(300), {})
    commands[::7] = [replace(one, idempotency_key=one.execution_id) for one in commands[::7]]
    commands[7] = replace(commands[7], input_payload=b'"text"')
    commands[9] = replace(commands[9], lane_id="")
    outcomes = await ff.engine.execute_many(commands)
    await sim.settle()
    assert [at for at, outcome in enumerate(outcomes) if isinstance(outcome, errors.InvalidInput)] == [7, 9]
    assert seen == [number for number in range(300) if number not in (7, 9)]


@pytest.mark.parametrize("concurrency", [None, 2])
async def test_mapped_children_stay_behind_the_debounced_runs_of_their_locks(ff, sim, concurrency):
    texts = {}

    @ff.handler(lock=lambda page, text: f"page/{page}", overlap=Debounce(60))
    async def publish(page: int, text: str) -> None:
        texts[page] = text

    @ff.handler
    async def publish_all(task: Task) -> None:
        await task.map(publish, [publish.bind(page, "new") for page in range(30)], concurrency=concurrency)

    await ff.submit_many(publish, [publish.bind(page, "old") for page in range(0, 30, 2)])
    await (await ff.submit(publish_all)).result()
    await sim.advance(600)
    assert texts == dict.fromkeys(range(30), "new")


async def test_no_delay_spelled_out_joins_an_overdue_debounced_run(ff, sim):
    @ff.handler(lock="page", overlap=Debounce(5, at_most=5))
    async def publish(task: Task, text: str) -> None:
        await task.sleep(600)

    await ff.submit(publish, "holder", overlap="queue")
    waiting = await ff.submit(publish, "old")
    await sim.advance(60)
    assert (await ff.submit(publish, "new", delay=0)).execution_id == waiting.execution_id


async def test_one_worker_computes_the_locks_of_a_list_in_its_order(ff, sim):
    seen = []

    @ff.handler(lock=lambda number: "account")
    async def book(number: int) -> None:
        seen.append(number)

    await sim.settle()
    await Submissions({}, ff.namespace).submit_many(lambda: ff.engine, "book", range(200), {})
    await sim.settle()
    assert seen == list(range(200))
