"""Schedules for clients that have nothing but HTTP."""

import pytest

from flowfabric.contracts.workers import RegisterWorkerArgs

YEARLY = {"name": "new year", "kind": "greet", "input": "ana", "cron": "0 0 1 1 *", "tz": "Asia/Tokyo"}
PATH = "/v1/schedules/new%20year"


async def test_each_verb_has_a_route(client):
    created = [
        await client.post("/v1/schedules", json=body) for body in (YEARLY, YEARLY, YEARLY | {"input": 1})
    ]
    assert [answer.status_code for answer in created] == [201, 200, 409]
    await client.post(f"{PATH}/pause", json={"reason": "audit"})
    run = (await client.post(f"{PATH}/trigger", json={})).json()
    shown = (await client.get(PATH)).json()
    assert (shown["pause_reason"], shown["runs"]) == ("audit", [run])
    await client.post(f"{PATH}/change", json={"every_ms": 60_000})
    assert (await client.post(f"{PATH}/backfill", json={"start": 0, "end": 180_000})).json()["count"] == 3
    await client.post(f"{PATH}/resume", json={})
    [listed] = (await client.get("/v1/schedules")).json()["schedules"]
    assert len(listed["upcoming"]) == 5
    await client.delete(PATH)
    assert (await client.get(PATH)).status_code == 404


@pytest.mark.parametrize(
    "wrong", [{"cron": "daily"}, {"timezone": "UTC"}, {"every_ms": 5_000}, {"tz": "Tokyo"}]
)
async def test_a_wrong_schedule_is_not_created(client, wrong):
    assert (await client.post("/v1/schedules", json=YEARLY | wrong)).status_code == 400
    assert (await client.get("/v1/schedules")).json()["schedules"] == []


async def test_a_change_keeps_the_options_that_it_omits(client):
    await client.post("/v1/schedules", json=YEARLY | {"overlap": "queue", "catch_up": "all"})
    await client.post(f"{PATH}/change", json={"cron": "@daily", "overlap": "skip"})
    timing = (await client.get(PATH)).json()["timing"]
    assert (timing["tz"], timing["overlap"], timing["catch_up"]) == ("Asia/Tokyo", "skip", "all")


@pytest.mark.parametrize(
    ("namespace", "kinds", "warning"),
    [
        ("default", {"greets"}, "no worker has declared the handler 'greet'. Did you mean 'greets'?"),
        ("default", {"greet"}, None),
        ("default", set(), None),
        ("other", {"greets"}, None),
    ],
)
async def test_an_unknown_handler_gets_a_warning(client, engine, namespace, kinds, warning):
    await engine.execute(
        RegisterWorkerArgs(
            worker_id="w",
            worker_instance_id="w-1",
            namespace=namespace,
            lanes=("default",),
            kinds=frozenset(kinds),
        )
    )
    created = await client.post("/v1/schedules", json=YEARLY)
    changed = await client.post(f"{PATH}/change", json={"cron": "@daily"})
    usual = (await client.post(f"{PATH}/pause", json={})).json()
    assert (created.status_code, changed.status_code) == (201, 200)
    assert created.json() == changed.json() == usual | ({"warning": warning} if warning else {})
