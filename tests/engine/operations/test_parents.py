"""Finding the parents through which the children that match a filter are replayed."""

from contextlib import suppress

import pytest

from flowfabric import Task, errors
from flowfabric.contracts.bulk import PreviewParentsArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.engine.operations import parents
from tests.support.simulations import everywhere

LEAVES = PreviewParentsArgs(filter=ExecutionFilter(kind="leaf"))


@pytest.fixture
def ff(ff):
    @ff.handler
    async def leaf(number: int | None):
        raise ValueError

    @ff.handler
    async def branch(task: Task):
        await task.map(leaf, [1, 2])

    @ff.handler
    async def root(task: Task):
        await task.call(branch)

    @ff.handler
    async def tolerant(task: Task):
        with suppress(errors.FlowFabricError):
            await task.call(branch)

    return ff


@everywhere
async def test_children_lead_to_their_topmost_ancestor_that_has_failed(ff, sim):
    for kind in ("root", "tolerant", "leaf"):
        await ff.submit(kind)
    await sim.advance(5)
    found = await ff.engine.execute(LEAVES)
    named = sorted((one.run.execution_kind, one.children) for one in found.parents)
    assert (named, found.examined, found.deletable, found.exact) == ([("branch", 2), ("root", 2)], 5, 1, True)
    assert (await sim.engine.execute(LEAVES, namespace="other")).examined == 0


async def test_a_preview_that_has_not_examined_every_match_says_so(ff, sim, monkeypatch):
    monkeypatch.setattr(parents, "EXAMINED_MAX", 1)
    await ff.submit("branch")
    await sim.advance(5)
    found = await ff.engine.execute(LEAVES)
    assert ([one.children for one in found.parents], found.exact) == ([1], False)
