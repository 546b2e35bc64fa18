"""A parent names the child that made it fail, and a fork names its original, each with a link."""

import pytest

from flowfabric import FlowFabric, Task, errors
from flowfabric.core.explain.endings import reason_words
from tests.server.shop import address_of
from tests.server.ui.reading import link, read, text

pytestmark = pytest.mark.slow

REASON = 'ValueError: can\'t ship "<b>" to C:\\new'


@pytest.fixture
def ff():
    ff = FlowFabric("memory://", namespace="shop")

    @ff.handler
    async def ship():
        raise ValueError(REASON.partition(": ")[2])

    @ff.handler
    async def pack(task: Task):
        await task.call(ship)

    @ff.handler
    async def order(task: Task):
        await task.step("price", int)
        await task.call(pack)

    return ff


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def client(client):
    client.base_url = "http://localhost"
    return client


async def test_a_parent_shows_the_first_cause_with_a_link_to_each_run(ff, sim, client):
    run = await ff.submit("order")
    await sim.settle()
    [ship] = [one async for one in ff.runs(kind="ship")]

    banner = (await read(client, address_of(run))).partition('<div class="note bad">')[2].partition("<p")[0]
    assert "RunFailed" not in banner
    assert text(f"<main>{banner}") == f"pack failed because ship failed: {REASON}"
    assert link(banner, "ship") == address_of(ship)
    assert f"failed because 'ship' ({ship.execution_id}) failed: {REASON}" in (await run.explain()).sentence
    assert text(await read(client, "/ui/executions")).count(f"an awaited run failed: {REASON}") == 2


@pytest.mark.parametrize(
    ("error", "reason", "length", "words"),
    [
        (errors.RunCancelled, "not needed", None, "an awaited run was cancelled: not needed"),
        (errors.RunExpired, "execution_deadline", None, "an awaited run expired: its deadline passed"),
        (errors.RunSkipped, "", None, "an awaited run was skipped"),
        (errors.RunFailed, "no stock today", -8, "an awaited run failed: no stock"),
    ],
)
def test_each_end_of_an_awaited_run_is_put_into_words_even_if_it_was_cut(error, reason, length, words):
    raised = error(execution_id="{fp:86}:0f2b4b4e-6c0e-4a39-8f0e-2a6b9d8f1c22", reason=reason)
    assert reason_words(f"flowfabric.errors.{error.__name__}: {raised}"[:length]) == words


async def test_a_fork_links_to_its_original_instead_of_showing_a_tag(ff, sim, client):
    run = await ff.submit("order")
    await sim.settle()
    fork = await run.fork("price")

    own, listed = await read(client, address_of(fork)), await read(client, "/ui/executions")
    assert link(own, "Show original") == link(listed, "forked from") == address_of(run)
    assert "forked_from" not in text(own.partition('id="events"')[0]) + text(listed)
