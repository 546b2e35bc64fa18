"""The forms that start an execution, send a signal and answer a question, over HTTP."""

import asyncio
import enum
import html
import os
import re
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Literal, NotRequired, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest

from flowfabric import FlowFabric, Task
from flowfabric.codec import Encrypt, Offload
from flowfabric.contracts.declarations import HandlerDeclaration, PublishDeclarationArgs
from flowfabric.contracts.keyring import SeedWaitpointHmacSecretArgs
from flowfabric.contracts.reads import ListExecutionSummariesArgs, ReadExecutionContextArgs
from flowfabric.engine.engine import Engine
from flowfabric.server import Role, ServerOptions, entry_for
from flowfabric.stores.memory import MemoryStore
from tests.server.conftest import SECRET
from tests.server.shop import MARKUP, address_of
from tests.server.ui.html_forms import HtmlForm, open_form
from tests.support.simulations import also_served

pytestmark = pytest.mark.slow

ROLES = {"operator": Role.OPERATOR, "submit": Role.SUBMIT, "read": Role.READ, "signal": Role.SIGNAL}
KEY = "123e4567-e89b-42d3-a456-426614174000"


class Size(enum.IntEnum):
    SMALL = 1
    LARGE = 2


class Order(pydantic.BaseModel):
    quantity: int = pydantic.Field(ge=1, le=99, description="How many <b>lamps</b>")
    price: Decimal = pydantic.Field(gt=0)
    due: date
    zip_code: str = pydantic.Field(alias="zipCode")
    size: Size = Size.SMALL
    gift: bool = True
    limit: int | None = 9
    items: list[int] = pydantic.Field(default_factory=lambda: [1])


@dataclass
class Payment:
    cents: Annotated[int, msgspec.Meta(gt=0)]
    method: Literal["card", "cash"] = "card"
    notes: list[str] = field(default_factory=list)

    def __post_init__(self):
        if self.cents == 13:
            raise ValueError("unlucky")


class Visit(msgspec.Struct, rename="camel", tag=True):
    visit_id: UUID
    starts_at: datetime
    is_paid: bool | None


class Search(TypedDict):
    term: str
    page: NotRequired[int | None]


ORDER = {"input.quantity": "2", "input.price": "0.10", "input.due": "2027-01-02", "input.zip_code": " 01067"}


@pytest.fixture
def ff():
    return FlowFabric("memory://", namespace="shop")


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def options():
    own = (entry_for(name, name, (role,), None) for name, role in ROLES.items())
    return ServerOptions(tokens=(*own, entry_for("stranger", "sam", (Role.OPERATOR,), "elsewhere")))


@pytest.fixture
async def client(client):
    client.headers["Sec-Fetch-Site"] = "same-origin"
    await sign_in(client, "operator")
    return client


@pytest.fixture
def received():
    return []


@pytest.fixture
def kinds(ff, received):
    def taking(name, kind):
        async def handler(value):
            received.append(value)

        handler.__annotations__["value"] = kind
        ff.handler(name=name)(handler)

    kinds = {"payment": Payment, "visit": Visit, "search": Search, "count": int, "upload": bytes}
    for name, kind in (kinds | {"maybe": Payment | None, "text": str, MARKUP: Literal[MARKUP, "b"]}).items():
        taking(name, kind)

    @ff.handler(lane="warehouse")
    async def order(order: Order):
        """Pack and ship an order."""
        received.append(order)

    @ff.handler
    async def mail(to: str, copies: int, *, urgent: bool = True, sender: str | None = "shop"):
        received.append((to, copies, urgent, sender))

    @ff.handler
    async def tidy():
        received.append("tidy")


@pytest.fixture
def waiters(ff, received):
    @ff.handler(signals={"paid": Payment, "packed": bool})
    async def checkout(task: Task):
        for _ in range(2):
            signal = await task.wait_for_signal("paid", payload_type=Payment)
            received.append((signal.payload, signal.source_identity))

    @ff.handler
    async def undeclared(task: Task):
        received.append((await task.wait_for_signal("paid", payload_type=Payment)).payload)
        received.append((await task.wait_for_signal("go")).payload)

    @ff.handler
    async def ask(task: Task):
        received.append((await task.wait_for_signal("pay", question="Pay?", payload_type=Payment)).payload)

    def refund(amount: Decimal, note: str, serial: int):
        raise AssertionError("an approval calls nothing")

    @ff.handler
    async def complaint(task: Task):
        call = {"amount": Decimal("9.90"), "note": "\n two\nlines ", "serial": 2**70 + 1}
        received.append(
            await task.approve_call(refund, call, of=["operator", "bob"], quorum=2, editable=True)
        )


@pytest.fixture
async def sim(kinds, waiters, sim):
    await sim.settle()
    return sim


async def sign_in(client, token):
    await client.post("/ui/sign-in", data={"token": token})


async def executions(engine):
    return (await engine.execute(ListExecutionSummariesArgs())).executions


async def waiting(ff, sim, kind):
    run = await ff.submit(kind)
    await sim.settle()
    return run


def links(page):
    return [html.unescape(found) for found in re.findall(r'href="(/ui/[^"]*)', page.text)]


# Starting


async def test_the_start_form_has_a_typed_field_for_each_property(client):
    form = await open_form(client, "/ui/start?kind=order")
    shown = {
        name: [control.get(key) for key in ("type", "inputmode") if key in control] or control["tag"]
        for name, control in form.controls.items()
        if name.startswith("input.")
    }
    assert shown == {
        "input.quantity": ["text", "numeric"],
        "input.price": ["text", "text"],
        "input.due": ["date"],
        "input.zip_code": ["text"],
        "input.size": "select",
        "input.gift": ["checkbox"],
        "input.limit": ["text", "text"],
        "input.items": "textarea",
    }
    assert form.texts[form.controls["input.quantity"]["aria-describedby"]] == "How many <b>lamps</b>"


@also_served
async def test_a_start_form_that_is_sent_twice_starts_one_execution(client, sim, received):
    form = await open_form(client, "/ui/start?kind=order")
    changes = ORDER | {"input.size": "2", "input.gift": None, "input.limit": ""}
    responses = [*await asyncio.gather(form.send(client, changes), form.send(client, changes))]
    await sim.settle()
    responses.append(await form.send(client, changes))
    [row] = await executions(sim.engine)
    assert {response.headers["location"] for response in responses} == {f"{address_of(row)}?ns=shop"}
    fields = {"quantity": 2, "price": "0.10", "due": "2027-01-02", "zipCode": " 01067"}
    assert received == [Order(**fields, size=2, gift=False, limit=None)]
    assert (str(received[0].price), row.lane_id) == ("0.10", "warehouse")


@pytest.mark.parametrize(
    ("kind", "changes", "expected"),
    [
        ("payment", {"input.cents": "5", "input.notes": '["a"]'}, Payment(5, notes=["a"])),
        (
            "visit",
            {"input.visitId": f" {KEY} ", "input.startsAt": "2027-01-02T03:04:05+01:00"},
            Visit(UUID(KEY), datetime.fromisoformat("2027-01-02T03:04:05+01:00"), None),
        ),
        ("search", {"input.term": "7"}, {"term": "7"}),
        ("mail", {"input.to": "ada", "input.copies": "2"}, ("ada", 2, True, "shop")),
        ("mail", {"input.to": "a", "input.copies": "2", "input.urgent": "false"}, ("a", 2, False, "shop")),
        ("count", {"input": str(2**70 + 1)}, 2**70 + 1),
        ("text", {"input": ' "7" '}, ' "7" '),
        ("tidy", {}, "tidy"),
        ("maybe", {}, None),
        ("maybe", {"input.cents": "5"}, Payment(5)),
        ("upload", {"input": "/wA=", "format": "base64"}, b"\xff\x00"),
        ("upload", {"input": "ä\r\n", "format": "text"}, "ä\n".encode()),
    ],
)
async def test_a_handler_gets_the_values_that_were_entered(client, sim, received, *, kind, changes, expected):
    form = await open_form(client, f"/ui/start?kind={kind}")
    assert changes.keys() <= form.controls.keys()
    assert (await form.send(client, {"format": None} | changes)).status_code == 303
    await sim.settle()
    assert received == [expected]


async def test_a_kind_without_a_declaration_takes_json_with_all_its_digits(client, engine):
    form = await open_form(client, "/ui/start?kind=other")
    assert HtmlForm((await form.send(client, {"input": "{", "format": "json"})).text).errors.keys() == {
        "input"
    }
    await form.send(client, {"input": '{"price": 0.1000000000000000000001}', "format": "json"})
    [row] = await executions(engine)
    context = await engine.execute(ReadExecutionContextArgs(execution_id=row.execution_id))
    assert (row.namespace, context.input_payload) == ("shop", b'{"price":0.1000000000000000000001}')


@pytest.mark.parametrize(
    "errors",
    [
        {"input.quantity": ("100", "expected at most 99"), "input.price": ("0", "expected more than 0")},
        {
            "input.quantity": ("1.5", "expected a whole number"),
            "input.due": ("2027-02-30", "expected a date"),
        },
        {"input.zip_code": ("", "must not be empty"), "input.size": ("", "must not be empty")},
        {
            "input.price": (
                "49,90 EUR",
                "expected a number with a decimal point and no other separator, such as 1250.50",
            )
        },
        {"input.items": ('[1, "x"]', "$.items[1]: expected int, got str")},
        {"idempotency_key": ("k" * 2_000, "")},
    ],
    ids=" ".join,
)
async def test_an_invalid_field_gets_its_error_and_all_values_are_kept(client, engine, errors):
    form = await open_form(client, "/ui/start?kind=order")
    changes = ORDER | {"input.gift": None} | {name: text for name, (text, _) in errors.items()}
    response = await form.send(client, changes)
    again = HtmlForm(response.text)
    assert (response.status_code, again.errors.keys()) == (400, errors.keys())
    assert all(message in again.errors[name] for name, (_, message) in errors.items())
    assert again.values == {name: text for name, text in (form.values | changes).items() if text is not None}
    assert not await executions(engine)
    assert (await again.send(client, form.values | ORDER)).status_code == 303


async def test_an_idempotency_key_leads_to_the_execution_that_has_it(client, ff, engine):
    run = await ff.submit("count", 7, idempotency_key="seven")
    form = await open_form(client, "/ui/start?kind=count")
    response = await form.send(client, {"input": "7", "idempotency_key": "seven"})
    assert response.headers["location"].startswith(address_of(run))
    response = await form.send(client, {"input": "8", "idempotency_key": "seven"})
    assert (response.status_code, list(HtmlForm(response.text).errors)) == (409, ["idempotency_key"])
    assert len(await executions(engine)) == 1


async def test_a_used_start_form_asks_before_it_starts_another_input(client, engine):
    form = await open_form(client, "/ui/start?kind=count")
    await form.send(client, {"input": "7"})
    response = await form.send(client, {"input": "8"})
    assert (response.status_code, len(await executions(engine))) == (409, 1)
    await HtmlForm(response.text).send(client)
    assert len(await executions(engine)) == 2


async def test_a_field_that_the_schema_does_not_have_is_not_dropped(client, engine):
    form = await open_form(client, "/ui/start?kind=order")
    for unknown in ({"input.colour": "red"}, {"format": "text"}):
        assert (await form.send(client, ORDER | unknown)).status_code == 400
    assert not await executions(engine)


async def test_every_kind_is_listed_and_has_a_form_in_which_markup_stays_text(client, ff):
    assert "/ui/start" in links(await client.get("/ui/executions"))
    addresses = [link for link in links(await client.get("/ui/start")) if "kind=" in link]
    assert len(addresses) == len(ff.handlers)
    for address in ("/ui/start", *addresses):
        response = await client.get(address)
        assert (response.status_code, "<img" in response.text, "<b>lamps" in response.text) == (200, 0, 0)


class TestWithSeveralNamespaces:
    @pytest.fixture
    async def engine(self):
        async with Engine(MemoryStore()) as engine:
            await engine.execute(SeedWaitpointHmacSecretArgs(kid="k1", secret_hex=SECRET))
            for namespace, kind in (("lab", "count"), ("shop", "count"), ("lab", "weigh")):
                declaration = HandlerDeclaration(kind=kind)
                await engine.execute(
                    PublishDeclarationArgs(
                        namespace=namespace, worker_instance_id="w", declaration=declaration
                    )
                )
            yield engine

    @pytest.mark.central
    async def test_a_kind_that_both_have_needs_a_choice(self, client, engine):
        choices = [link for link in links(await client.get("/ui/start?kind=count")) if "kind=count&" in link]
        assert [re.findall(r"ns=(\w+)", link) for link in choices] == [["lab"], ["shop"]]
        assert (await client.post("/ui/start?kind=count", data={"input": "7"})).status_code == 400
        assert not await executions(engine)

    async def test_a_kind_starts_in_the_only_namespace_that_has_it(self, client, engine):
        await client.post("/ui/start?kind=weigh", data={"input": "7"})
        assert [row.namespace for row in await executions(engine)] == ["lab"]


# Signals


@also_served
async def test_a_signal_form_that_is_sent_twice_sends_one_signal(client, ff, sim, received):
    run = await waiting(ff, sim, "checkout")
    paid, packed = (link for link in links(await client.get(address_of(run))) if "/signal?" in link)
    assert (paid.endswith("name=paid"), packed.endswith("name=packed")) == (True, True)
    form = await open_form(client, paid)
    responses = [*await asyncio.gather(*(form.send(client, {"payload.cents": "5"}) for _ in range(2)))]
    await sim.settle()
    responses.append(await form.send(client, {"payload.cents": "5"}))
    await sim.settle()
    assert {response.headers["location"] for response in responses} == {address_of(run)}
    assert set(map(repr, received)) == {repr((Payment(5), "operator"))}
    assert await run.state() == "suspended"


async def test_an_undeclared_signal_has_the_fields_of_its_wait(client, ff, sim, received):
    run = await waiting(ff, sim, "undeclared")
    form, late = [await open_form(client, f"{address_of(run)}/signal?name=paid") for _ in range(2)]
    for cents, error in (("", "must not be empty"), ("0", "expected more than 0")):
        response = await form.send(client, {"payload.cents": cents})
        assert (response.status_code, HtmlForm(response.text).errors) == (400, {"payload.cents": error})
    response = await form.send(client, {"payload.cents": "13"})
    assert (response.status_code, "unlucky" in response.text) == (400, True)
    for _ in range(2):
        assert (await form.send(client, {"payload.cents": "5"})).status_code == 303
        await sim.settle()
    assert (await late.send(client, {"payload.cents": "6"})).status_code == 400
    [go] = (link for link in links(await client.get(address_of(run))) if "/signal?" in link)
    await (await open_form(client, go)).send(client, {"format": "json"})
    await run.result()
    assert received[-2:] == [Payment(5), None]
    assert "/signal?" not in (await client.get(address_of(run))).text


async def test_an_execution_that_has_not_run_takes_the_signals_of_its_declaration(client, ff):
    run = await ff.submit("checkout", delay=60)
    form = await open_form(client, f"{address_of(run)}/signal?name=packed")
    assert form.controls["payload"]["type"] == "checkbox"
    assert (await form.send(client)).status_code == 303
    assert (
        await client.post(f"{address_of(run)}/signal?name=lost", data={"payload": "1"})
    ).status_code == 400


# Answers


async def test_an_invalid_answer_comes_back_in_its_card(client, ff, sim, received):
    run = await waiting(ff, sim, "ask")
    assert "/signal?" not in (await client.get(address_of(run))).text
    form = await open_form(client, "/ui/inbox")
    assert form.controls["answer.cents"]["inputmode"] == "numeric"
    response = await form.send(client, {"answer.cents": "0", "answer.method": "cash", "pressed": "Answer"})
    again = HtmlForm(response.text)
    assert (response.status_code, again.errors) == (400, {"answer.cents": "expected more than 0"})
    response = await again.send(client, {"answer.cents": "5", "pressed": "Answer"})
    await run.result()
    assert (response.headers["location"], received) == ("/ui/inbox", [Payment(5, "cash")])


async def test_an_approval_with_unchanged_arguments_is_no_edit_and_counts_once(client, ff, sim, received):
    run = await waiting(ff, sim, "complaint")
    form = await open_form(client, "/ui/inbox")
    for _ in range(2):
        assert (await form.send(client, {"pressed": "Approve"})).status_code == 303
    events = await sim.engine.store.read_events(0, execution_id=run.execution_id)
    assert [stored.event.name for stored in events].count("answered") == 1
    await run.approve("refund", by="bob")
    await run.result()
    assert received == [{"amount": Decimal("9.90"), "note": "\n two\nlines ", "serial": 2**70 + 1}]


async def test_a_card_that_predates_an_edit_comes_back_with_the_current_arguments(client, ff, sim):
    run = await waiting(ff, sim, "complaint")
    form = await open_form(client, "/ui/inbox")
    await run.approve("refund", by="bob", arguments={"amount": "5", "note": "", "serial": 1})
    response = await form.send(client, {"pressed": "Approve"})
    assert (response.status_code, HtmlForm(response.text).values["answer.arguments.amount"]) == (400, "5")


# Roles, namespaces and codecs


@pytest.mark.parametrize(
    ("token", "statuses"),
    [("read", [403, 403]), ("signal", [403, 403]), ("submit", [303, 403]), ("stranger", [403, 404])],
)
async def test_starting_needs_submit_and_signalling_needs_operator(client, ff, sim, token, statuses):
    run = await waiting(ff, sim, "checkout")
    addresses = "/ui/start?ns=shop&kind=tidy", f"{address_of(run)}/signal?name=packed"
    await sign_in(client, token)
    assert [(await client.post(address, data={})).status_code for address in addresses] == statuses
    assert [(await client.get(address)).is_success for address in addresses] == [token == "submit", False]
    assert "/signal?" not in (await client.get(address_of(run))).text
    assert ("/ui/start" in (await client.get("/ui/executions")).text) == (token in ("submit", "stranger"))
    assert "checkout" not in (await client.get("/ui/start")).text or token == "submit"


class TestWithCodecs:
    @pytest.fixture
    def ff(self, tmp_path):
        codecs = [Encrypt({"k": os.urandom(32)}), Offload(str(tmp_path), above=100)]
        return FlowFabric("memory://", namespace="shop", codec=codecs)

    async def test_a_form_stores_the_same_bytes_as_the_api(self, client, sim, received):
        await (await open_form(client, "/ui/start?kind=search")).send(client, {"input.term": "lamp"})
        headers = {"Authorization": "Bearer submit", "FlowFabric-Namespace": "shop"}
        await client.post("/v1/runs", json={"kind": "search", "input": {"term": "lamp"}}, headers=headers)
        await sim.settle()
        first, second = [
            await sim.engine.execute(ReadExecutionContextArgs(execution_id=row.execution_id))
            for row in await executions(sim.engine)
        ]
        assert (first.input_payload, received) == (second.input_payload, [{"term": "lamp"}] * 2)

    @pytest.mark.central
    async def test_an_encrypted_execution_takes_signals_and_answers(self, client, ff, sim, received):
        run = await waiting(ff, sim, "undeclared")
        await waiting(ff, sim, "ask")
        for address, changes in (
            (f"{address_of(run)}/signal?name=paid", {"payload.cents": "5"}),
            ("/ui/inbox", {"answer.cents": "6", "pressed": "Answer"}),
        ):
            page = (await client.get(address)).text
            assert "flowfabric-coded" not in page
            assert (await HtmlForm(page).send(client, changes)).status_code == 303
            await sim.settle()
        assert (received[0], received[-1]) == (Payment(5), Payment(6))


@pytest.mark.central
async def test_the_inbox_does_not_report_a_repeated_answer_as_recorded(ff, sim, client):
    await waiting(ff, sim, "complaint")
    await sign_in(client, "operator")
    form = await open_form(client, "/ui/inbox")
    is_repeat = []
    for comment in ("a", "b", "a"):
        await form.send(client, {"pressed": "Approve", "answer.comment": comment})
        is_repeat.append("nothing changed" in (await client.get("/ui/inbox")).text)
    assert is_repeat == [False, False, True]


async def test_a_form_of_another_schema_starts_nothing_and_shows_a_new_boxs_default(client, engine):
    await sign_in(client, "operator")
    form = await open_form(client, "/ui/start?kind=order")
    earlier = (await open_form(client, "/ui/start?kind=search")).values["schema"]
    response = await form.send(client, ORDER | {"input.gift": None, "schema": earlier})
    assert (response.status_code, len(await executions(engine))) == (400, 0)
    again = HtmlForm(response.text)
    assert (again.values["input.quantity"], again.values["input.gift"]) == ("2", "on")
    assert (await again.send(client)).status_code == 303


@dataclass
class Grant:
    approved: bool
    cents: int
    comment: str = ""


@pytest.mark.central
async def test_a_refusal_needs_none_of_the_required_fields_but_an_approval_does(ff, sim, client):
    @ff.handler
    async def grant(task: Task):
        decision = await task.wait_for_approval(payload_type=Grant)
        await task.sleep(1)
        return decision.approved, decision.answers[0].payload.comment

    run = await waiting(ff, sim, grant)
    await sign_in(client, "operator")
    form = await open_form(client, "/ui/inbox")
    assert 'value="Refuse" formnovalidate' in (await client.get("/ui/inbox")).text
    assert (await form.send(client, {"pressed": "Approve"})).status_code == 400
    refusal = {"pressed": "Refuse", "answer.comment": "no"}
    assert (await form.send(client, refusal | {"by": ""})).status_code == 400
    assert (await form.send(client, refusal | {"check": "1"})).status_code == 204
    assert (await form.send(client, refusal)).status_code == 303
    assert await run.result() == [False, "no"]
