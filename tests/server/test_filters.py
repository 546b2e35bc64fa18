"""Filters, counts and bulk actions over HTTP."""

import time

import pytest

from flowfabric.contracts.ids import short_execution_id
from flowfabric.server.live import changes
from tests.server import live
from tests.server.calls import seen

CANCEL = {"act": "cancel", "filter": {"kind": "mail", "since": "1h"}}


async def submit(client, kind, **more):
    return (await client.post("/v1/runs", json={"kind": kind, **more})).json()["execution_id"]


async def test_a_list_takes_its_filter_from_the_query(client):
    await submit(client, "mail", tags={"shop.id": "7"})
    await submit(client, "video")
    wanted = await submit(client, "mail", input="ann", tags={"shop.id": "7", "shop.name": "a,b=c"})
    query = {"kind": "mail", "state": "waiting", "since": "1h", "open": 1, "tag": "shop.name=a,b=c,shop.id=7"}
    [row] = (await seen(client, "/v1/view/executions", **query))["executions"]
    assert (row["execution_id"], row["input_preview"]) == (wanted, '"ann"')
    assert (await seen(client, "/v1/view/counts", kind="mail"))["states"]["waiting"] == {
        "count": 2,
        "exact": True,
    }


@pytest.mark.parametrize(
    "query", ["executions?tag=x", "executions?state=gone", "reasons?since=soon", "tallies?by=x"]
)
async def test_a_wrong_query_is_refused(client, query):
    assert (await client.get(f"/v1/view/{query}")).status_code == 400


async def test_an_id_needs_no_braces(client):
    full = await submit(client, "mail")
    assert (await seen(client, f"/v1/view/executions/{short_execution_id(full)}"))["execution_id"] == full


async def test_a_bulk_action_is_counted_first_and_started_once(client):
    for kind in ("mail", "mail", "video"):
        await submit(client, kind)
    assert (await client.post("/v1/bulk", json=CANCEL | {"dry_run": True})).json()["count"] == 2
    first, again = [
        await client.post("/v1/bulk", json=CANCEL, headers={"Idempotency-Key": "k"}) for _ in range(2)
    ]
    assert (first.status_code, first.json()["done"], first.json()["state"]) == (202, 2, "done")
    assert first.json() == again.json() == await seen(client, first.headers["location"])
    assert (await client.post(f"{first.headers['location']}/stop")).json() == first.json()


@pytest.mark.parametrize(
    "wrong", [{"filter": {"knid": "video"}}, {"dryrun": True}, {"at_once": 1}, {"filter": None}]
)
async def test_a_typing_error_cancels_nothing(client, wrong):
    await submit(client, "mail")
    assert (await client.post("/v1/bulk", json=CANCEL | wrong)).status_code == 400
    assert (await seen(client, "/v1/view/executions", state="waiting"))["total_returned"] == 1


@pytest.mark.central
@pytest.mark.realtime
async def test_changes_are_streamed_with_pauses(client, service, monkeypatch):
    monkeypatch.setattr(changes, "PAUSE_S", 0.1)
    began = time.monotonic()
    async with live.Follower(service, "/v1/changes?after=old", {"accept": "text/event-stream"}) as stream:
        await stream.until("change")
        await submit(client, "mail")
        await stream.until("change")
    assert time.monotonic() - began >= 0.09


async def test_an_empty_idempotency_key_joins_no_bulk_actions(client):
    for _ in range(2):
        await submit(client, "mail")
        await client.post("/v1/bulk", json=CANCEL, headers={"Idempotency-Key": ""})
    assert (await seen(client, "/v1/view/executions", state="cancelled"))["total_returned"] == 2


async def test_a_dry_run_keeps_the_cut_off_time_of_its_bulk_action(client):
    await submit(client, "mail")
    preview = await client.post("/v1/bulk", json=CANCEL | {"as_of": 1, "dry_run": True})
    started = await client.post("/v1/bulk", json=CANCEL | {"as_of": 1})
    assert preview.json()["count"] == started.json()["done"] == 0
