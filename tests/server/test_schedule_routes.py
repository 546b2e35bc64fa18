"""Schedules for clients that have nothing but HTTP."""

import pytest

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
