"""The timeline of an execution whose journal is longer than one page."""

import html
import re

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.core.records import JournalRecord, kind_of
from tests.server.shop import address_of

NAMES = [f"s{number:02}" for number in range(23)]


@pytest.fixture
def ff(monkeypatch, request):
    monkeypatch.setattr("flowfabric.server.ui.execution.STEPS_SHOWN", 4)
    monkeypatch.setattr("flowfabric.engine.operations.journal.PAGE_ENTRIES", 5)
    ff = FlowFabric("memory://")

    async def tick(ms: int):
        request.getfixturevalue("sim")._clock.advance(ms)

    @ff.handler
    async def long(task: Task, steps_per_instant: int):
        for number, name in enumerate(NAMES):
            await task.step(name, tick, 0 if number % steps_per_instant else 1)

    return ff


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.mark.parametrize("steps_per_instant", [1, 3, 100])
async def test_the_pages_of_a_timeline_show_each_step_once(client, ff, steps_per_instant):
    run = await ff.submit("long", steps_per_instant)
    await run.result()
    address, pages = address_of(run), []
    while address and len(pages) < len(NAMES):
        page = (await client.get(address)).text
        pages.append(re.findall(r">(s\d\d) <small>", page))
        link = re.search(r'href="([^"]*\?steps=\d+)">\d+ earlier step', page)
        address = link and html.unescape(link[1])
    assert pages == [NAMES[max(0, end - 4) : end] for end in range(len(NAMES), 0, -4)]


async def test_the_page_loads_only_the_end_of_the_journal(client, ff, sim, engine, monkeypatch):
    run = await ff.submit("long", 1)
    await run.result()
    await sim.settle()  # A duty reads the whole journal of a run that has ended.
    engine.cache.clear()
    load, loaded = engine.store.load, []

    async def record_and_load(keys):
        loaded.extend(key for key in keys if kind_of(key) == JournalRecord.KIND)
        return await load(keys)

    monkeypatch.setattr(engine.store, "load", record_and_load)
    await client.get(address_of(run))
    assert [key.rpartition("/")[2] for key in loaded] == NAMES[-5:]
