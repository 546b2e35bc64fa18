"""Approvals and questions, as handlers ask them and programs answer them."""

import asyncio
import threading
from datetime import timedelta

import msgspec
import pytest

from flowfabric import Answer, FlowFabric, SignalTimeout, SyncTask, Task, errors, sync
from flowfabric.contracts import ExplainExecutionArgs, ListQuestionsArgs
from flowfabric.testing import crash_at_each_step, simulate
from tests.support.simulations import on_each_store

HOUR, DAY = timedelta(hours=1), timedelta(days=1)
THREE = ["ada", "bob", "eve"]


class Refund(msgspec.Struct):
    approved: bool
    amount: int = 0

    def __post_init__(self):
        if self.amount == 13:
            raise ValueError("unlucky")


def asking(ff, **options):
    @ff.handler
    async def refund(task: Task):
        try:
            decision = await task.wait_for_approval(question="Refund?", **options)
        except SignalTimeout:
            return "late"
        return [bool(decision), *(answer.by for answer in decision.answers)]

    return refund


@pytest.fixture
def ask(ff, sim):
    async def submit(**options):
        run = await ff.submit(asking(ff, **options))
        await sim.settle()
        return run

    return submit


class Mails(list):
    def send(self, request):
        self.append(f"{request.person} {request.reminder}")
        return object()


async def inbox(ff, of=None):
    return [approval async for approval in ff.approvals(of=of)]


@on_each_store
async def test_a_person_counts_once_with_their_last_answer(ask, ff, sim):
    run = await ask(of=THREE, quorum=2, timeout=DAY)
    await run.approve(by="ada", comment="first")
    await run.approve(by="ada", comment="second")
    [approval] = await inbox(ff)
    assert approval.answers == [Answer("ada", {"approved": True, "comment": "second"})]
    assert (approval.missing, approval.deadline) == (["bob", "eve"], sim.now + DAY)
    assert [len(await inbox(ff, person)) for person in ("ada", "bob", "mallory")] == [0, 1, 0]
    await run.approve(by="eve")
    assert await inbox(ff) == []
    assert await run.result() == [True, "ada", "eve"]


async def test_one_refusal_decides(ask):
    run = await ask(quorum=3)
    await run.approve(by="ada")
    await run.refuse(by="bob")
    assert await run.result() == [False, "ada", "bob"]


async def test_wrong_answers_are_refused_and_count_nothing(ask, ff):
    run = await ask(of=THREE, payload_type=Refund)
    with pytest.raises(errors.Unauthorized):
        await run.approve(by="mallory")
    with pytest.raises(errors.Unauthorized):
        await run.signal("approval", {"approved": True})
    with pytest.raises(errors.InvalidInput, match=r"\$\.amount: expected int, got str"):
        await run.approve(by="ada", amount="much")
    with pytest.raises(TypeError, match="approved"):
        await run.refuse(by="ada", approved=True)
    assert [approval.answers for approval in await inbox(ff)] == [[]]


async def test_an_answer_that_only_the_type_refuses_is_put_aside_and_the_others_stay(ask, sim):
    run = await ask(of=THREE, quorum=2, payload_type=Refund)
    await run.approve(by="ada", amount=13)
    await run.approve(by="bob")
    assert await sim.waits(run) == ["approval"]
    await run.approve(by="ada", amount=12)
    assert await run.result() == [True, "bob", "ada"]


async def test_nothing_is_approved_before_it_is_asked(ff, sim):
    run = await ff.submit(asking(ff, timeout=DAY), delay=HOUR)
    with pytest.raises(errors.WaitpointNotFound):
        await run.approve(by="ada")
    await run.signal("approval", {"approved": True}, source_identity="ada")
    assert await run.result() == "late"


async def test_an_answer_counts_while_others_are_still_being_notified(ff, sim):
    async def notify(request):
        if request.person == "bob":
            await ff.run(idempotency_key="7").approve(by="ada")

    run = await ff.submit(asking(ff, of=THREE, notify=notify), idempotency_key="7")
    assert await run.result() == [True, "ada"]


@pytest.mark.slow
async def test_reminders_and_the_escalation_count_from_the_question(ask):
    mails = Mails()
    times = {"remind_every": DAY, "escalate_after": 36 * HOUR, "timeout": 3 * DAY}
    run = await ask(of=["ada", "bob"], quorum=2, notify=mails.send, escalate_to=["chief"], **times)
    await run.approve(by="ada")
    assert await run.result() == "late"
    assert mails == ["ada 0", "bob 0", "bob 1", "chief 0", "bob 2", "chief 1"]


async def test_the_people_of_an_escalation_have_no_say_before_it(ask, sim):
    run = await ask(of=["ada"], escalate_after=DAY, escalate_to=["chief"])
    with pytest.raises(errors.Unauthorized):
        await run.approve(by="chief")
    await sim.advance(DAY)
    await run.approve(by="chief")
    assert await run.result() == [True, "chief"]


@pytest.mark.parametrize("reminder", [0, 1])
async def test_a_failed_notification_that_was_caught_withdraws_the_question(ff, sim, reminder):
    def notify(request):
        return 1 / (request.reminder - reminder)

    @ff.handler
    async def refund(task: Task):
        try:
            outcome = bool(await task.wait_for_approval(of=["ada"], notify=notify, remind_every=60))
        except ZeroDivisionError:
            outcome = "not sent"
        await task.sleep(DAY)
        return outcome

    run = await ff.submit(refund)
    await sim.advance(60)
    assert [one async for one in ff.approvals()] == []
    assert await run.result() == "not sent"


async def test_a_notification_is_retried_with_the_options_of_the_task(ff, sim):
    tries = []

    def notify(request):
        tries.append(request.person)
        if len(tries) == 2:
            raise ConnectionError

    @ff.handler
    async def refund(task: Task):
        await task.with_options(retries=1).wait_for_approval(of=THREE, notify=notify)

    await ff.submit(refund)
    await sim.advance(HOUR)
    assert tries == ["ada", "bob", "bob", "eve"]


async def test_reminders_do_not_pile_up_in_an_outage(ask, sim):
    mails = Mails()
    await ask(of=["ada"], notify=mails.send, remind_every=HOUR)
    await sim.outage(5 * HOUR)
    assert mails == ["ada 0", "ada 5"]


async def test_the_deadline_holds_while_no_worker_runs_the_handler(ask, ff, sim):
    run = await ask(timeout=HOUR)
    await ff.pause_lane("default")
    await sim.advance(HOUR)
    with pytest.raises(errors.WaitpointClosed):
        await run.approve(by="ada")
    assert await inbox(ff) == []


async def test_a_revoked_person_loses_their_answer_and_may_not_answer_again(ask):
    run = await ask(of=THREE, quorum=2)
    await run.approve(by="ada")
    with pytest.raises(errors.InvalidInput, match="ada, bob, eve"):
        await run.revoke("approval", "Ada")
    await run.revoke("approval", "ada")
    with pytest.raises(errors.Unauthorized):
        await run.approve(by="ada")
    await run.approve(by="bob")
    await run.approve(by="eve")
    assert await run.result() == [True, "bob", "eve"]


async def test_a_deployment_changes_no_open_approval(ask, sim):
    mails, newer = Mails(), FlowFabric()
    run = await ask(of=["ada", "bob"], quorum=2, notify=mails.send, remind_every=DAY)
    await run.approve(by="ada")
    asking(newer, of=["eve"], notify=mails.send, remind_every=DAY)
    await sim.deploy(newer)
    await sim.advance(DAY)
    await run.approve(by="bob")
    assert await run.result() == [True, "ada", "bob"]
    assert mails == ["ada 0", "bob 0", "bob 1"]


async def test_earlier_notifications_hold_no_handler_with_a_version_back(ff, sim):
    @ff.handler(version=2)
    async def refund(task: Task):
        await task.wait_for_approval(of=THREE, notify=Mails().send, remind_every=DAY)
        return await task.step("pay", int, "7")

    run = await ff.submit(refund)
    await sim.advance(2 * DAY)
    assert await run.state() == "suspended"
    await run.approve(by="ada")
    assert await run.result() == 7


@pytest.mark.parametrize(("keep_journal", "missing"), [(True, ["bob", "eve"]), (False, THREE)])
async def test_a_replay_has_the_answers_only_with_the_journal(ask, ff, sim, keep_journal, missing):
    run = await ask(of=THREE, quorum=2)
    await run.approve(by="ada")
    await run.cancel()
    assert await inbox(ff) == []
    await run.replay(keep_journal=keep_journal)
    await sim.settle()
    assert [approval.missing for approval in await inbox(ff)] == [missing]


@pytest.mark.slow
async def test_a_crash_repeats_at_most_the_notification_that_it_interrupts(monkeypatch):
    # On a slow machine, the answers would otherwise arrive while people are still being notified.
    monkeypatch.setattr("flowfabric.testing.simulation.runner.CHORES_S", 3_600)
    ff, mails = FlowFabric(), Mails()
    refund = asking(ff, of=THREE, quorum=2, notify=mails.send)
    async for crash in crash_at_each_step(ff, refund, answers={"approval": {"approved": True}}):
        assert crash.result == [True, "ada", "bob"], crash.place
        assert len(set(mails)) == 3
        assert len(mails) <= 4, crash.place
        mails.clear()


@pytest.mark.parametrize(
    ("answer", "result"), [(True, [True, "person 1", "person 2"]), (False, [False, "person 1"])]
)
async def test_a_simulation_answers_for_as_many_people_as_it_takes(ask, sim, answer, result):
    sim.answers["approval"] = answer
    assert await (await ask(quorum=2)).result() == result


async def test_approvals_of_one_name_are_told_apart_by_their_ids(ff, sim):
    @ff.handler
    async def both(task: Task):
        return [
            bool(one) for one in await asyncio.gather(*(task.wait_for_approval(question=q) for q in "ab"))
        ]

    run = await ff.submit(both)
    await sim.settle()
    with pytest.raises(errors.InvalidInput, match="several"):
        await run.approve(by="ada")
    ids = {approval.question: approval.waitpoint_id for approval in await inbox(ff)}
    await run.refuse(ids["b"], by="ada")
    await run.approve(ids["a"], by="ada")
    assert await run.result() == [True, False]


async def test_an_approval_that_loses_a_race_leaves_the_inbox(ff, sim):
    @ff.handler
    async def refund(task: Task):
        await task.race(task.wait_for_approval(of=THREE, notify=Mails().send), task.sleep(HOUR))
        await task.sleep(DAY)

    await ff.submit(refund)
    await sim.settle()
    assert len(await inbox(ff)) == 1
    await sim.advance(2 * HOUR)
    assert await inbox(ff) == []


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"of": ["ada", "ada"], "quorum": 2}, "quorum"),
        ({"of": "ada"}, "a list of names"),
        ({"escalate_to": ["chief"]}, "escalate_after"),
        ({"payload_type": Answer}, "approved: bool"),
    ],
)
async def test_an_approval_that_cannot_be_meant_fails_its_handler(ask, options, words):
    with pytest.raises(errors.RunFailed, match=words):
        await (await ask(**options)).result()


async def test_an_approval_is_closed_as_soon_as_its_run_begins_to_roll_back(ff, sim):
    undone = []

    @ff.handler
    async def refund(task: Task):
        await task.on_rollback("release", undone.append, "stock")
        await task.wait_for_approval()

    run = await ff.submit(refund)
    await sim.settle()
    await run.cancel()
    assert await inbox(ff) == []
    assert ((await run.wait()).public_state, undone) == ("cancelled", ["stock"])


async def test_the_explanation_names_the_people_without_an_answer(ask, ff):
    run = await ask(of=THREE, quorum=2)
    await run.approve(by="bob")
    explanation = await ff.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
    assert (
        "'Refund?'. It has 1 of 2 approvals. There is no answer yet from ada and eve" in explanation.sentence
    )


@on_each_store
async def test_the_inbox_pages_questions_by_deadline_and_holds_answers_to_the_choices(ff, sim):
    @ff.handler
    async def paint(task: Task, seconds: int | None):
        return (await task.wait_for_signal("colour", choices={"Red": 1, "Blue": 2}, timeout=seconds)).payload

    run, *_ = await ff.submit_many(paint, [None, 90, 30])
    await sim.settle()
    first = await ff.engine.execute(ListQuestionsArgs(limit=2))
    rest = await ff.engine.execute(ListQuestionsArgs(cursor=first.next_cursor))
    assert [one.input_preview for one in first.questions + rest.questions] == ["30", "90", "null"]
    assert rest.questions[0].choices == {"Red": "1", "Blue": "2"}
    with pytest.raises(errors.InvalidInput, match="one of 1, 2"):
        await run.signal("colour", 3)
    await run.signal("colour", 2)
    assert await run.result() == 2


def test_a_plain_handler_notifies_in_its_own_thread():
    ff, in_own_thread = sync.FlowFabric(), []

    @ff.handler
    def refund(task: SyncTask):
        own = threading.current_thread()
        decision = task.wait_for_approval(
            of=["ada"], notify=lambda _: in_own_thread.append(threading.current_thread() is own)
        )
        return decision.answers[0].payload.comment

    with simulate(ff) as sim:
        ff.submit(refund, idempotency_key="7")
        sim.settle()
        assert [approval.name for approval in ff.approvals(of="ada")] == ["approval"]
        run = ff.run(idempotency_key="7")
        run.approve(by="ada", comment="fine")
        assert (run.result(), in_own_thread) == ("fine", [True])


async def test_a_revocation_counts_the_approvals_that_have_yet_to_escalate(ff, sim):
    @ff.handler
    async def both(task: Task):
        await task.gather(
            task.wait_for_approval(of=["ada"], escalate_after=DAY, escalate_to=["eve"]),
            task.wait_for_approval(of=["ada"], escalate_after=DAY, escalate_to=["eve", "bob"]),
        )

    run = await ff.submit(both)
    await sim.settle()
    with pytest.raises(errors.InvalidInput, match="several open questions"):
        await run.revoke("approval", "eve")
    await run.revoke("approval", "bob")
    await sim.advance(2 * DAY)
    assert [len(await inbox(ff, person)) for person in ("eve", "bob")] == [2, 0]


@pytest.mark.slow
async def test_a_revoked_person_stays_revoked_when_the_question_changes(ff, sim):
    mails = Mails()

    @ff.handler(retries=2)
    async def refund(task: Task):
        await task.wait_for_approval(question=f"Refund {task.attempt}?", of=["ada", "bob"], notify=mails.send)
        raise ConnectionError

    run = await ff.submit(refund)
    await sim.settle()
    await run.revoke("approval", "ada")
    for _ in range(2):
        await run.approve(by="bob")
        await sim.advance(HOUR)
        with pytest.raises(errors.Unauthorized):
            await run.approve(by="ada")
    assert mails == ["ada 0", "bob 0", "bob 0", "bob 0"]


@pytest.mark.parametrize("of", [[], ["ada"]])
async def test_a_notification_for_nobody_holds_the_run_back(ask, caplog, of):
    await ask(of=of, notify=Mails().send)
    assert ("`notify` would never be called" in caplog.text) is (not of)
