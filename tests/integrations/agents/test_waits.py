"""An agent's approvals, delays and external events hold no worker."""

import json
from datetime import timedelta
from typing import Annotated
from uuid import UUID, uuid4

import pytest
from pydantic import AfterValidator, BaseModel, Field, Secret, SecretBytes, SecretStr
from pydantic_ai import Agent, DeferredToolResults
from pydantic_ai.capabilities import HandleDeferredToolCalls, RetryOnModelErrors
from pydantic_ai.exceptions import ModelRateLimitError
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from flowfabric import FlowFabric, Task, errors
from flowfabric.codec import Encrypt
from flowfabric.integrations.pydantic_ai import (
    FlowFabricDurability,
    fail_external_event,
    resolve_external_event,
    run_agent,
)
from tests.integrations.agents.scripted import scripted
from tests.support.simulations import START, on
from tests.worker.stage import working

pytestmark = pytest.mark.library


async def submit(ff, agent, **options):
    @ff.handler(version=1)
    async def work(task: Task):
        return (await run_agent(task, agent, "go", **options)).output

    return await ff.submit(work)


async def test_the_approvals_of_one_response_are_open_together_and_each_decides_its_own_call(ff, sim):
    calls = []
    run = await submit(ff, scripted(calls, ["pay a", "pay b", "pay c"]), approval={"of": ["ada"]})
    await sim.settle()
    asked = {one.question: one.waitpoint_id async for one in ff.approvals(of="ada")}
    for item, answer in [("c", run.approve), ("a", run.refuse), ("b", run.approve)]:
        assert await run.state() == "suspended"
        await answer(asked[f'Call pay with {{"item":"{item}"}}?'], by="ada", comment="too-dear")
        await sim.settle()
    assert await run.result() == "too-dear paid-b paid-c"
    assert sorted(calls) == ["agent 0", "agent 1", "pay b", "pay c"]


@pytest.mark.central
async def test_an_approver_may_edit_the_arguments_of_a_tool_call(ff, sim):
    calls = []
    run = await submit(ff, scripted(calls, ["pay a"]), approval={"editable": True})
    await sim.settle()
    [approval] = [one async for one in ff.approvals()]
    assert approval.arguments == {"item": "a"}
    assert approval.schema["properties"]["arguments"]["required"] == ["item"]
    await run.approve("pay", by="ada", arguments={"item": "b"})
    assert await run.result() == "paid-b"


Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]


class Refund(BaseModel):
    amount: Cents
    memo: str = "goodwill"


def refunding(paid, *, takes_model):
    async def model(messages, info):
        call = ToolCallPart("refund", {"amount": 12, "memo": "a"})
        return ModelResponse([TextPart("done") if messages[1:] else call])

    async def of_fields(amount: Cents, memo: str) -> None:
        paid.append((amount, memo))

    async def of_model(refund: Refund) -> None:
        paid.append((refund.amount, refund.memo))

    agent = Agent(FunctionModel(model), name="shop", capabilities=[FlowFabricDurability()])
    agent.tool_plain(name="refund", requires_approval=True)(of_model if takes_model else of_fields)
    return agent


@pytest.mark.parametrize("journal_format", [3, 4])
@pytest.mark.parametrize("takes_model", [False, True])
async def test_an_edit_leaves_the_other_arguments_as_they_were_shown(
    ff, sim, monkeypatch, *, takes_model, journal_format
):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", journal_format)
    paid = []
    run = await submit(ff, refunding(paid, takes_model=takes_model), approval={"editable": True})
    await sim.settle()
    await run.approve("refund", by="ada", arguments={"amount": 1200, "memo": "b"})
    await run.result()
    assert paid == [(1200, "b")]


@pytest.mark.parametrize("takes_model", [False, True])
async def test_an_edit_that_validation_changes_is_asked_about_again(ff, sim, *, takes_model):
    paid = []
    run = await submit(ff, refunding(paid, takes_model=takes_model), approval={"editable": True})
    for shown, edit in [(1200, 1000), (100_000, 10), (1000, 1000)]:
        await sim.settle()
        assert [one.arguments async for one in ff.approvals()] == [{"amount": shown, "memo": "a"}]
        await run.approve("refund", by="ada", arguments={"amount": edit, "memo": "a"})
    await run.result()
    assert paid == [(1000, "a")]


class Payout(BaseModel):
    to: dict[Annotated[str, AfterValidator(str.lower)], int]
    dry_run: bool = Field(default_factory=bool)
    account: str = Field("main", exclude=True)


async def paying(ff, sim, paid, sent):
    async def model(messages, info):
        call = ToolCallPart("pay", {"payout": sent, "memo": "a"})
        return ModelResponse([TextPart("done") if messages[1:] else call])

    async def pay(payout: Payout, memo: str) -> None:
        paid.append(payout)

    agent = Agent(FunctionModel(model), name="shop", capabilities=[FlowFabricDurability()])
    agent.tool_plain(requires_approval=True)(pay)
    run = await submit(ff, agent, approval={"editable": True})
    await sim.settle()
    return run


@pytest.mark.exhaustive
@pytest.mark.parametrize("journal_format", [3, 4])
@pytest.mark.parametrize("to", [{"ann": 9}, {}, {"bob": 5}, {"bob": 9, "ann": 1}, {"cy": 1}])
async def test_an_edit_replaces_keys_that_validation_has_respelled(ff, sim, monkeypatch, to, journal_format):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", journal_format)
    paid = []
    run = await paying(ff, sim, paid, {"to": {"Bob": 9, "Cy": 1}})
    await run.approve("pay", by="ada", arguments={"payout": {"to": to, "dry_run": False}, "memo": "a"})
    await run.result()
    assert paid == [Payout(to=to)]


async def test_an_edit_keeps_a_field_that_is_not_shown(ff, sim):
    paid = []
    run = await paying(ff, sim, paid, {"to": {"bob": 9}, "account": "petty"})
    await run.approve("pay", by="ada", arguments={"payout": {"to": {}, "dry_run": False}, "memo": "a"})
    await run.result()
    assert paid == [Payout(to={}, account="petty")]


async def test_an_edit_that_omits_a_nested_field_is_asked_about_again_with_the_default(ff, sim):
    paid = []
    run = await paying(ff, sim, paid, {"to": {"bob": 9}, "dry_run": True})
    await run.approve("pay", by="ada", arguments={"payout": {"to": {"ann": 9}}, "memo": "a"})
    await sim.settle()
    assert [one.arguments["payout"] async for one in ff.approvals()] == [{"to": {"ann": 9}, "dry_run": False}]
    assert paid == []
    await run.approve("pay", by="ada")
    await run.result()
    assert paid == [Payout(to={"ann": 9})]


ASTERISKS = "**********"


def approving(tool, arguments):
    async def model(messages, info):
        return ModelResponse([TextPart("done") if messages[1:] else ToolCallPart(tool.__name__, arguments)])

    agent = Agent(FunctionModel(model), name="clerk", capabilities=[FlowFabricDurability()])
    agent.tool_plain(requires_approval=True)(tool)
    return agent


@pytest.mark.parametrize(
    ("kind", "edit", "expected"),
    [
        (SecretStr, "2", "2"),
        (SecretStr, ASTERISKS, "1"),
        (SecretStr, "", ""),
        (SecretBytes, "2", b"2"),
        (Secret[int], 2, 2),
    ],
)
async def test_an_edited_secret_is_approved_at_once(ff, sim, kind, edit, expected):
    used = []

    async def login(user: str, pin: kind, key: SecretStr) -> None:
        used.append((user, pin.get_secret_value(), key.get_secret_value()))

    run = await submit(
        ff, approving(login, {"user": "a", "pin": "1", "key": "k"}), approval={"editable": True}
    )
    await sim.settle()
    await run.approve("login", by="ada", arguments={"user": "b", "pin": edit, "key": ASTERISKS})
    await sim.settle()
    assert used == [("b", expected, "k")]


class Keys(BaseModel):
    keys: list[SecretStr] = Field(alias="apiKeys")


async def test_an_edited_secret_inside_a_model_is_approved_at_once(ff, sim):
    used = []

    async def save(keys: Keys) -> None:
        used.extend(key.get_secret_value() for key in keys.keys)

    run = await submit(ff, approving(save, {"apiKeys": ["a", "b"]}), approval={"editable": True})
    await sim.settle()
    await run.approve("save", by="ada", arguments={"apiKeys": [ASTERISKS, "c"]})
    await sim.settle()
    assert used == ["a", "c"]


@pytest.mark.parametrize(("journal_format", "edit"), [(7, "NEW"), (6, "new")], ids=["changed", "old run"])
async def test_an_edited_secret_that_is_asked_about_again_stays_hidden(
    ff, sim, monkeypatch, journal_format, edit
):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", journal_format)
    used = []

    async def login(pin: Annotated[SecretStr, AfterValidator(lambda pin: SecretStr(plain(pin).lower()))]):
        used.append(plain(pin))

    plain = SecretStr.get_secret_value
    run = await submit(ff, approving(login, {"pin": "old"}), approval={"editable": True})
    await sim.settle()
    await run.approve("login", by="ada", arguments={"pin": edit})
    await sim.settle()
    assert ([one.arguments async for one in ff.approvals()], used) == ([{"pin": ASTERISKS}], [])
    await run.approve("login", by="ada")
    await run.result()
    assert used == ["new"]


async def upload(pin: Annotated[str, Field(json_schema_extra={"format": "password"})], body: str) -> None:
    assert pin != "***"


@pytest.mark.parametrize("size", [5_000, 250_000])
async def test_a_long_call_shows_neither_a_password_nor_its_digest(ff, sim, size):
    @ff.handler(version=1)
    async def work(task: Task, pin: str):
        return (await run_agent(task, approving(upload, {"pin": pin, "body": "x" * size}), "go")).output

    runs = [await ff.submit(work, pin) for pin in ("hunter2", "another pin")]
    await sim.settle()
    first, second = [one.question async for one in ff.approvals()]
    assert first == second
    for run in runs:
        await run.approve("upload", by="ada")
        frames = b"".join([frame.payload async for frame in run.stream()])
        assert (json.loads(frames), await run.result()) == ({"pin": "***", "body": "x" * size}, "done")


async def test_a_long_call_of_an_old_run_keeps_its_question_and_gets_masked_frames(ff, sim, monkeypatch):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 6)
    run = await submit(ff, approving(upload, {"pin": "hunter2", "body": "x" * 5_000}))
    await sim.settle()
    [question] = [one.question async for one in ff.approvals()]
    assert question.startswith('Call upload with {"pin":"hunter2","body":"xxx')
    assert question.endswith(
        "All 5,027 characters are in the run's output, "
        "as tool_arguments frames with the correlation id 61279116ed575b578d011f68be3ca080."
    )
    await run.approve("upload", by="ada")
    assert json.loads(b"".join([frame.payload async for frame in run.stream()]))["pin"] == "***"


@pytest.mark.realtime
async def test_a_codec_hides_the_frames_of_a_long_call(tmp_path):
    url, body = f"sqlite:///{tmp_path}/ff.db", "confidential " * 3_000
    async with FlowFabric(url, codec=Encrypt({"a": bytes(range(32))})) as ff, working(ff):
        run = await submit(ff, approving(upload, {"pin": "hunter2", "body": body}))
        async for update in run.follow():
            if update.name == "approval":
                await run.approve("upload", by="ada")
        assert json.loads(b"".join([frame.payload async for frame in run.stream()]))["body"] == body
    async with FlowFabric(url) as other:
        stored = b"".join([frame.payload async for frame in other.run(run.execution_id).stream()])
    assert stored
    assert b"confidential" not in stored


@pytest.mark.parametrize("body", ["wörd\n" * 20_000, [{"row": row} for row in range(5_000)]], ids=type)
async def test_a_long_call_is_shown_shortened_and_emitted_in_full(ff, sim, body):
    arguments, sent = {"mail": {"body": body, "to": "all@example.com"}, "urgent": True}, []

    async def model(messages, info):
        return ModelResponse([TextPart("done") if messages[1:] else ToolCallPart("send", arguments)])

    agent = Agent(FunctionModel(model), name="writer", capabilities=[FlowFabricDurability()])

    @agent.tool_plain(requires_approval=True)
    async def send(mail: dict, urgent: bool) -> None:
        sent.append(mail)

    run = await submit(ff, agent)
    await sim.settle()
    [question] = [one.question async for one in ff.approvals()]
    assert '"to":"all@example.com"},"urgent":true}?\nThis is shortened.' in question
    await run.approve("send", by="ada")
    frames = [frame async for frame in run.stream()]
    assert json.loads(b"".join(frame.payload for frame in frames)) == arguments
    assert frames[0].fields["correlation_id"] in question
    assert sent == [arguments["mail"]]


@pytest.mark.central
async def test_the_delay_before_another_request_is_a_durable_sleep(ff, sim):
    refusals = [ModelRateLimitError("any", "slow down", retry_after=3_600)]

    async def model(messages, info):
        if refusals:
            raise refusals.pop()
        return ModelResponse([TextPart(str(sim.now - START))])

    capabilities = [RetryOnModelErrors(max_delay=86_400), FlowFabricDurability()]
    run = await submit(ff, Agent(FunctionModel(model), name="patient", capabilities=capabilities))
    assert await run.result() == "1:00:00"


@pytest.mark.central
async def test_a_job_at_the_provider_is_polled_without_a_worker_and_counted_once(ff, sim):
    polls, cancelled = [], []

    class Background(FunctionModel):
        def continuation_delay(self, response):
            return 600

        async def cancel_suspended_response(self, response):
            cancelled.append(response)

        async def request(self, *_):
            polls.append((sim.now - START).seconds)
            if len(polls) < 4:
                return ModelResponse([], state="suspended", provider_response_id="job")
            return ModelResponse([TextPart("done")], provider_response_id="job")

    agent = Agent(Background(print), name="batch", capabilities=[FlowFabricDurability()])

    @ff.handler(limits={"tokens": 150})
    async def work(task: Task):
        return (await run_agent(task, agent, "go", reserve_tokens=100)).output

    assert await (await ff.submit(work)).result() == "done"
    assert (polls, cancelled) == ([0, 600, 1_200, 1_800], [])


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ("at once", "paid-a"),
        ("early", "paid-a"),
        ("late", "paid-a"),
        ("failure", "No decision on this tool call arrived: nobody is there"),
        ("never", "No decision on this tool call arrived: No resolution arrived within 30 days, 0:00:00."),
    ],
)
async def test_an_external_event_is_asked_for_once_and_ends_its_wait(ff, sim, answer, expected):
    asked = []

    async def ask(ctx, requests, token):
        asked.append((token, results := requests.build_results(approve_all=True)))
        if answer == "early":
            await resolve_external_event(ff, token, results)
        return results if answer == "at once" else None

    handling = HandleDeferredToolCalls(ask, timeout=timedelta(days=30), id="desk")
    run = await submit(ff, scripted([], ["pay a"], capabilities=[handling]))
    await sim.advance(timedelta(days=2 * (answer == "late")))
    if answer == "late":
        await resolve_external_event(ff, *asked[0])
    elif answer == "failure":
        await fail_external_event(ff, asked[0][0], "nobody is there")
    assert await run.result() == expected
    assert len(asked) == 1


@on("http")
async def test_a_resume_token_answers_only_its_own_wait(ff, sim):
    asked = []

    async def ask(ctx, requests, token):
        asked.append((token, requests.build_results(approve_all=True)))
        return asked[0][1] if len(asked) == 1 else None

    handling = HandleDeferredToolCalls(ask, id="desk")
    run = await submit(ff, scripted([], ["pay a"], ["pay b"], ["pay c"], capabilities=[handling]))
    await sim.settle()
    await resolve_external_event(ff, *asked[1])
    await sim.settle()
    for token, _ in asked[:2]:
        with pytest.raises(errors.WaitpointClosed):
            await resolve_external_event(ff, token, asked[2][1])
    with pytest.raises(errors.InvalidInput):
        await resolve_external_event(ff, "ff_ü", DeferredToolResults())
    assert await run.state() == "suspended"
    await resolve_external_event(ff, *asked[2])
    assert await run.result() == "paid-a paid-b paid-c"


class Ticket(BaseModel):
    number: UUID = Field(default_factory=uuid4)


@pytest.mark.parametrize("has_moving_question", [False, True])
async def test_drawn_arguments_hold_no_run_back_but_a_moving_question_does(
    ff, sim, caplog, *, has_moving_question
):
    async def model(messages, info):
        call = ToolCallPart("file", {"ticket": {}, "urgent": True})
        return ModelResponse([TextPart("done") if messages[1:] else call])

    agent, filed = Agent(FunctionModel(model), name="desk", capabilities=[FlowFabricDurability()]), []

    @agent.tool_plain(requires_approval=True)
    async def file(ticket: Ticket, *, urgent: bool) -> None:
        filed.append(str(ticket.number))

    @ff.handler
    async def work(task: Task):
        approval = {"question": f"File {uuid4()}?"} if has_moving_question else {}
        await run_agent(task, agent, "go", approval=approval)

    run = await ff.submit(work)
    await sim.settle()
    [asked] = [one async for one in ff.approvals()]
    await run.approve("file", by="ada")
    await sim.settle()
    assert filed == ([] if has_moving_question else [asked.arguments["ticket"]["number"]])
    assert ("keeps changing" in str(await run.explain())) is has_moving_question
    if has_moving_question:
        caplog.clear()  # The worker logs the hold-back.
