"""Every form reads its numbers in the same way."""

from dataclasses import dataclass
from decimal import Decimal
from importlib.resources import files

import pytest

from flowfabric import Task
from tests.server.links import PUBLIC, held
from tests.server.shop import address_of
from tests.server.ui.html_forms import HtmlForm, open_form


@dataclass
class Refund:
    approved: bool
    amount: Decimal


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def client(client):
    client.headers["Sec-Fetch-Site"] = "same-origin"
    return client


@pytest.fixture
def links(monkeypatch):
    monkeypatch.setenv("FF_PUBLIC_URL", PUBLIC)
    return []


@pytest.fixture
def paid(ff, links):
    amounts = []

    @ff.handler
    async def pay(amount: Decimal):
        amounts.append(str(amount))

    @ff.handler
    async def signalled(task: Task):
        amounts.append(str((await task.wait_for_signal("paid", payload_type=Decimal)).payload))

    @ff.handler
    async def approved(task: Task):
        decision = await task.wait_for_approval(
            question="Refund?", of=["ada"], payload_type=Refund, notify=lambda one: links.append(one.link)
        )
        amounts.append(str(decision.answers[0].payload.amount))

    @ff.handler
    async def edited(task: Task):
        amounts.append(str((await task.approve_call(pay, {"amount": Decimal(1)}, editable=True))["amount"]))

    return amounts


@pytest.fixture
async def sim(paid, sim):
    await sim.settle()
    return sim


@pytest.mark.parametrize(
    ("kind", "address", "name", "more"),
    [
        ("pay", "/ui/start?kind=pay", "input", {}),
        ("pay", "{}/replay", "input", {"reason": "typo"}),
        ("signalled", "{}/signal?name=paid", "payload", {}),
        ("approved", "/ui/inbox", "answer.amount", {"pressed": "Approve", "by": "ada"}),
        ("edited", "/ui/inbox", "answer.arguments.amount", {"pressed": "Approve"}),
    ],
)
async def test_a_form_refuses_an_ambiguous_amount_and_reads_a_plain_one(
    client, ff, sim, paid, *, kind, address, name, more
):
    run = await ff.submit(kind, "1" if kind == "pay" else None)
    await sim.settle()
    paid.clear()
    form = await open_form(client, address.format(address_of(run)))
    assert (form.controls[name]["type"], form.controls[name]["inputmode"]) == ("text", "text")
    response = await form.send(client, {name: "1.250", **more})
    await sim.settle()
    again = HtmlForm(response.text)
    assert (response.status_code, again.values[name], paid) == (400, "1.250", [])
    assert "write 1250 if the separator marks thousands, or 1.25 if" in again.errors[name]
    assert (await again.send(client, {name: "1250.00", **more})).status_code == 303
    await sim.settle()
    assert paid == ["1250.00"]


async def test_a_link_refuses_an_ambiguous_amount_and_reads_a_plain_one(client, ff, sim, paid, links):
    run = await ff.submit("approved")
    await sim.settle()
    answer = held(links[0]) | {"approved": True}
    response = await client.post("/w/answer", json=answer | {"form": {"amount": "27.000"}})
    assert "27.000 is ambiguous" in response.json()["field_errors"]["amount"]
    response = await client.post("/w/answer", json=answer | {"form": {"amount": "4.50"}})
    await run.result()
    assert (paid, response.json()["recorded"]) == (["4.50"], "Recorded: Amount 4.50")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "changes", "message"),
    [
        (
            "approved",
            {"answer.amount": "1250.00", "by": "ada"},
            "Approved: Refund? Recorded: Amount 1250.00<",
        ),
        ("edited", {"answer.arguments.amount": "4.50"}, "? Recorded: Amount 4.50<"),
        ("edited", {"answer.arguments.amount": "1." + "1" * 400}, "111…<"),
    ],
    ids=["answer", "argument", "long"],
)
async def test_the_inbox_says_how_a_number_was_read(client, ff, sim, *, kind, changes, message):
    await ff.submit(kind)
    await sim.settle()
    await (await open_form(client, "/ui/inbox")).send(client, {"pressed": "Approve", **changes})
    assert message in (await client.get("/ui/inbox")).text


@pytest.mark.parametrize("subject", ["budget", "quota"])
async def test_a_limit_is_read_like_any_whole_number(client, ff, subject):
    budget = await ff.create_budget("llm", hard={"tokens": 5})
    quota = await ff.create_quota("mail", max_concurrent=5)

    async def limit():
        if subject == "budget":
            return (await budget.status()).hard_limits.get("tokens")
        return (await quota.limits()).max_concurrent

    address, name = {
        "budget": (f"/ui/budgets/{budget.budget_id}/limits", "limit.tokens"),
        "quota": (f"/ui/quotas/{quota.quota_policy_id}/limits", "max_concurrent"),
    }[subject]
    form = await open_form(client, address)
    assert (form.controls[name]["type"], form.controls[name]["inputmode"]) == ("text", "numeric")
    response = await form.send(client, {name: "2.000", "reason": "busy"})
    assert (response.status_code, "without separators" in response.text, await limit()) == (400, True, 5)
    await form.send(client, {name: "2000", "reason": "busy"})
    assert await limit() == 2_000
    for typed, stored in (("0", 0), ("", None)):
        await (await open_form(client, address)).send(client, {name: typed, "reason": "busy"})
        assert await limit() == stored
        assert (await client.get("/ui/budgets")).is_success


def test_no_template_has_a_number_control():
    templates = list((files("flowfabric.server.ui") / "templates").iterdir())
    assert templates
    assert [one.name for one in templates if 'type="number"' in one.read_text("utf-8")] == []


async def test_a_quotas_dialog_keeps_a_limit_that_somebody_else_has_changed(client, ff):
    quota = await ff.create_quota("mail", max_requests=100, max_concurrent=40)
    form = await open_form(client, f"/ui/quotas/{quota.quota_policy_id}/limits")
    await quota.change_limits(max_concurrent=1, reason="slow")
    await form.send(client, {"max_requests_per_window": "50", "reason": "busy"})
    limits = await quota.limits()
    assert (limits.max_concurrent, limits.max_requests_per_window) == (1, 50)


@pytest.mark.slow
async def test_a_budgets_dialog_keeps_limits_that_somebody_else_has_changed_or_added(client, ff):
    budget = await ff.create_budget("llm", hard={"tokens": 5, "cents": 900})
    form = await open_form(client, f"/ui/budgets/{budget.budget_id}/limits")
    await budget.change_limits(hard={"cents": 1, "calls": 2}, reason="costly")
    await form.send(client, {"limit.tokens": "7", "reason": "busy"})
    assert (await budget.status()).hard_limits == {"tokens": 7, "cents": 1, "calls": 2}
