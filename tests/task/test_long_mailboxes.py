"""A mailbox of several pages, together with resident handlers, replays, forks and retention."""

from datetime import timedelta

import pytest

from flowfabric import Fatal, Task
from flowfabric.audit import audit
from flowfabric.core.records import MailboxPage, key_for
from flowfabric.core.rules.shared.mailbox_pages import PAGE_SIGNALS
from flowfabric.stores import scan
from tests.support.caches import EVERY_RUN
from tests.support.simulations import on

pytestmark = pytest.mark.slow

SENT = 2 * PAGE_SIGNALS + 5
FIRST_PART = PAGE_SIGNALS + 3


@pytest.fixture
def is_broken():
    return [True]


@pytest.fixture
async def sim(ff, simulating):
    async with simulating(ff, **EVERY_RUN) as simulation:
        yield simulation


@pytest.fixture
async def failed(ff, sim, is_broken):
    """A run that has failed in the second page of its mailbox, and left the other signals unread."""

    def check():
        if is_broken:
            raise Fatal("broken")

    @ff.handler
    async def collect(task: Task) -> list[int]:
        await task.sleep(60)
        items = [(await task.wait_for_signal("item")).payload for _ in range(FIRST_PART)]
        await task.step("check", check)
        while (item := (await task.wait_for_signal("item")).payload) is not None:
            items.append(item)
        return items

    run = await ff.submit(collect)
    await send(run, range(SENT))
    assert (await run.wait()).public_state == "failed"
    is_broken.clear()
    return run


async def send(run, items):
    for item in items:
        await run.signal("item", item)


async def count_pages(sim):
    return sum([len(keys) async for keys in scan.key_pages(sim.engine.store, key_for(MailboxPage, ""))])


@on("memory", "postgres", "cluster")
async def test_a_replay_with_the_journal_reads_the_remaining_pages(sim, failed):
    await failed.replay(keep_journal=True)
    await send(failed, [SENT, None])
    assert await failed.result() == list(range(SENT + 1))
    assert await count_pages(sim) == 0


async def test_a_fresh_replay_sees_none_of_the_earlier_pages(sim, failed):
    await failed.replay(keep_journal=False)
    await send(failed, [*range(100, 100 + SENT), None])
    assert await failed.result() == list(range(100, 100 + SENT))
    assert not (await audit(sim.engine)).violations


async def test_a_fork_has_the_signals_that_were_read_and_a_copy_of_the_unread_ones(failed):
    fork = await failed.fork("check")
    await send(fork, [100, None])
    assert await fork.result() == [*range(SENT), 100]


@on("memory", "postgres", "cluster")
async def test_retention_removes_the_pages(sim, failed):
    assert await count_pages(sim) > 0
    await sim.advance(timedelta(days=32))
    assert await count_pages(sim) == 0
