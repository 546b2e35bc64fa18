"""A run's position in ``/v1/runs`` and on its page."""

from urllib.parse import quote

from tests.server.ui.reading import read, text


async def submit(client, count):
    runs = [{"kind": "mail", "idempotency_key": f"mail-{number}"} for number in range(count)]
    answers = (await client.post("/v1/runs/batch", json={"runs": runs})).json()["answers"]
    return [quote(answer["execution_id"]) for answer in answers]


async def test_reading_one_run_gives_its_position_and_a_list_or_a_submission_does_not(client):
    ids = await submit(client, 42)
    assert (await client.get(f"/v1/runs/{ids[0]}")).json()["position"] == 0
    assert (await client.get("/v1/runs/by-key/mail-41")).json()["position"] == 41
    assert "position" not in (await client.get("/v1/runs")).json()["runs"][0]
    await client.post(f"/v1/runs/{ids[0]}/cancel", json={})
    assert (await client.get(f"/v1/runs/{ids[0]}")).json()["position"] is None
    assert (await client.get(f"/v1/runs/{ids[41]}")).json()["position"] == 40
    assert "position" not in (await client.post("/v1/runs", json={"kind": "mail"})).json()


async def test_the_page_shows_the_position_while_the_run_waits(client):
    first, _, last = await submit(client, 3)
    page = text(await read(client, f"/ui/executions/{last}"))
    assert "In the lane's queue, it is behind 2 other runs." in page
    assert "Position 2 ahead" in page
    await client.post(f"/v1/runs/{first}/cancel", json={})
    assert "Position" not in text(await read(client, f"/ui/executions/{first}"))
