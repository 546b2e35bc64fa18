"""The secrets of a call that people approve are masked like those of an input, and survive an approval."""

import json
import re
from typing import Annotated

import pytest
from pydantic import BaseModel, Field, SecretStr, create_model, field_validator

from flowfabric import Task
from flowfabric.core.call_secrets import unmasked_answer
from flowfabric.core.rules.signals import approvals as approval_rules
from flowfabric.errors import InvalidInput
from flowfabric.server import Role
from tests.server.callers import Caller
from tests.server.links import held
from tests.server.shop import address_of
from tests.server.ui.html_forms import open_form
from tests.server.ui.timeline_page import open_timeline
from tests.support.planted_secrets import unpacked
from tests.support.simulations import on_each_store

PROPOSED, EDITED, REJECTED = 'Proposed"4711', "Edited-0815", "Rejected-0042"


def secrets_in(text):
    return sorted(set(re.findall("Proposed|Edited-|Rejected-", text)))


class Login(BaseModel):
    user: str
    phrase: Annotated[SecretStr, Field(min_length=8)]
    note: str = "none"

    @field_validator("phrase")
    @classmethod
    def _is_allowed(cls, value):
        if value.get_secret_value() == REJECTED:
            raise ValueError("it is too common")
        return value


def reset(login: Login, days: int = 1): ...


def arguments(phrase=PROPOSED, user="marker"):
    return {"login": {"user": user, "phrase": phrase, "note": "none"}, "days": 1}


@pytest.fixture
def ask(ff, sim):
    """Start a run that asks for an approval. What it may then call is appended to ``ask.approved``."""

    async def ask(function=reset, given=None, **options):
        @ff.handler(name=f"asking{len(ff.handlers)}")
        async def asking(task: Task) -> None:
            proposed = given or {"login": {"user": "marker", "phrase": PROPOSED}, "days": 1}
            ask.approved.append(await task.approve_call(function, proposed, **{"editable": True} | options))
            await task.step("last", int)

        run = await ff.submit(asking)
        await sim.settle()
        return run

    ask.approved = []
    return ask


def revealed(approved):
    login = approved["login"]
    return login.user, login.phrase.get_secret_value(), approved["days"]


async def signed_in(sim, role):
    client = Caller(sim.engine, role).client
    await client.post("/ui/sign-in", data={"token": "secret"})
    return client


async def details(client, run):
    """Return a run's page with each row of its timeline selected."""
    page = await open_timeline(client, run)
    return "".join([(await open_timeline(client, line.select)).markup for line in page.lines])


async def test_a_reader_sees_an_open_call_without_its_secrets_and_an_operator_with_them(sim, ask):
    run = await ask(quorum=2)
    await run.approve("reset", by="ines", arguments=arguments(EDITED))
    reader, operator = await signed_in(sim, Role.READ), await signed_in(sim, Role.OPERATOR)
    [shown] = (await reader.get("/v1/approvals")).json()["approvals"]
    assert (shown["arguments"], secrets_in(str(shown))) == (arguments("***"), [])
    assert (await operator.get("/v1/approvals")).json()["approvals"][0]["arguments"] == arguments(EDITED)


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("is_earlier", [False, True], ids=["this release", "an earlier release"])
async def test_no_route_shows_a_secret_of_a_call(ff, sim, ask, monkeypatch, is_earlier):
    if is_earlier:
        monkeypatch.setattr(approval_rules, "secret_names", lambda _: frozenset())
    long = arguments() | {"login": {"user": "marker" * 3_000, "phrase": PROPOSED}}
    waiting, shortened = await ask(), await ask(given=long)
    edited, worded = await ask(quorum=2), await ask(quorum=2, question='Reset the {27" screen?')
    ended, refused, rejected = await ask(), await ask(), await ask()
    for run in (edited, worded, ended):
        await run.approve("reset", by="ines", arguments=arguments(EDITED))
    await refused.refuse("reset", by="ines", arguments=arguments(EDITED))
    await rejected.approve("reset", by="ines", arguments=arguments(REJECTED))
    await sim.settle()
    runs = [waiting, shortened, edited, worded, ended, refused, rejected]
    if not is_earlier:
        runs.append(await ended.fork("last"))
        await runs[-1].result()
    reader = Caller(sim.engine, Role.READ)
    seen = await reader.read_everything([run.execution_id for run in runs])
    seen |= {f"details of {index}": await details(reader.client, run) for index, run in enumerate(runs)}
    assert {key: secrets_in(text) for key, text in seen.items() if secrets_in(text)} == {}
    assert not any(re.search(r"all arguments is \w", text) for text in seen.values())
    for start in (
        "/v1/approvals",
        "/ui/inbox",
        "details",
        "read_journal",
        "list_signals",
        "explain_execution",
    ):
        assert any("marker" in text for key, text in seen.items() if key.startswith(start)), start
    assert secrets_in(await details(await signed_in(sim, Role.OPERATOR), ended)) == ["Edited-", "Proposed"]


@pytest.mark.slow
@on_each_store
async def test_the_journal_of_a_fork_stays_masked_when_its_original_is_deleted(ff, sim, ask):
    run = await ask()
    await run.approve("reset", by="ines", arguments=arguments(EDITED))
    await run.result()
    fork = await run.fork("last")
    await fork.result()
    await run.delete()
    body = {"execution_id": fork.execution_id}
    page = await Caller(sim.engine, Role.READ).client.post("/v1/commands/read_journal", json=body)
    assert ("marker" in unpacked(page.text), secrets_in(unpacked(page.text))) == (True, [])
    assert page.json()["is_masked"]


@pytest.mark.slow
@pytest.mark.parametrize("as_text", [False, True])
async def test_the_step_that_proposes_a_call_shows_no_secret_to_a_reader(ff, sim, as_text):
    @ff.handler
    async def agent(task: Task) -> None:
        await task.step("model", lambda: {"args": json.dumps(arguments()) if as_text else arguments()})
        await task.approve_call(reset, arguments())

    run = await ff.submit(agent)
    await sim.settle()
    for role, secrets in ((Role.READ, []), (Role.OPERATOR, ["Proposed"])):
        client = await signed_in(sim, role)
        paths = f"/v1/runs/{run.execution_id}/steps", f"/v1/view/executions/{run.execution_id}/journal"
        texts = [unpacked((await client.get(path)).text) for path in paths] + [await details(client, run)]
        assert [secrets_in(text) for text in texts] == [secrets] * 3


async def test_a_notification_and_an_explanation_have_no_secret(sim, ask):
    sent = []
    run = await ask(of=["ines", "omar"], quorum=2, notify=sent.append, remind_every=60)
    await run.approve("reset", by="ines", arguments=arguments(EDITED))
    await sim.advance(61)
    texts = [sent[0].question, sent[-1].question, repr(await run.explain())]
    assert [("marker" in text, secrets_in(text)) for text in texts] == [(True, [])] * 3


@pytest.mark.parametrize("is_editable", [True, False])
async def test_an_approval_of_masked_arguments_is_no_edit(sim, ask, is_editable):
    run = await ask(quorum=2, editable=is_editable)
    await run.approve("reset", by="ines")
    client = Caller(sim.engine, Role.SIGNAL).client
    [shown] = (await client.get("/v1/approvals")).json()["approvals"]
    body = {"approved": True, "arguments": shown["arguments"]}
    (await client.post(f"/v1/approvals/{run.execution_id}/reset", json=body)).raise_for_status()
    await run.result()
    assert revealed(ask.approved[-1]) == ("marker", PROPOSED, 1)


@pytest.mark.slow
async def test_the_inbox_keeps_a_masked_secret_beside_an_edit(sim, ask):
    run = await ask()
    client = await signed_in(sim, Role.SIGNAL)
    form = await open_form(client, "/ui/inbox")
    assert secrets_in(str(form.values)) == []
    login = form.values["answer.arguments.login"].replace("marker", "ada")
    changes = {"pressed": "Approve", "answer.arguments.days": "7", "answer.arguments.login": login}
    assert (await form.send(client, changes | {"check": "1"})).status_code == 204
    assert (await form.send(client, changes)).status_code == 303
    await run.result()
    assert revealed(ask.approved[-1]) == ("ada", PROPOSED, 7)


async def test_a_link_shows_no_secret_and_keeps_the_one_that_another_approver_has_entered(
    sim, ask, monkeypatch
):
    monkeypatch.setenv("FF_PUBLIC_URL", "http://localhost")
    run = await ask(of=["ines", "omar"], quorum=2)
    client = Caller(sim.engine, Role.READ).client
    ines, omar = [held(await run.waitpoint_link("reset", person=one)) for one in ("ines", "omar")]
    for link, phrase in ((ines, EDITED), (omar, "***")):
        form = {"arguments.login": json.dumps(arguments(phrase)["login"])}
        shown = await client.post("/w/question", json=link)
        assert ("marker" in shown.text, secrets_in(shown.text)) == (True, [])
        (await client.post("/w/answer", json=link | {"form": form, "approved": True})).raise_for_status()
    await run.result()
    assert revealed(ask.approved[-1]) == ("marker", EDITED, 1)


@pytest.mark.slow
async def test_a_call_whose_schema_is_too_long_to_store_is_masked(sim, ask):
    large = create_model("Large", text=(str, Field("", description="x" * 20_000)), phrase=(SecretStr, ...))

    def store(value): ...

    store.__annotations__ = {"value": large}
    run = await ask(store, {"value": {"phrase": PROPOSED}})
    client = await signed_in(sim, Role.READ)
    [shown] = (await client.get("/v1/approvals")).json()["approvals"]
    assert secrets_in(str(shown) + (await client.get(address_of(run))).text) == []
    await run.approve("store", by="ines", arguments={"value": {"text": "new", "phrase": "***"}})
    await run.result()
    assert ask.approved[-1]["value"].phrase.get_secret_value() == PROPOSED


SCHEMA = json.dumps({"properties": {"arguments": {"properties": {"key": {"format": "password"}}}}})
ADA, BOB, HIDDEN = {"to": "ada", "key": "a"}, {"to": "bob", "key": 2}, {"key": "***"}


@pytest.mark.parametrize(
    ("current", "edit", "meant"),
    [
        ([ADA, BOB], [BOB | HIDDEN, ADA | HIDDEN], [BOB, ADA]),
        ([ADA, BOB], [BOB | HIDDEN], [BOB]),
        ([ADA, BOB], [ADA | HIDDEN, {"to": "ben", **HIDDEN}], [ADA, {"to": "ben", "key": 2}]),
        ([ADA], [ADA | HIDDEN, BOB], [ADA, BOB]),
        (ADA, {"to": "***", **HIDDEN}, {"to": "***", "key": "a"}),
        ({"key": ["a", "b"]}, {"key": ["***", "c", "d"]}, {"key": ["a", "c", "d"]}),
        ({"key": ["a", "b"]}, {"key": ["***"]}, None),
        ([ADA, BOB], [{"to": "ben", **HIDDEN}], None),
        ([ADA, BOB], [BOB | HIDDEN, {"to": "eve", **HIDDEN}], None),
        ([ADA, BOB], [{"to": "bobby", **HIDDEN}, {"to": "cy", "key": "c"}], None),
        ([ADA, BOB], [ADA | HIDDEN | {"n": 1}, BOB | HIDDEN | {"n": 2}], [ADA | {"n": 1}, BOB | {"n": 2}]),
        ({"key": None}, HIDDEN, None),
    ],
)
@pytest.mark.central
def test_a_mask_gets_its_own_secret_or_is_refused(current, edit, meant):
    def unmasked(*, approved):
        answer = json.dumps({"comment": "***", "approved": approved, "arguments": {"all": edit}})
        return json.loads(unmasked_answer(answer.encode(), json.dumps({"all": current}), SCHEMA))

    assert unmasked(approved=False)["comment"] == "***"
    if meant is None:
        with pytest.raises(InvalidInput, match="enter the secret itself"):
            unmasked(approved=True)
    else:
        assert unmasked(approved=True) == {"comment": "***", "approved": True, "arguments": {"all": meant}}
