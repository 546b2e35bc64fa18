"""A form accepts an answer only if the handler will accept it, and an answer that was accepted counts."""

import json
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal

import pytest

from flowfabric import Task, errors
from flowfabric.codec.type_schemas import schema_of
from flowfabric.server.forms import form_payload
from tests.server.links import PUBLIC, held


@dataclass
class Refund:
    approved: bool
    amount: Decimal = Decimal(0)
    due: datetime | None = None

    def __post_init__(self):
        if self.amount > 100:
            raise ValueError("at most 100")


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def ask(ff, sim, client, monkeypatch):
    monkeypatch.setenv("FF_PUBLIC_URL", PUBLIC)

    async def ask(quorum):
        mails = []

        @ff.handler
        async def refund(task: Task):
            people = ["ada", "bob", "cy"]
            decision = await task.wait_for_approval(
                "refund", of=people, quorum=quorum, payload_type=Refund, notify=mails.append
            )
            return decision.approved, {one.by: str(one.payload.amount) for one in decision.answers}

        async def answer(person, *, approved=True, **form):
            link = next(mail.link for mail in mails if mail.person == person)
            return await client.post("/w/answer", json=held(link) | {"form": form, "approved": approved})

        run = await ff.submit(refund)
        await sim.settle()
        return run, answer, mails

    return ask


@pytest.mark.parametrize("form", [{"amount": "49,900"}, {"amount": ""}, {"due": "tomorrow"}], ids=str)
async def test_text_that_the_type_cannot_read_is_refused_at_once(ask, form):
    _, answer, _ = await ask(quorum=2)
    told = await answer("ada", **form)
    assert told.status_code == 400
    assert f"$.{next(iter(form))}" in told.text


async def test_the_deciding_answer_gets_the_validators_message_and_may_be_corrected(ask):
    run, answer, _ = await ask(quorum=1)
    told = await answer("ada", amount="300")
    assert (told.status_code, "at most 100" in told.text) == (400, True)
    assert (await answer("ada", amount="30")).status_code == 200
    assert await run.result() == [True, {"ada": "30"}]


async def test_a_refusal_counts_although_a_validator_refuses_its_fields(ask):
    run, answer, _ = await ask(quorum=2)
    assert (await answer("ada", approved=False, amount="300")).status_code == 200
    assert (await run.result())[0] is False


async def test_a_person_whose_answer_was_put_aside_is_asked_again(ask, sim):
    run, answer, mails = await ask(quorum=2)
    assert (await answer("ada", amount="300")).status_code == 200
    assert (await answer("bob", amount="20")).status_code == 200
    await sim.settle()
    assert [mail.person for mail in mails] == ["ada", "bob", "cy", "ada"]
    assert (await answer("ada", amount="30")).status_code == 200
    assert await run.result() == [True, {"ada": "30", "bob": "20"}]


@pytest.mark.parametrize("is_published", [True, False])
async def test_the_link_of_a_question_takes_a_corrected_answer(ff, sim, client, monkeypatch, is_published):
    monkeypatch.setenv("FF_PUBLIC_URL", PUBLIC)

    @ff.handler
    async def refund(task: Task):
        waitpoint = await task.create_waitpoint("r") if is_published else None
        signal = await task.wait_for_signal(
            "r", question="How much?", payload_type=Refund, waitpoint=waitpoint
        )
        return str(signal.payload.amount)

    run = await ff.submit(refund)
    await sim.settle()
    link = held(await run.waitpoint_link("r"))
    for amount, status in (("300", 400), ("30", 200)):
        told = await client.post("/w/answer", json=link | {"form": {"amount": amount}})
        assert told.status_code == status, told.text
    assert await run.result() == "30"


@pytest.mark.parametrize("way", ["link", "form of a link", "route"])
async def test_every_way_to_answer_keeps_a_schemas_pattern(ff, sim, client, monkeypatch, way):
    monkeypatch.setenv("FF_PUBLIC_URL", PUBLIC)

    @ff.handler
    async def refund(task: Task):
        schema = {"type": "object", "properties": {"iban": {"type": "string", "pattern": "^DE[0-9]+$"}}}
        return (await task.wait_for_signal("r", schema=schema)).payload

    run = await ff.submit(refund)
    await sim.settle()
    link = held(await run.waitpoint_link("r"))

    async def send(answer):
        if way == "route":
            return await client.post(f"/v1/runs/{run.execution_id}/signals/r", json=answer)
        return await client.post("/w/answer", json=link | {"payload" if way == "link" else "form": answer})

    told = await send({"iban": "nonsense"})
    assert (told.status_code, "a match of the pattern" in told.text) == (400, True)
    await send({"iban": "DE12"})
    assert await run.result() == {"iban": "DE12"}


@dataclass
class Defaults:
    note: str = "none"
    count: int = 5
    limit: int | None = 9
    items: list[int] = field(default_factory=lambda: [1])


def test_an_emptied_field_does_not_become_its_default():
    schema = schema_of(Defaults)
    assert json.loads(form_payload(schema, {})) == {}
    assert json.loads(form_payload(schema, {"note": "", "limit": "", "items": ""})) == {
        "note": "",
        "limit": None,
    }
    with pytest.raises(errors.InvalidInput, match=r"\$.count: must not be empty"):
        form_payload(schema, {"count": ""})


def pay_back(cents: int) -> None:
    raise AssertionError("an approval calls nothing")


async def test_a_link_takes_another_answer_once_an_edit_has_voided_the_first(ff, sim, client, monkeypatch):
    monkeypatch.setenv("FF_PUBLIC_URL", PUBLIC)

    @ff.handler
    async def refund(task: Task):
        return await task.approve_call(pay_back, {"cents": 9}, of=["ada", "bob"], quorum=2, editable=True)

    async def answer(person, form):
        link = held(await run.waitpoint_link("pay_back", person=person))
        return (await client.post("/w/answer", json=link | {"form": form, "approved": True})).status_code

    run = await ff.submit(refund)
    await sim.settle()
    assert [await answer("ada", {}), await answer("ada", {"comment": "again"})] == [200, 409]
    assert [await answer("bob", {"arguments.cents": "5"}), await answer("ada", {})] == [200, 200]
    assert await run.result() == {"cents": 5}
