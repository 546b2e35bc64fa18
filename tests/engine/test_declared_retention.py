"""A process without retention settings removes no run earlier than a process with settings has declared."""

import math
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from flowfabric import FlowFabric, errors
from flowfabric.contracts.limits import DAY_MS
from flowfabric.core.records import Execution
from flowfabric.core.retention import shown_periods
from flowfabric.engine.duties import without_duties
from flowfabric.engine.duties.loop import sweep
from flowfabric.engine.duties.periods import current_duties
from flowfabric.engine.duties.table import DUTIES
from flowfabric.engine.operations import retention_periods
from flowfabric.engine.operations.retention_periods import load_periods
from flowfabric.observability.gauges import read_store
from flowfabric.observability.metrics import Names
from flowfabric.stores.urls import store_for
from flowfabric.testing import Simulation
from tests.kit.conformance.retention import ended
from tests.kit.conformance.situations import bring
from tests.kit.harness import Bed
from tests.support.polling import until

HOUR, WEEK, QUARTER = timedelta(hours=1), timedelta(days=7), timedelta(days=90)


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/work.db?synchronous=NORMAL"


@pytest.fixture
async def bed(url):
    async with Bed(store_for(url)) as bed:
        yield bed


@asynccontextmanager
async def without_scanners(url, **settings):
    ff = FlowFabric(url, **settings)
    await ff.start(scanners=False)
    try:
        yield ff
    finally:
        await ff.stop()


async def declare(url, **settings):
    async with without_scanners(url, **settings):
        pass


async def declared(ff):
    periods = (await ff.retention()).declared
    return periods and shown_periods(periods)


async def until_declared(ff, expected):
    async def is_declared():
        return await declared(ff) == expected

    await until(is_declared)


@pytest.mark.parametrize(
    ("declarer", "remover", "days", "left"),
    [
        ({"retention": QUARTER}, {}, 89, [True, True]),
        ({"retention": QUARTER}, {}, 91, [False, False]),
        ({"retention": math.inf}, {}, 1_000, [True, True]),
        ({"retention": QUARTER, "namespace": "other"}, {}, 89, [True, True]),
        ({"retention": HOUR}, {}, 0.5, [True, True]),
        ({"retention": WEEK}, {}, 8, [False, True]),
        ({"failed_retention": QUARTER}, {}, 89, [False, True]),
        ({"retention": QUARTER}, {"retention": WEEK}, 8, [False, False]),
        ({"retention": QUARTER}, {"retention": timedelta(days=1)}, 2, [False, False]),
        ({"retention": QUARTER}, {"failed_retention": WEEK}, 8, [True, False]),
    ],
)
async def test_declared_periods_lengthen_only_defaults(bed, url, *, declarer, remover, days, left):
    completed, [failed] = await ended(bed), await bring(bed, "failed", 1)
    await declare(url, **declarer)
    bed.clock.advance(int(days * DAY_MS))
    duties = FlowFabric(url, **remover)._scanners_of(bed.engine).duties
    # A process that has not yet noticed the declaration schedules its sweeps by its defaults.
    for duty in (*duties, *await current_duties(bed.store, duties)):
        if duty.own_periods is not None:
            await sweep(bed.engine, duty)
    assert [bool(await bed.find(Execution, one)) for one in (completed, failed.execution_id)] == left


async def test_a_simulated_deployment_that_drops_the_setting_keeps_the_runs():
    old, new = FlowFabric("memory://", retention=WEEK), FlowFabric("memory://")
    for app in old, new:
        app.handler(name="job")(lambda: None)
    async with Simulation(old) as sim:
        await old.submit("job")
        await sim.deploy(new)
        for days, left in (6, 1), (2, 0):
            await sim.advance(timedelta(days=days))
            assert await new.runs().count() == left


async def test_a_variable_is_declared_like_an_argument(url, monkeypatch):
    monkeypatch.setenv("FF_FAILED_RETENTION", "90d")
    async with FlowFabric(url) as ff:
        assert await declared(ff) == "1d (failed runs: 90d)"


async def test_a_declaration_outlasts_its_setting_until_a_process_removes_by_another(url):
    await declare(url, retention=QUARTER)
    async with FlowFabric(url) as ff:
        await until(lambda: ff.engine.own_retention.retention_ms == 90 * DAY_MS)
    async with without_scanners(url, retention=WEEK) as ff:
        assert await declared(ff) == "90d (failed runs: 90d)"
    async with FlowFabric(url, retention=WEEK) as ff:
        await until_declared(ff, "7d (failed runs: 30d)")


async def test_the_longest_periods_of_the_running_processes_stay_declared(url):
    first = FlowFabric(url, retention=QUARTER, failed_retention=HOUR)
    async with first, FlowFabric(url, retention=HOUR, failed_retention=math.inf):
        await until_declared(first, "90d (failed runs: off)")


async def test_a_command_that_only_reads_declares_nothing(bed, url):
    with without_duties(until_exit=False):
        async with FlowFabric(url, retention=QUARTER) as ff:
            await ff.retention()
    assert (await load_periods(bed.store)).declared_ms == {}


async def test_a_process_starts_although_it_cannot_declare(url, monkeypatch, caplog):
    async def refuse(*_):
        raise errors.StoreFull("The store is full.")

    monkeypatch.setattr(retention_periods, "execute_all", refuse)
    await declare(url, retention=QUARTER)
    assert "could not declare" in caplog.text


async def test_the_gauge_of_overdue_runs_follows_the_declared_periods(bed, url):
    await ended(bed)
    await declare(url, retention=WEEK)
    bed.clock.advance(2 * DAY_MS)
    samples = await read_store(bed.engine, DUTIES, Names())
    assert [one.value for one in samples if one.gauge == "ff_retention_overdue_seconds"] == [0]
