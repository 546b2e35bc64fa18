"""Approvals and signals over HTTP: answering for another person, and personal links with their forms."""

import json
from typing import Literal

import msgspec
import pytest

from flowfabric import Task
from flowfabric.codec.type_schemas import schema_of
from flowfabric.server import Role, ServerOptions, entry_for
from flowfabric.server.forms import form_fields, form_payload
from tests.server.links import PUBLIC, held

ROLES = {"ada": Role.SIGNAL, "mallory": Role.SIGNAL, "boss": Role.OPERATOR, "reader": Role.READ}


class Refund(msgspec.Struct):
    approved: bool
    amount: int = 0


def token(name):
    return {"Authorization": f"Bearer {name}"}


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def options():
    return ServerOptions(tokens=tuple(entry_for(name, name, (role,), None) for name, role in ROLES.items()))


@pytest.fixture
def links():
    return {}


@pytest.fixture
async def run(ff, sim, links, monkeypatch):
    monkeypatch.setenv("FF_PUBLIC_URL", PUBLIC)

    def mail(request):
        links[request.person] = held(request.link)

    @ff.handler(signals={"paid": int})
    async def refund(task: Task):
        decision = await task.wait_for_approval(
            "refund", question="Refund?", of=["ada", "bob"], quorum=2, payload_type=Refund, notify=mail
        )
        return {answer.by: answer.payload.amount for answer in decision.answers}

    run = await ff.submit(refund, idempotency_key="orders/7")
    await sim.settle()
    return run


async def test_only_an_operator_answers_for_another_person(client, run):
    path, for_bob = f"/v1/approvals/{run.execution_id}/refund", {"approved": True, "by": "bob", "amount": 2}
    command = {"execution_id": run.execution_id, "name": "refund", "by": "bob", "payload": "e30="}
    many = {"commands": [{"operation": "answer_question", "command": command}]}
    assert (await client.post("/v1/commands", json=many, headers=token("ada"))).json()["answers"][0][
        "status"
    ] == 403
    for name, status in (("ada", 403), ("reader", 403), ("boss", 200)):
        assert (await client.post(path, json=for_bob, headers=token(name))).status_code == status
    for name, status in (("mallory", 403), ("ada", 200)):
        assert (await client.post(path, json={"approved": True}, headers=token(name))).status_code == status
    assert await run.result() == {"bob": 2, "ada": 0}


@pytest.mark.parametrize(("path", "rows"), [("/v1/approvals", "approvals"), ("/v1/view/inbox", "questions")])
async def test_a_token_that_only_signals_sees_its_own_inbox(client, run, path, rows):
    for name, count in (("ada", 1), ("mallory", 0), ("reader", 1)):
        assert len((await client.get(path, headers=token(name))).json()[rows]) == count
    assert (await client.get(f"{path}?of=ada", headers=token("mallory"))).status_code == 403


async def test_a_personal_link_shows_a_form_and_answers_once(client, run, links):
    async def answer(amount):
        return await client.post(
            "/w/answer", json={**links["ada"], "form": {"amount": amount}, "approved": True}
        )

    asked = (await client.post("/w/question", json=links["ada"])).json()
    assert (asked["question"], [field["name"] for field in asked["fields"]]) == ("Refund?", ["amount"])
    assert [(await answer(amount)).status_code for amount in ("much", "30", "31")] == [400, 200, 409]
    assert (await client.post("/w/question", json=links["ada"])).json()["is_answered"]
    await run.approve("refund", by="bob")
    assert await run.result() == {"ada": 30, "bob": 0}


async def test_a_link_answers_only_for_the_person_it_was_signed_for(client, run, links):
    async def status(link):
        return (await client.post("/w/answer", json={**link, "payload": {"approved": True}})).status_code

    assert await status({**links["ada"], "who": "bob"}) == 404
    assert await status(held(await run.waitpoint_link("refund"))) == 403
    assert await status(held(await run.waitpoint_link("refund", person="mallory"))) == 403
    assert await status(held(await run.waitpoint_link("refund", person="bob"))) == 200


async def test_a_link_closes_with_its_revocation_and_with_the_run(client, run, links):
    async def statuses():
        return [(await client.post("/w/question", json=link)).status_code for link in links.values()]

    await client.post(
        f"/v1/approvals/{run.execution_id}/refund/revoke", json={"person": "ada"}, headers=token("boss")
    )
    assert await statuses() == [404, 200]
    await run.cancel()
    assert await statuses() == [404, 404]


async def test_a_web_hook_sends_declared_signals_by_the_key_of_the_run(client, run):
    async def send(key, name, payload, event="1"):
        headers = {**token("ada"), "Idempotency-Key": event}
        response = await client.post(f"/v1/runs/by-key/{key}/signals/{name}", json=payload, headers=headers)
        return response.status_code, response.json().get("duplicate")

    assert await send("orders%2F8", "paid", 3) == (404, None)
    told = [await send("orders%2F7", "paid", payload) for payload in ("three", 3, 3, 4)]
    assert told == [(400, None), (200, False), (200, True), (409, None)]
    assert await send("orders%2F7", "refund", {"approved": True}, "2") == (403, None)


class Order(msgspec.Struct):
    size: Literal[1, 2]
    gift: bool
    price: float | None
    items: list[str]
    note: str = "none"


def test_a_form_converts_its_input_to_the_values_of_its_type():
    schema = schema_of(Order)
    assert [field.kind for field in form_fields(schema)] == ["choice", "boolean", "number", "json", "text"]
    payload = form_payload(schema, {"size": "2", "items": '["lamp"]', "note": "7", "other": "x"})
    assert msgspec.json.decode(payload, type=Order) == Order(
        2, gift=False, price=None, items=["lamp"], note="7"
    )


@pytest.mark.parametrize(("schema", "value"), [("", "7"), (schema_of(int), 7), ("no schema", 7)])
def test_an_answer_without_fields_has_one_input(schema, value):
    [field] = form_fields(schema)
    assert json.loads(form_payload(schema, {field.name: "7"})) == value


async def test_only_the_routes_for_runs_say_that_an_ended_run_is_not_worth_a_retry(ff, sim, client):
    @ff.handler
    async def nothing() -> None: ...

    run = await ff.submit(nothing)
    await run.result()
    bodies = [
        (await client.post(path, json={"approved": True}, headers=token("boss"))).json()
        for path in (f"/v1/runs/{run.execution_id}/signals/go", f"/v1/approvals/{run.execution_id}/go")
    ]
    assert [body["code"] for body in bodies] == ["execution_not_active"] * 2
    assert [body["retryable"] for body in bodies] == [False, True]
