"""Whoever answers on the web page learns whether the answer was recorded, and sees only buttons that work."""

import html

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.contracts.questions import ListQuestionsArgs
from flowfabric.engine.ids import new_uuid4
from flowfabric.server import Role, ServerOptions, entry_for, verdicts
from tests.server.shop import address_of
from tests.server.ui.discount import Discount
from tests.server.ui.html_forms import open_form
from tests.server.ui.reading import read, text

ROLES = {
    "ana": [Role.OPERATOR],
    "ben": [Role.SIGNAL],
    "cy": [Role.READ, Role.SIGNAL],
    "dee": [Role.SIGNAL],
}
APPROVE, REFUSE = {"pressed": "Approve"}, {"pressed": "Refuse"}


@pytest.fixture
def ff():
    return FlowFabric("memory://", namespace="shop")


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def options():
    stranger = entry_for("sam", "sam", [Role.OPERATOR], "elsewhere")
    return ServerOptions(
        tokens=(*(entry_for(name, name, roles, None) for name, roles in ROLES.items()), stranger)
    )


@pytest.fixture
def ask(ff, sim, client):
    client.headers["Sec-Fetch-Site"] = "same-origin"

    async def ask(person, **terms):
        @ff.handler
        async def ship(task: Task):
            decision = await task.wait_for_approval(question="Ship <it>?", **terms)
            return decision.approved, [answer.by for answer in decision.answers]

        run = await ff.submit(ship)
        await sim.settle()
        await client.post("/ui/sign-in", data={"token": person})
        return run

    return ask


async def receipt_of(client, form, receipt):
    return await client.get(form.action.replace("?", f"/receipt?receipt={receipt}&"))


@pytest.mark.parametrize("person", ["ana", "ben"])
@pytest.mark.parametrize("check", [{}, {"check": "1"}], ids=["sent", "checked"])
@pytest.mark.parametrize(
    ("ending", "reason"),
    [("approved", "already been answered"), ("cancelled", "run has ended"), ("late", "timed out")],
)
async def test_a_late_answer_is_told_its_question_and_the_reason(
    ask, client, sim, *, person, check, ending, reason
):
    run = await ask(person, timeout=60)
    form = await open_form(client, "/ui/inbox")
    await {
        "approved": lambda: run.approve(by="eve"),
        "cancelled": run.cancel,
        "late": lambda: sim.advance(61),
    }[ending]()
    for response in (
        await form.send(client, REFUSE | check),
        await form.send(client, REFUSE | {"receipt": new_uuid4()}),
    ):
        assert response.status_code == 409
        assert "Your answer to “Ship <it>?” was not recorded." in html.unescape(response.text)
        assert reason in response.text


async def test_a_deciding_answer_that_is_sent_again_is_reported_as_recorded(ask, client):
    await ask("ben")
    form = await open_form(client, "/ui/inbox")
    await form.send(client, APPROVE)
    assert (await form.send(client, APPROVE)).status_code == 303
    assert "Your answer to “Ship &lt;it&gt;?” was recorded." in await read(client, "/ui/inbox")
    assert (await form.send(client, REFUSE)).status_code == 409


async def test_a_receipt_tells_afterwards_what_became_of_an_answer(ask, client):
    run = await ask("ben", quorum=2)
    form, receipt = await open_form(client, "/ui/inbox"), new_uuid4()

    async def outcome():
        answer = (await receipt_of(client, form, receipt)).json()
        return answer["counts"], answer["is_final"], answer["message"].partition("” ")[2]

    assert await outcome() == (False, False, "has not been recorded. The question is still open.")
    assert (await form.send(client, APPROVE | {"receipt": receipt})).json()[
        "message"
    ] == "Approved: Ship <it>?"
    assert await outcome() == (True, True, "was recorded.")
    await run.revoke("approval", "ben")
    assert await outcome() == (False, True, "does not count: the person was removed from the approval.")


async def test_a_receipt_reports_an_answer_that_the_handler_has_rejected(ask, client, sim, monkeypatch):
    monkeypatch.setattr(verdicts, "VERDICT_S", 0)
    await ask("ben", payload_type=Discount)
    form, receipt = await open_form(client, "/ui/inbox"), new_uuid4()
    await form.send(client, APPROVE | {"answer.percent": "90", "receipt": receipt})
    await sim.settle()
    answer = (await receipt_of(client, form, receipt)).json()
    assert (answer["counts"], "too generous" in answer["message"]) == (False, True)


@pytest.mark.parametrize(("person", "status"), [("dee", 200), ("sam", 404)])
async def test_a_receipt_names_no_question_that_its_reader_may_not_see(ask, client, person, status):
    await ask("ben", of=["ben"])
    form = await open_form(client, "/ui/inbox")
    await client.post("/ui/sign-in", data={"token": person})
    response = await receipt_of(client, form, new_uuid4())
    assert (response.status_code, "Ship" in response.text) == (status, False)
    assert "Ship" not in (await form.send(client, APPROVE)).text


async def test_a_form_that_is_sent_after_the_sign_in_has_ended_is_reported_as_lost(ask, client):
    run = await ask("ben")
    form = await open_form(client, "/ui/inbox")
    client.cookies.clear()
    assert "not recorded" in await read(client, (await form.send(client, APPROVE)).headers["location"])
    assert "not recorded" not in await read(client, "/ui/inbox")
    assert await run.state() == "suspended"


@pytest.mark.parametrize("person", ["ana", "ben", "cy"])
async def test_a_persons_last_answer_counts(ask, client, sim, person):
    run = await ask(person, of=[person, "eve"], quorum=2)
    first, second = [await open_form(client, "/ui/inbox") for _ in range(2)]
    await first.send(client, APPROVE)
    assert not (await sim.engine.execute(ListQuestionsArgs(of=person))).questions
    lookup = ListQuestionsArgs(of=person, execution_id=run.execution_id, instead_of="other")
    assert (await sim.engine.execute(lookup)).substitute is not None
    assert (await second.send(client, REFUSE)).status_code == 303
    assert await run.result() == [False, [person]]


@pytest.mark.parametrize(
    ("person", "of", "revoked", "names"),
    [
        ("cy", ["cy", "eve"], None, ()),
        ("cy", ["eve"], None, None),
        ("cy", ["cy", "eve"], "cy", None),
        ("cy", [], "cy", None),
        ("ana", ["eve", "fay", "gus"], "gus", ("", "eve", "fay")),
        ("ana", ["ana", "eve"], "ana", ("", "eve")),
    ],
)
async def test_a_card_offers_only_answers_that_would_be_accepted(ask, client, *, person, of, revoked, names):
    run = await ask(person, of=of)
    if revoked:
        await run.revoke("approval", revoked)
    for address in ("/ui/inbox", address_of(run)):
        page, form = await read(client, address), await open_form(client, address)
        assert ('name="pressed"' in page, "You are not among" in text(page)) == (
            names is not None,
            names is None,
        )
        assert ("On behalf of" in page) == bool(names)
    form = await open_form(client, "/ui/inbox")
    assert tuple(form.controls.get("by", {}).get("options", ())) == (names or ())


class TestWithoutTokens:
    @pytest.fixture
    def options(self):
        return ServerOptions()

    @pytest.mark.parametrize(("typed", "recorded"), [("Ada", "Ada"), (" ", "anonymous")])
    @pytest.mark.parametrize("pressed", [APPROVE, REFUSE], ids=["approve", "refuse"])
    async def test_one_approver_can_give_a_name(self, ask, client, pressed, typed, recorded):
        run = await ask("")
        form = await open_form(client, "/ui/inbox")
        assert "by" in form.controls
        await form.send(client, pressed | {"by": typed})
        assert await run.result() == [pressed is APPROVE, [recorded]]

    async def test_a_named_approver_can_answer_again(self, ask, client):
        run = await ask("", of=["eve", "fay"], quorum=2)
        await run.approve(by="eve")
        assert "eve" in (await open_form(client, "/ui/inbox")).controls["by"]["options"]


async def test_a_form_tells_which_pattern_an_answer_breaks(ff, sim, client):
    client.headers["Sec-Fetch-Site"] = "same-origin"

    @ff.handler
    async def refund(task: Task):
        schema = {"type": "object", "properties": {"iban": {"type": "string", "pattern": "^DE[0-9]+$"}}}
        return (await task.wait_for_signal("account", schema=schema)).payload

    run = await ff.submit(refund)
    await sim.settle()
    await client.post("/ui/sign-in", data={"token": "ana"})
    form = await open_form(client, "/ui/inbox")
    [field] = [name for name in form.values if name.endswith("iban")]
    assert "a match of the pattern" in (await form.send(client, {field: "nonsense"})).text
    await form.send(client, {field: "DE12"})
    assert await run.result() == {"iban": "DE12"}
