"""Which upstream results a flow member and its forks read."""

import pytest

from flowfabric import Fatal, Task, any_of


@pytest.fixture
def prices():
    return {"a": -1, "b": 2}


@pytest.fixture
def ff(ff, prices):
    @ff.handler
    async def extract(name: str) -> int:
        if name not in prices:
            raise Fatal("no price")
        return prices[name]

    @ff.handler
    async def load(task: Task, order: str) -> dict[str, int]:
        """Make the calls that ``order`` lists, and return the inputs that were read last."""
        for call in order.split():
            if call == "read":
                inputs = await task.inputs(int)
            elif call == "sleep":
                await task.sleep(60)
            elif call == "check" and min(inputs.values()) < 0:
                raise Fatal("negative price")
            else:
                await task.step(call, int)
        return inputs

    return ff


async def submit(ff, order, **options):
    flow = ff.flow("etl")
    flow.add("load", order, after=flow.add("extract", "a", name="a"), **options)
    run = await ff.submit_flow(flow)
    return run.member("a"), run.member("load")


async def correct(extract, prices):
    prices["a"] = 100
    await extract.replay()
    assert await extract.result() == 100


async def test_a_replay_without_the_journal_reads_the_current_results(ff, sim, prices):
    extract, load = await submit(ff, "read store")
    assert await load.result() == {"a": -1}
    await correct(extract, prices)
    await load.replay()
    assert await load.result() == {"a": 100}


async def test_a_member_that_has_not_started_reads_the_current_results(ff, sim, prices):
    extract, load = await submit(ff, "read", delay=60)
    await extract.result()
    await correct(extract, prices)
    assert await load.result() == {"a": 100}


async def test_a_journal_keeps_the_inputs_that_it_relies_on(ff, sim, prices):
    extract, load = await submit(ff, "read store sleep read")
    await sim.settle()
    await correct(extract, prices)
    assert await load.result() == {"a": -1}
    await load.replay(keep_journal=True)
    assert await load.result() == {"a": -1}


async def test_a_kept_journal_with_nothing_after_the_read_gets_the_current_results(ff, sim, prices):
    extract, load = await submit(ff, "read check")
    assert (await load.wait()).public_state == "failed"
    await correct(extract, prices)
    await load.replay(keep_journal=True)
    assert await load.result() == {"a": 100}


async def test_a_repaired_upstream_of_a_decided_join_is_read(ff, sim, prices):
    flow = ff.flow("etl")
    sources = [flow.add("extract", name, name=name) for name in "bc"]
    flow.add("load", "read", after=any_of(sources, cancel_remaining=False))
    run = await ff.submit_flow(flow)
    assert await run.result() == {"load": {"b": 2}}
    prices["c"] = 3
    await run.member("c").replay()
    await run.member("c").result()
    await run.member("load").replay()
    assert await run.member("load").result() == {"b": 2, "c": 3}


async def test_a_fork_reads_what_its_original_has_read(ff, sim):
    flow = ff.flow("etl")
    sources = flow.add("extract", "a", name="a"), flow.add("extract", "b", name="b", delay=60)
    flow.add("load", "one two read", after=any_of(sources, cancel_remaining=False))
    run = await ff.submit_flow(flow)
    assert await run.result() == {"load": {"a": -1}}
    fork = await run.member("load").fork("two")
    assert await fork.result() == {"a": -1}
    await fork.replay()
    assert await fork.result() == {"a": -1, "b": 2}


async def test_a_fork_keeps_its_inputs_when_its_original_starts_again(ff, sim, prices):
    extract, load = await submit(ff, "one two sleep read")
    await load.result()
    await correct(extract, prices)
    fork = await load.fork("two")
    await load.replay()
    assert await fork.result() == {"a": -1}
