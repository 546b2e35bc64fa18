"""Places and templates of locks, over HTTP and on the page."""

import re

import pytest

from flowfabric import FlowFabric, Task, Template
from tests.server.shop import address_of
from tests.server.ui.reading import read, text

LOCK = "exports/a"
RUN = {"kind": "export", "input": {"customer": "a"}}

documents = pytest.mark.parametrize("path", ["/v1/runs", "/v1/runs/batch", "/v1/graphs", "/v1/schedules"])


@pytest.fixture
def ff():
    ff = FlowFabric("memory://")

    @ff.handler(lock=Template("exports/{order.customer}"), places=3)
    async def export(task: Task, order: dict):
        await task.wait_for_signal("go")

    @ff.handler(lock=Template("refresh/{customer}"), overlap="skip")
    async def refresh(task: Task, customer: str):
        await task.wait_for_signal("go")

    @ff.handler(lock=Template("<b>/{to}"), places=2, quota="mail", quota_key=Template("to/{to}"))
    async def mail(task: Task, to: str): ...

    return ff


@pytest.fixture
async def engine(sim):
    await sim.advance(1)  # The worker publishes its declarations.
    return sim.engine


async def submit(client, path, run):
    bodies = {
        "/v1/runs": run,
        "/v1/runs/batch": {"runs": [run]},
        "/v1/graphs": {"kind": "f", "members": {"a": run}},
        "/v1/schedules": {"name": "s", "every_ms": 3_600_000, **run},
    }
    response = await client.post(path, json=bodies[path])
    if path == "/v1/schedules" and response.is_success:
        return await client.post("/v1/schedules/s/trigger", json={})
    return response


async def read_lock(client, name=LOCK):
    return (await client.get("/v1/locks", params={"name": name})).json()


@documents
@pytest.mark.parametrize(("given", "places"), [({"places": 2}, 2), ({"places": 1}, 1), ({}, 3)])
async def test_a_document_may_replace_the_places_of_its_handler(client, sim, path, given, places):
    assert (await submit(client, path, RUN | given)).is_success
    await sim.settle()
    later = [(await client.post("/v1/runs", json=RUN)).json()["execution_id"] for _ in range(3)]
    await sim.settle()
    lock = await read_lock(client)
    assert (lock["places"], lock["waiting"]) == (places, 4 - places)
    assert lock["holder_ids"] == [lock["holder_id"], *later[: places - 1]]


@documents
@pytest.mark.parametrize("places", [0, 1_001, "many"])
async def test_invalid_places_are_refused(client, path, places):
    response = await submit(client, path, RUN | {"places": places})
    assert (response.status_code, "places" in response.text) == (400, True)
    assert (await read_lock(client))["holder_ids"] == []


@documents
async def test_an_input_without_a_value_for_the_template_is_refused(client, path):
    response = await submit(client, path, RUN | {"input": {}})
    assert response.status_code == (200 if path == "/v1/runs/batch" else 400)  # A batch answers for each run.
    assert ("order.customer" in response.text, "execution_id" in response.text) == (True, False)


async def test_the_overlap_policy_applies_to_the_lock_of_a_template(client):
    responses = [await client.post("/v1/runs", json={"kind": "refresh", "input": one}) for one in "aab"]
    first, second, other = (response.json()["execution_id"] for response in responses)
    assert first == second != other
    assert (await read_lock(client, "refresh/a"))["holder_ids"] == [first]


@pytest.mark.slow
async def test_the_pages_show_all_holders_and_why_a_place_stays_free(client, ff, sim):
    runs = [await ff.submit("export", RUN["input"], places=places) for places in (3, 3, 1, 3)]
    await sim.settle()
    assert f"{LOCK} export suspended and 1 more 2" in text(await read(client, "/ui/locks"))
    page = await read(client, f"/ui/locks?name={LOCK}")
    assert "2 of 3 places taken, with 2 runs waiting" in text(page)
    addresses = [address_of(run) for run in runs]
    sections = [re.findall(r'class="row" href="(.*?)"', part) for part in page.split('id="queue"')]
    assert sections == [addresses[:2], addresses[2:]]
    holder, alone, behind = [text(await read(client, address)) for address in addresses[1:]]
    assert "holds one of 3 places, 2 waiting" in holder
    assert re.search("this run must hold it alone.*Show oldest holder", alone)
    assert re.search("A place is free, but .?export.* comes first, and allows fewer holders", behind)


@pytest.mark.slow
async def test_the_start_dialog_shows_templates_and_places(client):
    page = await read(client, "/ui/start?kind=mail")
    assert "lock <b>/{to} with 2 places · quota key to/{to}" in text(page)
