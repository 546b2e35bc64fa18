"""The timeline shows what each person saw and answered, and whether it counted."""

from contextlib import suppress
from functools import partial

import pytest

from flowfabric import Fatal, FlowFabric, SignalTimeout, Task
from flowfabric.server.ui.timeline import story
from tests.server.shop import address_of
from tests.server.ui.discount import Discount
from tests.server.ui.reading import read, text
from tests.server.ui.timeline_page import open_timeline


@pytest.fixture
def ff():
    return FlowFabric("memory://", namespace="shop")


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def visit(client):
    return partial(open_timeline, client)


@pytest.fixture
def start(ff, sim):
    async def start(function, **options):
        run = await ff.submit(ff.handler(**options)(function))
        await sim.settle()
        return run

    return start


def pay(cents: int):
    return cents


@pytest.fixture
def rows(visit, sim):
    async def rows(run):
        await sim.settle()
        await sim.advance(1)
        return (await visit(run)).rows

    return rows


async def publish(task: Task, price: str, quorum: int = 1):
    await task.wait_for_approval(question=f"Publish {price}?", quorum=quorum)
    raise Fatal("the shop is down")


@pytest.mark.parametrize("loaded_max", [400, 1], ids=["short journal", "long journal"])
async def test_an_answer_stays_with_the_question_that_was_shown(ff, sim, rows, monkeypatch, loaded_max):
    monkeypatch.setattr(story, "LOADED_MAX", loaded_max)
    run = await ff.submit(ff.handler(publish), "10 EUR")
    await sim.settle()
    await run.approve(by="ana")
    await rows(run)
    await run.replay(input={"price": "9000 EUR"}, keep_journal=True)
    first = "Approval Publish 10 EUR? approved by ana · no longer counts: the question has changed"
    assert await rows(run) == [first, "Waiting for approval of Publish 9000 EUR? no timeout"]
    await run.approve(by="ben")
    assert await rows(run) == [first, "Approval Publish 9000 EUR? approved by ben"]


async def test_a_withdrawn_question_keeps_the_approvals_that_it_had(ff, sim, rows):
    run = await ff.submit(ff.handler(publish).bind("10 EUR", 2))
    await sim.settle()
    await run.approve(by="ana")
    await run.cancel("wrong price")
    assert await rows(run) == [
        "Approval Publish 10 EUR? ended without a decision · 1 of 2 approvals, from ana"
    ]
    await run.replay(input={"price": "9 EUR", "quorum": 2}, keep_journal=True)
    assert await rows(run) == [
        "Approval Publish 10 EUR? withdrawn: the question has changed · 1 of 2 approvals, from ana",
        "Waiting for approval of Publish 9 EUR? no timeout",
    ]


async def test_a_rewording_that_nobody_saw_is_not_shown(ff, sim, start, rows):
    reruns = []

    async def order(task: Task):
        await task.wait_for_approval(question=f"Ship it{' now' * len(reruns)}?")
        await task.step("ship", str)
        await task.wait_for_signal("delivered")

    run = await start(order, strict=False)
    await run.approve(by="ana")
    await rows(run)
    reruns.append(1)
    await run.signal("delivered")
    assert (await rows(run))[0] == "Approval Ship it? approved by ana"


@pytest.mark.parametrize(
    ("terms", "heading"),
    [
        ({}, 'Call pay with {"cents":99900}?'),
        ({"question": "Pay 999?"}, 'Pay 999? The arguments have been changed to {"cents":99900}'),
    ],
    ids=["default text", "own text"],
)
async def test_every_view_shows_the_edited_arguments(ff, start, rows, visit, client, *, terms, heading):
    async def order(task: Task):
        arguments = await task.approve_call(pay, {"cents": 999}, editable=True, quorum=2, **terms)
        return await task.step("charge", pay, **arguments)

    run = await start(order)
    await run.approve("pay", by="cy")
    await run.approve("pay", by="ana", arguments={"cents": 99_900})
    remarks = "edited by ana · not counted: cy (before an edit)"
    assert await rows(run) == [
        f"Waiting for approval of {heading} 1 of 2 approvals, from ana · {remarks} · no timeout"
    ]
    for address in ("/ui/", "/ui/inbox", address_of(run)):
        assert heading in text(await read(client, address))
    assert [approval.question async for approval in ff.approvals()] == [heading]
    assert repr(heading) in (await run.explain()).sentence

    await run.approve("pay", by="ben", arguments={"cents": 99_900})
    assert await run.result() == 99_900
    assert (await rows(run))[0] == f"Approval {heading} approved by ana and ben · {remarks}"
    selection = (await visit((await visit(run))["Approval"].select)).selection
    assert 'Arguments as first asked { "cents": 999 }' in selection
    assert "cy approved +0ms · not counted: the arguments were edited afterwards" in selection
    assert selection.count('"cents": 99900') == 2

    fork = await run.fork("charge")
    await fork.result()
    assert f"Approval {heading} approved by ana and ben" in await rows(fork)


async def test_a_rejected_answer_is_no_approval_and_no_second_wait(start, rows, visit):
    async def order(task: Task):
        await task.wait_for_approval(question="Discount?", payload_type=Discount, quorum=2)

    run = await start(order)
    await run.approve(by="ana", percent=5)
    await rows(run)
    await run.approve(by="ben", percent=90)
    remark = "not counted: ben (invalid)"
    assert await rows(run) == [
        f"Waiting for approval of Discount? 1 of 2 approvals, from ana · {remark} · no timeout"
    ]
    await run.approve(by="cy", percent=5)
    assert await rows(run) == [f"Approval Discount? approved by ana and cy · {remark}"]
    selection = (await visit((await visit(run))["Approval"].select)).selection
    assert "too generous" in selection
    assert '"percent": 90' in selection


@pytest.mark.parametrize(
    ("question", "waiting", "ended"),
    [
        ({}, "Waiting for the signal offer", "Signal offer"),
        ({"question": "How much?"}, "Waiting for an answer to How much?", "Question How much?"),
    ],
    ids=["signal", "question"],
)
async def test_a_rejected_signal_does_not_end_its_row(start, rows, client, *, question, waiting, ended):
    async def order(task: Task):
        await task.wait_for_signal("offer", payload_type=Discount, **question)

    run = await start(order)
    address, remark = f"/v1/runs/{run.execution_id}/signals/offer", "not counted: anonymous (invalid)"
    await client.post(address, json={"approved": True, "percent": 90})
    assert await rows(run) == [f"{waiting} {remark} · no timeout"]
    await client.post(address, json={"approved": True, "percent": 9})
    assert await rows(run) == [f"{ended} from anonymous · {remark}"]


async def test_replaced_revoked_and_overruled_answers_are_named(start, rows):
    async def order(task: Task):
        await task.wait_for_approval(question="Ship it?", quorum=3)

    run = await start(order)
    for person in ("ana", "ben", "ana"):
        await run.approve(by=person)
    await run.revoke("approval", "ben")
    await run.refuse(by="cy")
    dropped = "ana (replaced) and ben (revoked)"
    assert await rows(run) == [
        f"Approval Ship it? refused by cy · 1 of 3 approvals, from ana · not counted: {dropped}"
    ]


async def test_a_timeout_keeps_the_approvals_that_were_too_few(sim, start, rows):
    async def order(task: Task):
        with suppress(SignalTimeout):
            await task.wait_for_approval(question="Ship it?", quorum=2, timeout=60)

    run = await start(order)
    await run.approve(by="ana")
    await sim.advance(61)
    assert await rows(run) == ["Approval Ship it? timed out · 1 of 2 approvals, from ana"]


async def test_a_question_that_is_asked_again_after_a_timeout_keeps_its_text(sim, start, rows):
    async def order(task: Task):
        await task.wait_for_approval(question="Ship it?", timeout=60)

    run = await start(order)
    await sim.advance(61)
    await run.replay()
    await rows(run)
    await run.approve(by="ana")
    assert await rows(run) == ["Approval Ship it? timed out", "Approval Ship it? approved by ana"]


@pytest.mark.parametrize(("question", "shown"), [("Ship it?", "Ship it?"), ("Ship", "Ship</b>.")])
async def test_a_question_ends_with_one_punctuation_mark(start, visit, question, shown):
    async def order(task: Task):
        await task.wait_for_approval(question=question, timeout=60)

    markup = (await visit(await start(order))).markup
    assert f"approval of <b>{shown}{'</b>' * shown.endswith('?')} The " in markup


async def test_defaults_that_were_filled_in_are_no_edit_in_a_fork(ff, start, rows):
    def grant(discount: Discount):
        return discount.percent

    async def order(task: Task):
        await task.approve_call(grant, {"discount": {"approved": True}}, editable=True, question="Grant it?")
        await task.step("charge", str)

    run = await start(order)
    [approval] = [approval async for approval in ff.approvals()]
    assert approval.arguments == {"discount": {"approved": True, "percent": 0}}
    await run.approve("grant", by="ana", arguments=approval.arguments)
    await run.result()
    assert "Approval Grant it? approved by ana" in await rows(await run.fork("charge"))


async def test_an_approval_that_a_replay_reopens_is_not_parallel_to_the_one_before_it(ff, sim, rows):
    @ff.handler
    async def order(task: Task, price: str):
        await task.wait_for_approval("publish", question=f"Publish {price}?")
        await task.wait_for_approval("pay")

    run = await ff.submit(order, "10 EUR")
    await rows(run)
    await run.approve("publish", by="ana")
    await rows(run)
    await run.cancel("wrong price")
    await run.replay(input={"price": "9 EUR"}, keep_journal=True)
    await rows(run)
    await run.approve("publish", by="ben")
    await rows(run)
    await run.approve("pay", by="cy")
    assert (await rows(run))[1:] == ["Approval pay approved by cy", "Approval Publish 9 EUR? approved by ben"]
