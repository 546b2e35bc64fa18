"""Users' JSON passes through the server with all its digits."""

import json
from decimal import Decimal

import msgspec
import pytest

from flowfabric import Task, errors
from flowfabric.client.exports import FORMATS
from flowfabric.contracts.reads import ListExecutionSummariesArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.core.payloads.merge_patch import patch_document
from tests.server.calls import create
from tests.server.conftest import ID
from tests.server.links import PUBLIC, held
from tests.support.json_numbers import NUMBERS, OUT_OF_RANGE
from tests.support.simulations import also_served

LONG = "0.1000000000000000000001"
EXACT = msgspec.Raw(NUMBERS)


class Verdict(msgspec.Struct):
    approved: bool
    amounts: list[Decimal] = []


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def post(client):
    async def post(path, body, value=NUMBERS):
        """Send a body in which the text of ``value`` replaces each ``"VALUE"``."""
        content = json.dumps(body).replace('"VALUE"', value)
        return await client.post(path, content=content, headers={"Content-Type": "application/json"})

    return post


async def inputs(engine):
    rows = (await engine.execute(ListExecutionSummariesArgs())).executions
    reads = [ReadRunArgs(execution_id=row.execution_id, with_input=True) for row in rows]
    return [(await engine.execute(read)).input.decode() for read in reads]


def decimals(text):
    return [str(number) for number in json.loads(text, parse_float=Decimal)]


RUN = {"kind": "k", "input": "VALUE"}
submissions = pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/runs", RUN),
        ("/v1/runs/batch", {"runs": [RUN]}),
        ("/v1/graphs", {"kind": "f", "members": {"a": RUN}}),
        ("/v1/schedules", {"name": "s", "every_ms": 3_600_000, **RUN}),
    ],
)


@pytest.mark.central
@submissions
async def test_a_submitted_input_is_stored_compact_with_its_digits(post, engine, path, body):
    assert (await post(path, body, NUMBERS.replace(",", ",\t \n"))).is_success
    await post("/v1/schedules/s/trigger", {})
    assert await inputs(engine) == [NUMBERS]


@submissions
@pytest.mark.parametrize("value", [OUT_OF_RANGE, r'"\ud800"', "[" * 5_000 + "]" * 5_000], ids=len)
async def test_an_input_that_handlers_cannot_decode_is_refused(post, engine, path, body, value):
    assert (await post(path, body, value)).status_code == 400
    await post("/v1/schedules/s/trigger", {})
    assert await inputs(engine) == []


async def test_a_replay_keeps_the_digits_of_a_corrected_and_of_a_stored_input(post, engine):
    run = f"/v1/runs/{(await post('/v1/runs', RUN, '1')).json()['execution_id']}"
    for body, value, status in (({"input": "VALUE"}, NUMBERS, 200), (RUN, OUT_OF_RANGE, 400), ({}, "", 200)):
        await post(f"{run}/cancel", {})
        response = await post(f"{run}/replay", {"input": body.get("input")}, value)
        assert (response.status_code, await inputs(engine)) == (status, [NUMBERS])


@pytest.mark.parametrize("value", [NUMBERS, OUT_OF_RANGE])
async def test_a_stored_input_is_read_and_exported_with_its_digits(client, value):
    await create(client, input_payload=list(value.encode()), namespace="default")
    assert value in (await client.get(f"/v1/runs/{ID}")).text
    for name in FORMATS:
        exported = await client.get(f"/v1/view/export?format={name}")
        assert value in exported.text, name


@pytest.mark.slow
@also_served
async def test_results_steps_notes_and_frames_are_read_with_their_digits(client, ff, sim):
    @ff.handler
    async def work(task: Task):
        await task.note(first=EXACT)
        await task.note(second=1.5)
        await task.emit("numbers", EXACT)
        await task.step("count", lambda: EXACT)
        return EXACT

    run = await ff.submit(work)
    await run.result()
    result, note = f'"result":{NUMBERS}', f'"first":{NUMBERS}'
    for path, parts in {
        f"/v1/runs/{run.execution_id}": [result],
        f"/v1/runs/{run.execution_id}/steps": [result],
        f"/v1/runs/{run.execution_id}/follow": [result, note, f'"payload":{NUMBERS}'],
        f"/v1/live/executions/{run.execution_id}": [note, NUMBERS],
        "/v1/view/export": [result],
    }.items():
        text = (await client.get(path)).text
        assert all(part in text for part in parts), (path, text)
    assert note in "".join([event async for event in run.follow().as_sse()])
    # Python's readers get Python's values.
    notes = [update.content async for update in run.follow() if update.name == "note"]
    assert notes == [{"first": json.loads(NUMBERS), "second": 1.5}] == [await run.notes()]


def test_notes_refuse_a_number_that_their_readers_cannot_decode():
    with pytest.raises(errors.InvalidInput):
        patch_document(b"{}", b'{"a":1e400}')


@pytest.mark.parametrize("through", ["route", "link"])
async def test_a_signal_keeps_its_digits(post, ff, sim, through):
    @ff.handler
    async def wait(task: Task):
        return (await task.wait_for_signal("paid", payload_type=list[Decimal])).payload

    run = await ff.submit(wait)
    await sim.settle()
    path, body = f"/v1/runs/{run.execution_id}/signals/paid", "VALUE"
    if through == "link":
        path, body = (
            "/w/answer",
            held(await run.waitpoint_link("paid", public_url=PUBLIC)) | {"payload": body},
        )
    assert (await post(path, body, OUT_OF_RANGE)).status_code == 400
    assert (await post(path, body)).status_code == 200
    assert list(map(str, await run.result())) == decimals(NUMBERS)


@pytest.mark.slow
async def test_an_answer_is_recorded_and_listed_with_its_digits(client, post, ff, sim):
    @ff.handler
    async def ask(task: Task):
        decision = await task.wait_for_approval("pay", of=["ada", "bob"], quorum=2, payload_type=Verdict)
        return decision.answers[0].payload.amounts

    run = await ff.submit(ask)
    await sim.settle()
    path, answer = (
        f"/v1/approvals/{run.execution_id}/pay",
        {"approved": True, "by": "ada", "amounts": "VALUE"},
    )
    assert (await post(path, answer, OUT_OF_RANGE)).status_code == 400
    await post(path, answer)
    assert NUMBERS in (await client.get("/v1/approvals")).text
    await run.approve("pay", by="bob")
    assert list(map(str, await run.result())) == decimals(NUMBERS)


@also_served
async def test_an_edit_of_the_last_digit_is_an_edit_and_reaches_the_call(client, post, ff, sim):
    def pay(amount: Decimal):
        raise AssertionError("an approval calls nothing")

    @ff.handler
    async def ask(task: Task):
        return await task.approve_call(
            pay, {"amount": Decimal(1)}, of=["ada", "bob"], quorum=2, editable=True
        )

    run = await ff.submit(ask)
    await sim.settle()

    async def approve(person, amount):
        answer = {"approved": True, "by": person, "arguments": {"amount": "VALUE"}}
        assert (await post(f"/v1/approvals/{run.execution_id}/pay", answer, amount)).status_code == 200
        return (await client.get("/v1/approvals")).text

    await approve("ada", "0.10")
    listed = await approve("bob", LONG)
    assert f'"arguments":{{"amount":{LONG}}}' in listed
    assert json.loads(listed)["approvals"][0]["missing"] == ["ada"]
    await approve("ada", LONG)
    assert await run.result() == {"amount": Decimal(LONG)}
