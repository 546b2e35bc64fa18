"""A schedule that a process cannot read, compute or declare affects no other."""

from datetime import timedelta

import httpx
import pytest

from flowfabric import Cron, Every, FlowFabric
from flowfabric.core.records import Schedule, ScheduleTemplate, key_for, schedule_identity
from flowfabric.server import ServerOptions, Service, make_app
from tests.campaigns.schedules.zones import ODD_ZONE, lose_zone
from tests.support.simulations import START, on

HOUR = timedelta(hours=1)


@pytest.fixture(params=["zone", Schedule, ScheduleTemplate])
async def oddity(ff, sim, request, monkeypatch):
    ff.handler(name="report")(lambda: None)
    for name, zone in [("before", "UTC"), ("odd", ODD_ZONE), ("usual", "Europe/Paris")]:
        await ff.create_schedule(name, Cron("@hourly", tz=zone), "report")
    await sim.outage(2.5 * HOUR)
    if request.param == "zone":
        lose_zone(monkeypatch)
    else:
        records, key = (
            sim.engine.store._records,
            key_for(request.param, schedule_identity(ff.namespace, "odd")),
        )
        records[key] = (records[key][0] + 1, b"\xc1")


@pytest.fixture
async def client(sim):
    service = Service(sim.engine, ServerOptions())
    transport = httpx.ASGITransport(make_app(service))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as opened:
        yield opened
    service.close()


async def test_the_others_run(ff, sim, oddity):
    await sim.advance(2 * HOUR)
    assert [await ff.runs(schedule=name).count() for name in ("before", "odd", "usual")] == [3, 1, 3]


@pytest.mark.central
async def test_the_others_are_listed(ff, client, oddity):
    assert {"before", "usual"} <= {(await one.view()).name async for one in ff.schedules()}
    for path in ("/v1/schedules", "/ui/schedules"):
        assert "usual" in (await client.get(path)).raise_for_status().text


@pytest.mark.parametrize("oddity", ["zone"], indirect=True)
async def test_a_schedule_with_an_unknown_zone_is_shown_in_utc_and_says_so(ff, client, oddity):
    view = await ff.schedule("odd").view()
    assert (view.upcoming, view.omissions[0].first_at) == ((START + 3 * HOUR,), START + HOUR)
    assert "tzdata" in view.warning
    for path in ("/v1/schedules/odd", "/ui/schedules", f"/ui/schedule?ns={ff.namespace}&name=odd"):
        assert "tzdata" in (await client.get(path)).raise_for_status().text


@pytest.mark.central
@pytest.mark.parametrize("oddity", ["zone"], indirect=True)
async def test_a_schedule_catches_up_once_its_zone_is_known(ff, sim, oddity, monkeypatch):
    await sim.advance(2 * HOUR)
    monkeypatch.undo()
    await sim.settle()
    assert await ff.runs(schedule="odd").count() == 2


@pytest.mark.slow
@on("memory", "http")
@pytest.mark.parametrize("fault", ["zone", "lock"])
async def test_a_worker_declares_the_others(ff, sim, fault, monkeypatch, caplog):
    app = FlowFabric()
    odd = {
        "schedule": Cron("@hourly", tz=ODD_ZONE),
        "lock": (lambda: {}["tenant"]) if fault == "lock" else None,
    }
    app.handler(name="odd", **odd)(lambda: None)
    app.handler(name="usual", schedule=Every(HOUR))(lambda: None)
    if fault == "zone":
        lose_zone(monkeypatch)
    await sim.deploy(app)
    assert [schedule.name for schedule in await ff.schedules()] == ["usual"]
    assert "the schedule of 'odd' is not in force" in caplog.text
