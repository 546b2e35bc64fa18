"""Approvals of a call's arguments."""

import html
import re
import uuid
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import httpx
import pydantic
import pytest

from flowfabric import SignalTimeout, SyncTask, Task, sync
from flowfabric.contracts.questions import ListQuestionsArgs
from flowfabric.errors import InvalidInput
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.server.forms import question_fields, question_payload
from flowfabric.testing import simulate
from tests.support.simulations import on_each_store

CALL = {"amount": Decimal("9.99"), "on": date(2027, 1, 2), "note": "two\nlines"}
SHOWN = {"amount": "9.99", "on": "2027-01-02", "note": "two\nlines"}


def refund(amount: Decimal, on: date, note: str = "", *, notify: bool = True) -> None:
    raise AssertionError("an approval calls nothing")


async def asking(ff, sim, function=refund, arguments=CALL, **options):
    """Submit a run that waits for an approval, and return it with the list of the approval's results."""
    results = []

    @ff.handler
    async def ask(task: Task) -> None:
        approved = await task.approve_call(function, arguments, **options)
        await task.sleep(1)
        results.append(approved)

    run = await ff.submit(ask)
    await sim.settle()
    return run, results


async def open_approval(ff):
    [approval] = [one async for one in ff.approvals()]
    return approval


@pytest.mark.central
@on_each_store
@pytest.mark.parametrize("verb", ["approve", "refuse"])
async def test_the_approved_arguments_come_back_in_their_types(ff, simulating, verb):
    async with simulating(ff) as sim:
        run, results = await asking(ff, sim, of=["ada"])
        approval = await open_approval(ff)
        assert (approval.name, approval.arguments, approval.editable) == ("refund", SHOWN, False)
        with pytest.raises(InvalidInput, match="cannot be edited"):
            await run.approve("refund", by="ada", arguments=SHOWN | {"amount": "1"})
        await getattr(run, verb)("refund", by="ada", comment="seen", arguments=SHOWN)
        await run.result()
    assert results == [CALL if verb == "approve" else None]


@on_each_store
async def test_an_edit_voids_earlier_approvals_and_later_ones_must_give_the_arguments(ff, simulating):
    edited = CALL | {"amount": Decimal(5)}
    async with simulating(ff) as sim:
        run, results = await asking(ff, sim, of=["ada", "bob", "eve"], quorum=2, editable=True)
        await run.approve("refund", by="ada")
        await run.approve("refund", by="bob", arguments=edited)
        approval = await open_approval(ff)
        assert (approval.arguments["amount"], approval.missing) == ("5", ["ada", "eve"])
        for fields, message in [({}, "have been edited"), ({"arguments": {"amount": "5"}}, "on")]:
            with pytest.raises(InvalidInput, match=message):
                await run.approve("refund", by="eve", **fields)
        await run.approve("refund", by="eve", arguments=approval.arguments)
        await run.result()
    assert results == [edited]


class Account(pydantic.BaseModel):
    number: str

    @pydantic.field_validator("number")
    @classmethod
    def is_known(cls, number):
        if number == "unknown":
            raise ValueError("no such account")
        return number


async def test_an_edit_that_a_validator_rejects_is_put_aside(ff, sim):
    def pay(account: Account) -> None: ...

    run, results = await asking(ff, sim, pay, {"account": Account(number="1")}, editable=True)
    for number in ("unknown", "2"):
        assert (await open_approval(ff)).arguments == {"account": {"number": "1"}}
        await run.approve("pay", by="ada", arguments={"account": {"number": number}})
        await sim.settle()
    await run.result()
    assert results == [{"account": Account(number="2")}]


async def test_other_arguments_in_a_retry_are_asked_again_even_under_the_same_text(ff, sim):
    @ff.handler(retries=1)
    async def ask(task: Task) -> dict:
        approved = await task.approve_call(refund, CALL | {"note": str(task.attempt)}, question="Refund?")
        if not task.attempt:
            raise ConnectionError
        return approved

    run = await ff.submit(ask)
    for attempt in "01":
        await sim.advance(60)
        assert (await open_approval(ff)).arguments["note"] == attempt
        await run.approve("refund", by="ada")
    assert (await run.result())["note"] == "1"


async def test_long_arguments_are_shortened_only_in_the_text_and_wrong_ones_are_refused(ff, sim):
    @ff.handler
    async def ask(task: Task) -> None:
        for arguments in ({"amount": 1}, CALL | {"other": 1}, CALL | {"note": "x" * 300_000}):
            with pytest.raises(InvalidInput, match="arguments"):
                await task.approve_call(refund, arguments)
        with pytest.raises(SignalTimeout):
            await task.approve_call(refund, CALL | {"note": "x" * 100_000}, timeout=60)

    run = await ff.submit(ask)
    await sim.settle()
    approval = await open_approval(ff)
    assert ("This is shortened" in approval.question, len(approval.arguments["note"])) == (True, 100_000)
    await run.result()


@pytest.mark.parametrize(
    ("editable", "changes", "expected"),
    [
        (False, {"amount": "1"}, CALL),
        (True, {}, CALL),
        (True, {"amount": "1", "notify": ""}, CALL | {"amount": Decimal(1), "notify": False}),
    ],
)
async def test_the_inbox_builds_a_form_from_the_signature(ff, sim, editable, changes, expected):
    run, results = await asking(ff, sim, editable=editable)
    service = Service(sim.engine, ServerOptions())
    transport = httpx.ASGITransport(make_app(service))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
        page = (await http.get("/ui/inbox")).text
        assert ('value="2027-01-02"' in page, "readonly" in page) == (True, not editable)
        shown = {"amount": "9.99", "on": "2027-01-02", "note": '"two\\nlines"', "notify": "on"}
        form = {f"answer.arguments.{name}": text for name, text in (shown | changes).items()}
        action = html.unescape(re.search(r'class="card"[^>]* action="([^"]+)"', page)[1])
        headers = {"sec-fetch-site": "same-origin", "origin": "http://localhost"}
        reply = await http.post(action, data=form | {"pressed": "Approve"}, headers=headers)
        assert reply.status_code == 303
    service.close()
    await run.result()
    assert results == [expected]


def test_the_sync_api_approves_calls_of_handlers():
    ff = sync.FlowFabric("memory://")

    @ff.handler(name="pay")
    def paying(task: SyncTask, cents: int) -> int:
        return cents

    @ff.handler
    def ask(task: SyncTask) -> int:
        return task.call(paying.bind(**task.approve_call(paying, {"cents": 999}, editable=True)))

    with simulate(ff) as sim:
        run = ff.submit(ask)
        sim.settle()
        run.approve("pay", by="ada", arguments={"cents": 500})
        assert run.result() == 500


class Payment(pydantic.BaseModel):
    cents: int = 1
    key: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


@pytest.mark.parametrize("edit", [None, {"payment": {"cents": 2}}])
async def test_nested_defaults_are_shown_and_are_the_same_in_every_run(ff, sim, edit):
    def pay(payment: Payment) -> None: ...

    seen = []

    @ff.handler(resident=False, version=1)
    async def ask(task: Task) -> None:
        seen.append((await task.approve_call(pay, {"payment": {"typo": 2}}, editable=True))["payment"])
        await task.sleep(60)
        await task.step("pay", int)

    run = await ff.submit(ask)
    await sim.settle()
    shown = (await open_approval(ff)).arguments
    assert shown["payment"].keys() == {"cents", "key"}
    await run.approve("pay", by="ada", arguments=edit or shown)
    await run.result()
    assert seen == [seen[0]] * 2
    assert (seen[0].cents, str(seen[0].key) == shown["payment"]["key"]) == ((2, False) if edit else (1, True))


async def test_a_form_that_was_opened_before_an_edit_cannot_undo_it(ff, sim):
    run, _ = await asking(ff, sim, editable=True, quorum=2)

    async def question():
        return (await ff.engine.execute(ListQuestionsArgs())).questions[0]

    form = {field.name: field.default for field in question_fields(await question())}
    await run.approve("refund", by="bob", arguments=SHOWN | {"amount": "5"})
    with pytest.raises(InvalidInput, match="edited since this form was opened"):
        question_payload(await question(), form, approved=True)


class Line(pydantic.BaseModel):
    cents: int
    memo: str | None = None


class Credit(Line):
    pass


def book(note: str, at: datetime, lines: list[Line]) -> None:
    raise AssertionError("an approval calls nothing")


async def test_an_edit_keeps_the_classes_zones_and_unset_fields_of_the_other_arguments(ff, sim):
    at, lines = datetime(2027, 1, 4, tzinfo=ZoneInfo("Europe/Berlin")), [Line(cents=1), Credit(cents=2)]
    run, results = await asking(ff, sim, book, {"note": "a", "at": at, "lines": lines}, editable=True)
    shown = (await open_approval(ff)).arguments
    await run.approve("book", by="ada", arguments=shown | {"lines": [{"cents": 3, "memo": None}]})
    await sim.settle()
    assert (await open_approval(ff)).arguments == shown
    await run.approve("book", by="ada", arguments=shown | {"note": "b"})
    await run.result()
    [approved] = results
    assert (approved["note"], approved["at"].tzinfo, approved["lines"]) == ("b", at.tzinfo, lines)
    assert approved["lines"][1].model_fields_set == {"cents"}


@pytest.mark.parametrize("is_seconded", [False, True])
async def test_the_edit_of_a_revoked_person_lasts_only_if_another_has_approved_it(ff, sim, is_seconded):
    edit = SHOWN | {"amount": "5"}
    run, _ = await asking(ff, sim, quorum=3, editable=True)
    await run.approve("refund", by="ada", arguments=edit)
    if is_seconded:
        await run.approve("refund", by="bob", arguments=edit)
    await run.revoke("refund", "ada")
    assert (await open_approval(ff)).arguments == (edit if is_seconded else SHOWN)


async def test_a_reminder_names_the_edited_arguments(ff, sim):
    sent = []
    run, _ = await asking(
        ff, sim, of=["ada", "bob"], quorum=2, editable=True, notify=sent.append, remind_every=60
    )
    await run.approve("refund", by="ada", arguments=SHOWN | {"amount": "5000"})
    await sim.advance(61)
    assert ["5000" in request.question for request in sent] == [False, False, True]


async def test_an_edit_cannot_omit_a_parameter_but_may_drop_an_extra_keyword(ff, sim):
    def pay(cents: int, currency: str = "EUR", **tags: str) -> None: ...

    proposed = {"cents": 9, "currency": "JPY", "team": "a"}
    run, results = await asking(ff, sim, pay, proposed, editable=True)
    with pytest.raises(InvalidInput, match="lacks currency"):
        await run.approve("pay", by="ada", arguments={"cents": 5})
    assert (await open_approval(ff)).arguments == proposed
    await run.approve("pay", by="ada", arguments={"cents": 5, "currency": "JPY"})
    await run.result()
    assert results == [{"cents": 5, "currency": "JPY"}]


@dataclass
class Transfer:
    to: str
    dry_run: bool = False


async def test_an_edit_cannot_reset_a_nested_field_by_omitting_it(ff, sim):
    def pay(one: Transfer | None, many: list[Transfer], named: dict[str, Transfer]) -> None: ...

    dry = Transfer("a", dry_run=True)
    proposed = {"one": dry, "many": [Transfer("a"), dry], "named": {"x": dry, "y": dry}}
    run, results = await asking(ff, sim, pay, proposed, editable=True)
    before, short = (await open_approval(ff)).arguments, {"to": "b"}
    with pytest.raises(InvalidInput, match=r"lacks many\.1\.dry_run, named\.x\.dry_run, one\.dry_run"):
        await run.approve(
            "pay", by="ada", arguments={"one": short, "many": [short] * 2, "named": {"x": short}}
        )
    assert (await open_approval(ff)).arguments == before
    await run.approve("pay", by="ada", arguments={"one": None, "many": [short], "named": {}})
    await run.result()
    assert results == [{"one": None, "many": [Transfer("b")], "named": {}}]
